"""What the closing report of `run` concludes from the observations of its nodes."""

from fnmatch import fnmatchcase
from random import Random

import msgspec
import pytest

from swarmcache.base.paths import is_within
from swarmcache.core.run import observations
from swarmcache.core.run.advice import Surroundings, findings
from swarmcache.core.run.closing_report import closing_report
from swarmcache.core.run.events import CommandDue
from swarmcache.core.run.observations import DirectoryReads, InputUse, Observation, ServerReads
from swarmcache.core.run.observer_limits import (
    EVENTS_RESERVE_S,
    EVENTS_SHARE,
    Pace,
    watch_allowance,
)
from swarmcache.core.run.observers import START_MAX_S, Observers, Outcome
from swarmcache.core.run.usage import united
from swarmcache.protocol import run as messages

MIB = 1 << 20
SIZES = dict.fromkeys(range(4), MIB)
SURROUNDINGS = Surroundings(b"/nfs/home/project", [b"/nfs/logs/job.out"])


def use(opened, index=0, sizes=SIZES, **flags):
    return InputUse(index, len(sizes), observations.opened_of(sizes, set(opened)), **flags)


def report(*of_nodes, inputs=1, nodes=None, succeeded=True, has_gaps=False, **options):
    given = [messages.Input(messages.Kind.MOUNT, b"/nfs/in%d" % number) for number in range(inputs)]
    options = messages.Options(given, None, False, None, **options)
    plan = messages.Plan("name", "job", b"", options, False, [], None, 1)
    for observation in of_nodes:
        observation.input_paths = [each.path for each in given]
    outcome = Outcome(nodes or len(of_nodes), list(of_nodes), has_gaps)
    return closing_report(plan, outcome, SURROUNDINGS, 12.3, succeeded=succeeded)


def reads(directories, **fields):
    listed = [DirectoryReads(*each) for each in directories.items()]
    return ServerReads(listed, mount_points=[b"/nfs"], home=b"/nfs/home", **fields)


def samples(count=16, suffix=b".jpg"):
    return {b"%d%s" % (number, suffix): 0 for number in range(count)}


def advised(*of_nodes):
    found = findings(of_nodes, SURROUNDINGS, lambda _: False)
    return [finding.path for finding in found if finding.is_mountable]


def test_the_report_has_the_wait_the_union_of_the_opens_and_the_advice():
    other = reads({b"/nfs/my models": {b"base": MIB, b"settings": 10}})
    first = Observation([use([0, 1]), use([], 1)], other)
    second = Observation([use([1, 2]), use([], 1)], other)

    assert report(first, second, inputs=2) == [
        "the job waited 12 s for its copies",
        "/nfs/in0: opened 3 of 4 files (3.0 of 4.0 MiB)",
        "/nfs/in1: never opened; drop this --mount",
        "also read from the file server: /nfs/my models/base (2 nodes);"
        " add --mount '/nfs/my models/base'",
    ]


@pytest.mark.parametrize(
    "lines",
    [
        report(Observation([use([], has_gaps=True)])),
        report(Observation([use([], has_other_uses=True)])),
        report(Observation([use([], is_partial=True)])),
        report(Observation([use([])]), nodes=2),
        report(Observation([use([])]), has_gaps=True),
        report(Observation([use([])]), Observation([use([], sizes={1: 1})])),
        report(Observation([use([])], reads({b"/nfs/in0/below": samples()}))),
    ],
)
def test_an_input_is_not_called_unused_if_a_use_can_have_been_missed(lines):
    assert lines[1:] == ["/nfs/in0: no cached file was seen to be opened"]


def test_a_command_that_has_failed_is_no_reason_to_drop_a_mount():
    assert report(Observation([use([])]), succeeded=False)[1] == "/nfs/in0: never opened"


def test_uncertain_counts_say_in_which_direction():
    assert "opened at least 1 of" in report(Observation([use([0])]), nodes=2)[1]
    assert "opened at most 1 of" in report(Observation([use([0])]), share="name")[1]
    sampled = msgspec.structs.replace(use([0]), files=4000, is_sampled=True)
    assert report(Observation([sampled]))[1] == "/nfs/in0: opened about 1,000 of 4,000 files"


def test_hundreds_of_inputs_take_a_few_lines():
    uses = [use(range(index % 2), index) for index in range(500)]

    lines = report(Observation(uses), inputs=500)

    assert len(lines) == 6
    assert lines[4] == "247 other inputs: opened 247 of 988 files (247.0 of 988.0 MiB)"
    assert lines[5].endswith("and 247 more: never opened; drop these --mount options")


@pytest.mark.parametrize("seed", range(20))
def test_a_union_has_the_exact_number_of_files_and_nearly_their_bytes(seed):
    rng = Random(seed)
    sizes = {rng.getrandbits(64): int(2 ** rng.uniform(8, 34)) for _ in range(rng.randint(1, 200))}
    opened = [rng.sample(sorted(sizes), rng.randint(0, len(sizes))) for _ in range(3)]
    listings = [dict(rng.sample(sorted(sizes.items()), len(sizes))) for _ in opened]
    uses = [use(keys, sizes=listing) for keys, listing in zip(opened, listings, strict=True)]

    usage = united(uses, nodes=3)

    union = set().union(*opened)
    assert (usage.opened_files, usage.size_bytes) == (len(union), sum(sizes.values()))
    assert usage.opened_bytes == pytest.approx(sum(map(sizes.get, union)), rel=0.045)


def test_the_advice_is_the_narrowest_path_that_covers_the_reads():
    classes = {b"/nfs/sets/train/%d" % number: samples(2) for number in range(5)}
    few_of_many = {b"/nfs/all/%d" % number: samples() for number in range(4)}
    listed = {b"/nfs/sets/train": 6, b"/nfs/all": 100}

    assert advised(reads(classes, subdirectories=listed)) == [b"/nfs/sets/train"]
    assert advised(reads(few_of_many, subdirectories=listed)) == sorted(few_of_many)
    assert advised(reads({b"/nfs/home": samples()})) == [b"/nfs/home/*.jpg"]
    assert advised(reads({b"/nfs/logs": samples()})) == [b"/nfs/logs/*.jpg"]
    assert advised(reads({b"/nfs/runs": {b"1.pt": MIB}}, written=[b"/nfs/runs/2.pt"])) == []


@pytest.mark.parametrize("written", [b"/nfs/out/step-10", b"/nfs/out/step-10/a.pt"])
@pytest.mark.parametrize("names", [[b"a.pt"], [b"a.pt", b"b.pt", b"c.pt", b"d.pt", b"e.pt"]])
def test_the_checkpoint_that_a_job_resumes_from_is_named_but_not_advised(written, names):
    all_written = [written.replace(b"a.pt", name) for name in names]
    of_node = reads({b"/nfs/out/step-9": dict.fromkeys(names, MIB)}, written=all_written)

    (finding,) = findings([of_node], SURROUNDINGS, lambda _: False)

    assert is_within(finding.path, b"/nfs/out/step-9") and not finding.is_mountable


def test_a_result_with_the_suffix_of_the_inputs_does_not_hide_them():
    parts = {b"part-1%d.npy" % number: MIB for number in range(6)}
    written = [b"/nfs/data/result.npy"]
    assert advised(reads({b"/nfs/data": parts}, written=written)) == [b"/nfs/data/part-*.npy"]

    (line,) = report(Observation([], reads({b"/nfs/data": {b"X.npy": MIB}}, written=written)))
    assert line.endswith("server: /nfs/data/X.npy; mount only what the job never writes")


def test_a_job_that_has_failed_gets_no_options_to_add():
    observation = Observation([], reads({b"/nfs/out": {b"last.pt": MIB}}))

    (line,) = report(observation, succeeded=False)

    assert "/nfs/out/last.pt" in line and "--mount" not in line


def test_a_venv_stands_for_its_files_and_its_base_python():
    directories = {b"/nfs/venv/lib/x": samples(), b"/nfs/python/lib": {b"libpython.so": MIB}}
    environments = [b"/nfs/venv", b"/nfs/python/lib/python3.11"]

    of_node = reads(directories, environments=environments, base_pythons=[b"/nfs/python"])

    assert advised(of_node) == [b"/nfs/venv"]


@pytest.mark.parametrize("seed", range(40))
def test_no_advice_covers_a_written_file_a_log_or_the_home(seed):
    rng = Random(seed)
    tops = [b"/nfs", b"/nfs/home", b"/nfs/logs", b"/nfs/a", b"/nfs/a/b", b"/nfs/home/project"]

    def directory():
        return rng.choice(tops) + rng.choice([b"", b"/%d" % rng.randrange(30)])

    def node():
        files = {
            directory(): samples(rng.choice([1, 16]), rng.choice([b".a", b".out"]))
            for _ in range(99)
        }
        written = [directory() + rng.choice([b"/1.a", b"/new"]) for _ in range(rng.randrange(3))]
        return reads(files, written=written)

    nodes = [node(), node()]
    kept = [b"/nfs/home", *SURROUNDINGS.logs, *(path for each in nodes for path in each.written)]
    paths = advised(*nodes)

    assert paths
    for path in paths:
        matches = [
            it for it in kept if it.count(b"/") == path.count(b"/") and fnmatchcase(it, path)
        ]
        assert not matches and not any(is_within(each, path) for each in kept)


def test_the_command_waits_briefly_for_observers_and_a_late_one_leaves_gaps():
    observers = Observers()
    observers.ask(CommandDue([b"true"], b""), {(0, 0): "a", (0, 1): "b"}, 2, 0.0)
    observers.hear((0, 0), messages.Observing(), 0.1)
    assert observers.are_awaited(0.1) and not observers.are_awaited(START_MAX_S)

    observers.hear((0, 1), messages.Observing(), START_MAX_S + 1)
    result = observations.encode(Observation())
    observers.hear((0, 0), messages.Observed(result), 9.0)
    observers.hear((0, 1), messages.Observed(result[:-2]), 9.0)

    assert observers.outcome() == Outcome(2, [Observation()], has_gaps=True)


def test_events_take_no_more_than_their_share_of_a_core():
    pace, spent_s = Pace(0.0), 0.0
    for tick in range(4000):
        if pace.may_take_events(tick / 4):
            pace.note_events(0.02)
            spent_s += 0.02

    assert spent_s == pytest.approx(1000 * EVENTS_SHARE + EVENTS_RESERVE_S, abs=0.03)


def test_observers_that_start_together_leave_half_of_the_inotify_limits():
    assert 40 * watch_allowance(40, 128, 1000, 8192) + 1000 <= 4096
    assert watch_allowance(65, 128, 0, 8192) == watch_allowance(1, 128, 5000, 8192) == 0
