"""No job starts with a writable original at the path of `--data`."""

import pytest

from swarmcache.run.logic import handover
from swarmcache.run.logic.handover import NodeInputs
from swarmcache.run.logic.protocol import Input, InputKind, Options, Protected

INPUTS = [
    Input(InputKind.DATA, b"/nfs/a", "A"),
    Input(InputKind.DATA, b"/nfs/b", "B"),
    Input(InputKind.DATA, b"/nfs/prefetched"),
    Input(InputKind.DATA, b"s3://bucket/key", "URL"),
    Input(InputKind.ENVIRONMENT, b"/nfs/venv", "ENV"),
]
OPTIONS = Options(INPUTS, None, False, None)


def nodes(**second):
    second = {"directories": ["/links"], "placed": {0}} | second
    return [("full", NodeInputs(["/links"], placed={0, 1})), ("short", NodeInputs(**second))]


def test_an_input_is_uncached_if_one_node_lacks_it_or_the_nodes_have_no_common_links():
    assert handover.uncached_inputs(OPTIONS, nodes(placed={0, 1})) == []
    assert handover.uncached_inputs(OPTIONS, nodes()) == [1]
    assert handover.uncached_inputs(OPTIONS, nodes(directories=[])) == [0, 1]


def test_no_wait_leaves_the_originals_of_data_protected():
    options = Options(INPUTS, None, False, None, no_wait=True)

    assert handover.uncached_inputs(options, nodes(placed=set())) == [0, 1]


@pytest.mark.parametrize(
    ("second", "edited", "cause"), [({}, [1], "--writable"), ({"directories": []}, [], "no links")]
)
def test_some_jobs_are_refused_without_an_attempt_to_mount(second, edited, cause):
    (line,) = handover.refusals_before_mounts(OPTIONS, nodes(**second), [1], edited)

    assert line.startswith("short: --data B: ") and cause in line and "--prefetch" in line
    assert handover.refusals_before_mounts(OPTIONS, nodes(), [1], []) == []


def test_a_job_starts_once_the_nodes_without_a_copy_have_mounted_the_original():
    result = handover.result_of_mounts(OPTIONS, nodes(protection=Protected([1])), [1])

    (notice,) = result.notices
    assert notice.startswith("short: --data B: ") and "user namespace" in notice
    assert result.needs_namespace and not result.refusals


@pytest.mark.parametrize(
    ("reply", "cause"), [(None, "does not respond"), (Protected([], "turned off"), "turned off")]
)
def test_a_job_is_refused_if_such_a_node_has_not_mounted_it(reply, cause):
    result = handover.result_of_mounts(OPTIONS, nodes(protection=reply), [1])

    (line,) = result.refusals
    assert line.startswith("short: --data B: ") and cause in line and "swarmcache get" in line
    assert not result.needs_namespace


def named_in(lines):
    """The nodes and the input that each line is about."""
    return [tuple(line.split(": ")[:2]) for line in lines]


def two_without_copies(**fields):
    return [(name, NodeInputs(**fields)) for name in ("first", "second")]


BOTH_ON_BOTH = [("first, second", "--data A"), ("first, second", "--data B")]


@pytest.mark.parametrize(("directories", "edited"), [(["/links"], [0, 1]), ([], [])])
def test_a_refusal_before_the_mounts_names_every_node_and_input(directories, edited):
    short = two_without_copies(directories=directories)

    assert named_in(handover.refusals_before_mounts(OPTIONS, short, [0, 1], edited)) == BOTH_ON_BOTH


def test_the_result_of_the_mounts_names_every_node_and_input():
    silent, mounted = two_without_copies(), two_without_copies(protection=Protected([0, 1]))

    assert named_in(handover.result_of_mounts(OPTIONS, silent, [0, 1]).refusals) == BOTH_ON_BOTH
    assert named_in(handover.result_of_mounts(OPTIONS, mounted, [0, 1]).notices) == BOTH_ON_BOTH
