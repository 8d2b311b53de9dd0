"""How `run` hands paths to its job; see also tests/integration/run/test_run_inputs.py."""

import json
import os
import resource
import subprocess
import sys
from contextlib import ExitStack

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from swarmcache.errors import LocalError
from swarmcache.run.activation import activated
from swarmcache.run.coordinator.invocation import with_exports
from swarmcache.run.inputs import misspelt, substituted
from swarmcache.run.job import Context
from swarmcache.run.logic import handover
from swarmcache.run.logic.handover import NodeInputs
from swarmcache.run.logic.protocol import Input, InputKind
from swarmcache.run.workspace import links
from swarmcache.run.workspace.directories import stable_directory
from swarmcache.values.locations import SWARMS_DIRS
from testbed import no_cloud

DATA, PREFETCH = Input(InputKind.DATA, b"/nfs/d", "D"), Input(InputKind.DATA, b"/nfs/p")
ARCHIVE = Input(InputKind.ARCHIVE, b"/nfs/a.tar", "A")


def test_only_the_given_names_are_replaced_and_only_once():
    words = ["--x={A}/{B}", "{}", "{C}", "{A,B}", "${A}", "{{A}}"]

    assert substituted(words, {"A": r"/a\1{B}", "B": "/b"}) == [
        *(r"--x=/a\1{B}//b", "{}", "{C}", "{A,B}", "${A}", r"{/a\1{B}}")
    ]


def test_a_name_in_another_case_is_noticed_unless_the_right_one_is_used_too():
    assert misspelt(["{data}", "{m}", "{M}", "{x}"], {"DATA", "M"}) == [("data", "DATA")]


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("srun --export=NONE ls", "srun --export=D,PATH ls"),
        ("srun -n 2 --export NIL ls", "srun -n 2 --export D,PATH ls"),
        ("/bin/srun --export=X=1,PATH=/x ls", "/bin/srun --export=X=1,PATH=/x,D ls"),
        ("srun --export=ALL,X=1 ls", None),
        ("srun -l ls --export=onnx", None),
        ("srun --label=x ./train --export=NONE", None),
        ("train --export=NONE", None),
    ],
)
def test_sruns_own_export_option_is_extended(command, expected):
    words, _ = with_exports(command.split(), {"PATH": os.defpath}, {"PATH", "D"})

    assert " ".join(words) == (expected or command)


@pytest.mark.parametrize("name", ["train", "other"])
def test_a_link_leads_to_the_original_and_then_to_the_copy(name, tmp_path):
    original, copy, directory = (
        tmp_path / "nfs/train",
        tmp_path / "cache" / name,
        tmp_path / "links",
    )
    for each in (original, copy, directory):
        each.mkdir(parents=True)
    inputs = [Input(InputKind.DATA, bytes(original), "D")]
    path = os.fsdecode(links.path_for_job(bytes(directory), inputs[0]))

    links.point_at_originals(bytes(directory), inputs)
    assert os.path.samefile(path, original) and not os.path.islink(path)
    links.point_at_copy(bytes(directory), inputs, {0: bytes(copy)}, 0)

    assert os.path.samefile(path, copy) and os.path.basename(path) == "train"
    assert os.listdir(original) == os.listdir(copy) == []


@pytest.mark.parametrize("spelling", ["", "/", "/.", "/sub/.."])
def test_find_enters_a_directory_however_it_was_spelt(spelling, tmp_path):
    (tmp_path / "nfs/sub").mkdir(parents=True)
    (tmp_path / "links").mkdir()
    each = Input(InputKind.DATA, os.fsencode(f"{tmp_path}/nfs{spelling}"), "D")

    links.point_at_originals(bytes(tmp_path / "links"), [each])

    assert b"/sub" in subprocess.check_output(
        ["find", links.path_for_job(bytes(tmp_path / "links"), each)]
    )


@pytest.mark.parametrize("copy_name", ["part", "other"])
def test_the_path_of_data_keeps_the_partitions_above_it(copy_name, tmp_path):
    original = tmp_path / "nfs/year=2024/raw/=x/month=1/part"
    copy, directory = tmp_path / "cache" / copy_name, tmp_path / "links"
    for each in (original, copy, directory):
        each.mkdir(parents=True)
    inputs = [Input(InputKind.DATA, bytes(original), "D")]
    path = links.path_for_job(bytes(directory), inputs[0])

    links.point_at_originals(bytes(directory), inputs)
    assert os.path.samefile(path, original)
    links.point_at_copy(bytes(directory), inputs, {0: bytes(copy)}, 0)

    assert os.path.samefile(path, copy)
    assert os.path.relpath(path, bytes(directory)).split(b"/")[1:] == [
        b"year=2024",
        b"month=1",
        b"part",
    ]


def test_the_path_of_a_url_keeps_its_partitions_but_not_its_patterns():
    each = Input(InputKind.DATA, b"s3://sales/year=2024/daily/?include=day=1/*", "D")

    assert links.path_for_job(b"/links", each).split(b"/", 3)[3] == b"year=2024/daily/"


def test_a_stored_path_never_leads_to_another_input_of_the_same_name():
    paths = [b"/nfs/a/train", b"/nfs/a/./train", b"/nfs/b/train"]

    first, same, other = (
        links.path_for_job(b"/links", Input(InputKind.DATA, p, "D")) for p in paths
    )

    assert first == same != other


def test_a_job_takes_the_first_stable_name_that_is_free(tmp_path):
    with ExitStack() as second_job:
        with ExitStack() as first_job:
            first = stable_directory(tmp_path, ".cache", "first", first_job)
            second = stable_directory(tmp_path, ".cache", "second", second_job)
        with ExitStack() as third_job:
            assert stable_directory(tmp_path, ".cache", "third", third_job) == first != second

    assert os.listdir(tmp_path) == []


NODES = st.lists(
    st.builds(
        NodeInputs,
        directories=st.lists(st.sampled_from(SWARMS_DIRS), unique=True),
        unusable=st.dictionaries(st.integers(0, 1), st.just("missing"), max_size=1),
        fetched=st.booleans(),
    ),
    min_size=1,
    max_size=4,
)


@pytest.mark.slow
@settings(max_examples=300, derandomize=True)
@given(st.lists(st.sampled_from([DATA, PREFETCH, ARCHIVE]), min_size=2, max_size=2), NODES)
def test_a_job_starts_only_with_paths_that_are_valid_on_all_nodes(inputs, reports):
    nodes = [(f"n{number}", each) for number, each in enumerate(reports)]
    place = next(iter(handover.common_directories(nodes)), None)

    if handover.refusals(inputs, nodes):
        assert ARCHIVE in inputs or any(node.unusable for node in reports)
        return

    assert not handover.is_hopeless(inputs, nodes)
    for node in reports:
        assert place is None or place in node.directories
        assert all(inputs[index] is PREFETCH for index in node.unusable)
        assert ARCHIVE not in inputs or (node.fetched and place)
    if place is None and DATA in inputs:
        assert "all nodes get the original paths" in handover.warnings(inputs, nodes)[-1]


def test_a_prefetch_path_that_only_some_nodes_have_is_a_warning():
    nodes = [("a", NodeInputs(fetched=True)), ("b", NodeInputs(unusable={0: "missing"}))]

    assert handover.refusals([PREFETCH], nodes) == []
    assert handover.warnings([PREFETCH], nodes) == ["b: --prefetch: missing"]
    assert handover.refusals([DATA], nodes) == ["b: --data D: missing"]


def test_progress_counts_a_node_that_has_not_begun():
    done = NodeInputs(done_bytes=8, total_bytes=8, done_files=3, total_files=3, fetched=True)
    reports = [done, NodeInputs(waiting_for="x")]

    figures = handover.progress(list(zip("ab", reports, strict=True)))

    assert figures == ("copying to 2 nodes", 8, 16, "1 of 2 nodes ready, waiting for x", 3, 6)


@pytest.fixture
def prefix(tmp_path):
    """The link through which a job gets the environment `real`."""
    (tmp_path / "real/bin").mkdir(parents=True)
    (tmp_path / "link").symlink_to("real")
    return tmp_path / "link"


def activate(prefix, **environ):
    return activated(str(prefix), Context(environ, {}))


def test_the_job_gets_the_limits_of_a_script_that_leaves_a_process_behind(prefix):
    os.mkfifo(fifo := prefix / "fifo")
    (prefix / "bin/activate").write_text(f"umask 7; ulimit -Sn 99; ulimit -St 77; read <{fifo} &")

    context = activate(prefix)

    fifo.write_text("\n")
    soft = [context.limits[each][0] for each in (resource.RLIMIT_NOFILE, resource.RLIMIT_CPU)]
    assert (context.umask, soft) == (0o007, [99, 77])
    assert context.limits[resource.RLIMIT_STACK] == resource.getrlimit(resource.RLIMIT_STACK)


def test_deeply_nested_conda_variables_are_refused(prefix):
    (prefix / "conda-meta").mkdir()
    (prefix / "conda-meta/state").write_text('{"x":' + "[" * 500_000 + "]" * 500_000 + "}")

    with pytest.raises(LocalError, match=r"cannot read the variables in .*/conda-meta/state"):
        activate(prefix)


def test_a_conda_environment_replaces_the_active_one(prefix, tmp_path):
    former = tmp_path / "former"
    for each in (prefix / "conda-meta", former / "conda-meta", former / "etc/conda/deactivate.d"):
        each.mkdir(parents=True)
    (former / "conda-meta/state").write_text(json.dumps({"env_vars": {"SEED": "7"}}))
    (former / "etc/conda/deactivate.d/a.sh").write_text("unset CC")
    active = {"CONDA_PREFIX": str(former), "PATH": f"{former}/bin:/bin", "CC": "cc", "SEED": "7"}

    environ = activate(prefix, **active).environ

    assert (environ["PATH"], environ.keys() & {"CC", "SEED"}) == (f"{prefix}/bin:/bin", set())


def test_conda_activation_runs_the_scripts_and_names_no_path_of_this_node(prefix):
    real = prefix.resolve()
    for name in ("conda-meta", "etc/conda/activate.d"):
        (real / name).mkdir(parents=True)
    (real / "conda-meta/state").write_text(json.dumps({"env_vars": {"SEED": "7"}}))
    (real / "etc/conda/activate.d/cc.sh").write_text(
        f'export FLAGS="-I{real}/include -L {real} {real}2 $SEED" DIRS=$CONDA_PREFIX/a:{real}'
        "; false"
    )

    environ = activate(prefix, PATH="/usr/bin", PYTHONHOME="/x", KEPT=str(real)).environ

    assert environ == {
        **no_cloud.variables(),  # each process of the tests gets them
        "PATH": f"{prefix}/bin:/usr/bin",
        "CONDA_PREFIX": str(prefix),
        "CONDA_DEFAULT_ENV": str(prefix),
        "SEED": "7",
        "FLAGS": f"-I{prefix}/include -L {prefix} {real}2 7",
        "DIRS": f"{prefix}/a:{prefix}",
        "KEPT": str(real),
    }


@pytest.mark.slow
def test_a_venv_that_was_moved_is_activated_where_it_is(prefix, tmp_path):
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", tmp_path / "old"], check=True)
    (tmp_path / "old/bin").rename(prefix / "bin")

    environ = activate(prefix, PATH="/usr/bin:/bin").environ

    assert (environ["VIRTUAL_ENV"], environ["PATH"]) == (str(prefix), f"{prefix}/bin:/usr/bin:/bin")


def test_an_activation_script_that_exits_is_an_error(prefix):
    (prefix / "bin/activate").write_text("exit 3")

    with pytest.raises(LocalError, match="exited with status 3"):
        activate(prefix)
