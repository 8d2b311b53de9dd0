"""A job on this machine starts as it would without `run`. `test_run_programs.py` has srun."""

import os
import resource
import subprocess
import sys
import venv

import pytest

from tests.support.run.inheritance import CALLER, PROBE, differences
from tests.support.run.jobs import SWARMCACHE, run

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("user_namespaces")]


@pytest.fixture(autouse=True)
def data(tmp_path):
    (tmp_path / "data").write_text("payload")


@pytest.mark.parametrize("given", ["--data=NAME=data", "--mount=data"])
@pytest.mark.parametrize("way", ["directly", "exec"])
def test_a_command_inherits_what_it_would_without_run(tmp_path, way, given):
    def output(*words):
        environ = {"PATH": os.defpath, "SWARMCACHE_SOCKET": f"{tmp_path}/no-daemon"}
        environ |= {"PWD": str(tmp_path)}
        return subprocess.run(
            words, env=environ, cwd=tmp_path, stdout=subprocess.PIPE, check=False
        ).stdout

    start = [SWARMCACHE, "run", "--cache-dir=cache", given, "--"]
    words = {"directly": [*CALLER, *start], "exec": [*start, *CALLER, "swarmcache", "exec", "--"]}

    assert differences(output(*CALLER, *PROBE), output(*words[way], *PROBE)) == {}


def test_the_jobs_shell_options_do_not_apply_to_activation_scripts(tmp_path):
    venv.create(tmp_path / "venv", symlinks=True)
    with open(tmp_path / "venv/bin/activate", "a") as script:
        script.write('false; export SEEN="yes$UNSET"\n')

    options = "errexit:nounset"
    done = run(tmp_path, "--env=venv", "--", "printenv", "SEEN", "SHELLOPTS", SHELLOPTS=options)

    assert done.stdout.split() == ["yes", options], done.stderr


def test_a_job_can_raise_a_soft_limit(tmp_path):
    """The kernel counts pending signals as it does processes. Root has no user namespace."""
    job = """if True:
        import resource, signal, threading
        resource.setrlimit(resource.RLIMIT_SIGPENDING, (1000, 1000))
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGRTMIN])
        for _ in range(200):
            signal.pthread_kill(threading.get_ident(), signal.SIGRTMIN)
    """
    kind = resource.RLIMIT_SIGPENDING
    limits = resource.getrlimit(kind)
    resource.setrlimit(kind, (100, limits[1]))
    try:
        done = run(tmp_path, "--mount=data", "--", sys.executable, "-c", job)
    finally:
        resource.setrlimit(kind, limits)

    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize("words", [["--data=NAME=data", "--"], ["--mount=data", "--"]])
def test_an_environment_may_fill_most_of_the_room_that_the_kernel_gives_it(tmp_path, words):
    entry_max_bytes = 32 * resource.getpagesize()  # MAX_ARG_STRLEN, with the final NUL
    room_bytes = min(os.sysconf("SC_ARG_MAX"), 6 << 20)
    count = int(0.9 * room_bytes) // entry_max_bytes
    large = {f"LARGE{n:02}": "x" * (entry_max_bytes - len("LARGE00=\0")) for n in range(count)}

    done = run(tmp_path, *words, "swarmcache", "exec", "--", "printenv", *large, **large)

    assert done.returncode == 0, done.stderr
    assert done.stdout.split() == list(large.values())
