"""What the closing report of `run` concludes from the observations of its nodes."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarmcache.run.logic import observations
from swarmcache.run.logic import protocol as messages
from swarmcache.run.logic.closing_report import (
    WIDE_JOB_NODES,
    MountAdvice,
    closing_report,
    findings,
)
from swarmcache.run.logic.events import CommandDue
from swarmcache.run.logic.observations import (
    DirectoryReads,
    Extent,
    InputUse,
    Observation,
    ServerReads,
)
from swarmcache.run.logic.observer_limits import (
    EVENTS_RESERVE_S,
    EVENTS_SHARE,
    Pace,
    watch_allowance,
)
from swarmcache.run.logic.observers import START_MAX_S, Observers, Outcome
from swarmcache.values.paths import is_within, parent_of

MIB = 1 << 20


def use(opened, index=0, files=4, **flags):
    return InputUse(index, files, files, *observations.bitmap_of(range(files), opened), **flags)


def report(*of_nodes, inputs=1, nodes=None, succeeded=True, has_gaps=False, **options):
    mounts = [
        messages.Input(messages.InputKind.MOUNT, b"/nfs/in%d" % number, typed=b"in%d" % number)
        for number in range(inputs)
    ]
    options = messages.Options(mounts, None, False, None, **options)
    plan = messages.Plan("name", "job", b"", options, False, [], None, 1)
    for observation in of_nodes:
        observation.input_paths = [each.path for each in mounts]
    outcome = Outcome(nodes or len(of_nodes), list(of_nodes), has_gaps)
    return closing_report(plan, outcome, 12.3, succeeded=succeeded)


def reads(*paths, weight_bytes=MIB, recent=(), read_max_bytes=1 << 50, **fields):
    """A node has read these files, which are equally large."""
    parents = [parent_of(path) for path in paths]
    counts = {parent: parents.count(parent) for parent in parents}
    directories = [DirectoryReads(it, n, n, n * weight_bytes) for it, n in counts.items()]
    files = {path: Extent(weight_bytes, path in recent) for path in paths if weight_bytes >= MIB}
    fields.setdefault("attributed", [*paths, *fields.get("environments", ())])
    return ServerReads(directories, files, read_max_bytes=read_max_bytes, **fields)


def numbered(pattern, count):
    return [pattern % number for number in range(count)]


def verdicts(*of_nodes):
    return {path: verdict for verdict, path in findings(of_nodes, lambda _: False)}


def test_the_report_has_the_wait_the_union_of_the_opens_and_the_advice():
    other = reads(
        b"/nfs/my models/base", b"/nfs/out/last", b"/nfs/in0/x", recent=[b"/nfs/out/last"]
    )
    first = Observation([use([0, 1]), use([], 1)], other)
    second = Observation([use([1, 2]), use([], 1)], other)

    assert report(first, second, inputs=2) == [
        "the job waited 12 s for its copies",
        "in0: opened 3 of 4 files",
        "in1: no cached file was seen to be opened",
        "also read from the file server: /nfs/my models/base, /nfs/out/last (changed recently, so a"
        " job may write there); add --mount '/nfs/my models/base'",
    ]


@pytest.mark.parametrize(
    "lines",
    [
        report(Observation([use([0], has_gaps=True)])),
        report(Observation([use([0])]), nodes=2),
        report(Observation([use([0])]), has_gaps=True),
        report(Observation([use([0])]), share="name"),
        report(Observation([use([0])]), Observation([use([0], files=2)])),
    ],
)
def test_a_count_that_may_be_wrong_says_so(lines):
    assert lines[1:] == ["in0: opened about 1 of 4 files"]


def test_the_count_of_a_sample_is_scaled_up():
    sampled = msgspec.structs.replace(use([0]), files=4000)

    assert report(Observation([sampled]))[1] == "in0: opened about 1,000 of 4,000 files"


def test_hundreds_of_inputs_take_a_few_lines():
    uses = [use(range(index % 2), index, files=index + 1) for index in range(500)]

    lines = report(Observation(uses), inputs=500)

    assert len(lines) == 6 and lines[1] == "in499: opened 1 of 500 files"
    assert lines[5].endswith("and 246 more: no cached file was seen to be opened")


def test_a_directory_is_offered_if_the_nodes_together_have_read_half_of_it():
    node = reads(*numbered(b"/nfs/set/%d/a", 10), trees={b"/nfs/set": Extent(40 * MIB)})

    assert verdicts(node) == {b"/nfs/set": MountAdvice.LITTLE_READ}
    assert verdicts(node, node) == {b"/nfs/set": MountAdvice.OFFERED}


@pytest.mark.parametrize("weight_bytes", [MIB, MIB // 2])
def test_the_datasets_of_other_jobs_are_not_offered_nor_is_their_project(weight_bytes):
    own, *others = sets = numbered(b"/nfs/p/%d", 4)
    paths = [path for top in sets for path in numbered(top + b"/%d", 8)]
    trees = dict.fromkeys([b"/nfs/p", *sets], Extent(MIB))

    node = reads(*paths, weight_bytes=weight_bytes, trees=trees, attributed=paths[:4])

    assert verdicts(node) == {own: MountAdvice.OFFERED} | dict.fromkeys(
        others, MountAdvice.UNATTRIBUTED
    )


def test_a_job_with_one_of_many_shards_is_offered_only_that():
    paths = numbered(b"/nfs/set/%d", 9)
    node = reads(*paths, trees={b"/nfs/set": Extent(9 * MIB)}, attributed=[paths[5]])

    assert report(Observation([], node)) == [
        "also read from the file server: /nfs/set/5, /nfs/set (perhaps by another job);"
        " add --mount /nfs/set/5"
    ]


def test_a_directory_of_unknown_size_is_not_offered():
    node = reads(*numbered(b"/nfs/set/%d/meta", 20), weight_bytes=4096)

    assert verdicts(node) == {b"/nfs/set": MountAdvice.UNMEASURED}


def test_a_large_file_of_which_little_can_have_been_read_is_not_offered():
    node = reads(b"/nfs/huge", weight_bytes=1 << 40, read_max_bytes=50 * MIB)

    assert verdicts(node) == {b"/nfs/huge": MountAdvice.LITTLE_READ}


def test_a_recent_project_does_not_hide_the_data_in_it():
    trees = {b"/nfs/p": Extent(0, is_recent=True), b"/nfs/p/data": Extent(20 * MIB)}
    node = reads(*numbered(b"/nfs/p/data/%d", 20), trees=trees)
    node.directories.append(DirectoryReads(b"/nfs/p", 5, 5, 5 * 4096))

    assert verdicts(node) == {b"/nfs/p/data": MountAdvice.OFFERED}


def test_a_few_small_files_are_not_worth_a_line():
    assert verdicts(reads(*numbered(b"/nfs/code/%d.py", 5), weight_bytes=4096)) == {}


def test_a_venv_stands_for_its_base_python_and_is_offered_only_to_a_wide_job():
    node = reads(
        b"/nfs/venv/lib/x",
        b"/nfs/python/lib/libpython.so",
        environments=[b"/nfs/venv", b"/nfs/python/lib/python3.11"],
        base_pythons=[b"/nfs/python"],
    )

    assert verdicts(*[node] * (WIDE_JOB_NODES - 1)) == {b"/nfs/venv": MountAdvice.NARROW_JOB}
    assert verdicts(*[node] * WIDE_JOB_NODES) == {b"/nfs/venv": MountAdvice.OFFERED}


def test_no_mount_is_offered_after_a_failure_or_if_a_node_allows_none():
    able, unable = (Observation([], reads(b"/nfs/a"), can_mount=it) for it in (True, False))

    assert report(able, succeeded=False) == ["also read from the file server: /nfs/a"]
    (line,) = report(able, unable)
    assert "--data" in line and "--mount" not in line


PATHS = st.lists(st.sampled_from([b"/a", b"/b", b"/c", b"/d"]), min_size=1, max_size=3).map(
    lambda names: b"/nfs" + b"".join(names) + b"/file"
)


@given(st.sets(PATHS, min_size=1), st.sets(PATHS, max_size=2), st.sets(PATHS, max_size=2))
def test_nothing_is_offered_in_which_any_node_has_seen_a_change(paths, written, recent):
    trees = dict.fromkeys([b"/nfs", b"/nfs/a", b"/nfs/a/b"], Extent(MIB))
    nodes = [reads(*paths, trees=trees), reads(*recent, recent=recent, written=list(written))]

    offered = [path for path, verdict in verdicts(*nodes).items() if verdict is MountAdvice.OFFERED]

    assert offered or written or recent
    assert not any(is_within(changed, path) for changed in written | recent for path in offered)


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


@pytest.mark.parametrize("step", [1, -1])
def test_an_input_is_not_unopened_if_a_node_with_other_files_has_opened_some(step):
    nodes = [Observation([each], reads()) for each in (use([], files=5), use([0, 1], files=4))]

    assert report(*nodes[::step])[1] == "in0: opened about 2 of 5 files"


def test_the_unattributed_files_of_one_entry_do_not_stand_for_the_whole_project():
    others = [*numbered(b"/nfs/p/a/%d", 3), b"/nfs/p/b"]
    own = [b"/nfs/p/c", b"/nfs/p/d"]

    assert verdicts(reads(*others, *own, attributed=own)).keys() == {*others, *own}


def test_the_nodes_that_bypass_their_mounts_are_named_unless_they_have_lost_copies():
    observers, names = Observers(), {(0, index): f"node{index}" for index in range(8)}
    observers.ask(CommandDue([], b""), names, len(names), 0.0)
    observers.hear((0, 1), messages.Disturbed(), 1.0)
    for node in names:
        result = observations.encode(Observation(bypasses_mounts=node != (0, 0)))
        observers.hear(node, messages.Observed(result), 1.0)
    plan = messages.Plan("", "", b"", messages.Options([], None, False, None), False, [], None, 1)

    (line,) = closing_report(plan, observers.outcome(), 1.0, succeeded=True)

    assert line.startswith("node2, node3, node4, node5 and 2 more: the originals of mounted files")
    assert "'swarmcache exec --'" in line and "another job" in line
