"""`submit` and `cqsub` with a real Grid Engine and permanent daemons.

node2 holds most of the job's data, node3 some, and node1, which Grid Engine prefers, none.
"""

import pytest

from testbed.box import wait_until
from testbed.grid_engine import SLOTS, TIMEOUT_S
from tests.support.swarm_helpers import MIB, Swarm

pytestmark = [pytest.mark.box, pytest.mark.slow]

WAIT = ("swarmcache", "submit", "--wait-for-best", "--", "qsub")
PREFER = ("swarmcache", "submit", "--", "qsub")


@pytest.fixture(scope="module", autouse=True)
def site(the_engine):
    first, second, third = the_engine.box.nodes
    swarm = Swarm(the_engine.box)
    swarm.start()
    for name, size_bytes, holder in [("large", 2 * MIB, second), ("small", MIB, third)]:
        path = swarm.put(name, size_bytes)
        swarm.assert_all_cached(swarm.get_everywhere(path, [holder]), path)

    the_engine.add_queue("gpu.q", first, third)
    the_engine.call("qconf", "-mattr", "queue", "h_rt", "INFINITY,[node2=600]", "all.q")


def submit(engine, *words, directives="", first_line="#!/bin/bash"):
    """Returns the job's id and the notice. The job fetches nothing, so the holders stay."""
    lines = [
        first_line,
        f"#$ -N job {directives}",
        f"cd {engine.box.export}",
        '[ -z "$SWARMCACHE_DRY_RUN" ] || swarmcache get ${FILES:-large small}',
        "echo $QUEUE@$HOSTNAME",
    ]
    done = engine.as_user(*words, engine.script("\n".join(lines)))
    return done.stdout.strip(), done.stderr


@pytest.mark.parametrize(
    ("command", "directives", "place", "notice"),
    [
        (PREFER, "", "all.q@node2", "prefers node2"),
        (PREFER, "-q gpu.q", "gpu.q@node3", "prefers node3"),
        (PREFER, "-soft -q gpu.q", "gpu.q@node3", "prefers"),
        (PREFER, "-q all.q -soft -l hostname=node1", "all.q@node1", "already prefers"),
        (WAIT, "-q gpu.q", "gpu.q@node3", "waits for node3"),
        (WAIT, "-q all.q -l h=!node2", "all.q@node3", "waits for node3"),
        (WAIT, "-q all.q -l h_rt=700", "all.q@node3", "waits for node3"),
        (WAIT, "-q all.q -l hostname=node1", "all.q@node1", "cannot run on any node that holds"),
        (WAIT, f"-pe mpi {SLOTS + 1}", "all.q@node2", "does not wait"),
        ((*WAIT, "-l", "h=node*"), "-q all.q", "all.q@node1", "already requests"),
    ],
)
def test_a_job_goes_to_its_files_only_within_its_requests(
    engine, command, directives, place, notice
):
    job, told = submit(engine, *command, directives=directives)

    assert notice in told
    assert engine.result(job) == f"{place}\n"


def test_cqsub_keeps_the_queue_of_the_users_defaults(engine, request):
    defaults = engine.home / ".sge_request"
    defaults.write_text("-q gpu.q\n")
    request.addfinalizer(defaults.unlink)
    engine.as_user("swarmcache", "install-cf", "--prefix", engine.home)

    job, _ = submit(engine, engine.home / "cache-manager/cqsub")

    assert engine.result(job) == "gpu.q@node3\n"


def test_only_wait_for_best_waits_for_a_busy_node(engine):
    blocker = engine.qsub("touch busy; sleep 1000", "-pe", "mpi", str(SLOTS), "-l", "h=node2")
    wait_until((engine.home / "busy").exists, TIMEOUT_S, "a full node")

    waiting, _ = submit(engine, *WAIT)
    preferring, _ = submit(engine, *PREFER)
    assert engine.result(preferring).endswith("@node3\n")

    engine.call("qdel", blocker)
    assert engine.result(waiting) == "all.q@node2\n"


def test_no_job_waits_for_a_disabled_node(engine, request):
    engine.call("qmod", "-d", "all.q@node2")
    request.addfinalizer(lambda: engine.call("qmod", "-e", "all.q@node2"))

    _, told = submit(engine, *WAIT)

    assert "waits for node3" in told


@pytest.mark.parametrize("options", [("-w", "e"), ("-clear", "-terse")])
def test_the_queries_submit_no_job(engine, options):
    job, _ = submit(engine, *WAIT, *options, "-h")

    assert engine.jobs() == {job}


def test_the_dry_run_follows_the_shell_and_variables_of_qsub(engine):
    job, _ = submit(engine, *PREFER, "-v", "A=1,FILES=small", first_line="#$ -S /bin/bash -v B=2")

    assert engine.result(job).endswith("@node3\n")
