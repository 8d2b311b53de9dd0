"""How the fetcher words the failures that it catches."""

from swarmcache.run.fetcher.job_input import JobInput
from swarmcache.run.fetcher.reporter import Reporter
from swarmcache.run.logic.protocol import Input, InputKind


def test_a_mount_that_is_nested_too_deeply_falls_back_with_the_limit():
    reporter = Reporter(has_daemon=False)

    with reporter.catching([JobInput(Input(InputKind.MOUNT, b"/nfs/d"), 0, True)]):
        raise RecursionError

    assert reporter.warnings == {
        "--mount: a directory is nested more than 100 levels deep; using the original path"
    }
