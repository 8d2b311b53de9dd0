"""Clients exit while the kernel's NFS client waits for its server, also with files open."""

import pytest

from tests.support.nfs import MARKS

pytestmark = MARKS

BLAME = "the file server nfs01:/export did not answer in time"
# Runs ``swarmcache ARGUMENTS`` or, for "api", ``swarmcache.cp``. It says so in the file MARK when
# it has reached FUNCTION with a file open, and continues when the server is unreachable.
PROGRAM = """
import os, signal, sys, time
import swarmcache
from swarmcache import cli

mark, function = sys.argv.pop(1), sys.argv.pop(1)
real = getattr(os, function)
signal.signal(signal.SIGINT, signal.default_int_handler)

def pause(*arguments):
    with open(mark, "w") as file:
        print(os.getpid(), file=file)
    while not os.path.exists(os.path.dirname(mark) + "/hung"):
        time.sleep(0.1)
    return real(*arguments)

setattr(os, function, pause)
if sys.argv[1] != "api":
    cli.run()
try:
    swarmcache.cp(*sys.argv[2:])
except KeyboardInterrupt:
    sys.exit(7)
"""


@pytest.mark.parametrize("nfs", ["4.2"], indirect=True)
def test_timeouts_end_commands_with_their_documented_results(nfs):
    nfs.n1.run("mkdir d; echo data >d/f; swarmcache get --strict d d/f")
    nfs.server.run("cut_off n1")

    d = f"{nfs.directory}/d"
    get, stale, cp = (
        nfs.server.start(f"as ann n1 swarmcache {line}")  # with / as the working directory
        for line in (
            f"get --timeout 1 {d}/f",
            f"get --timeout 1 --max-stale 1h --strict {d}",
            f"cp --timeout 1 /etc/passwd {d}",
        )
    )

    assert [job.wait().returncode for job in (get, stale, cp)] == [0, 3, 4]
    assert [get.stdout.strip(), stale.stdout.strip()] == [f"{d}/f", d]
    assert all(BLAME in job.stderr for job in (get, stale, cp))


def test_signals_end_commands_in_the_middle_of_a_transfer(nfs):
    marks = nfs.n1.run("mktemp -d -p /var/tmp")
    nfs.server.run("mkdir d results; echo data >d/f; chown -R ann: .")
    nfs.n1.run(f"cat >{marks}/run.py <<'END'\n{PROGRAM}\nEND\nseq 300000 >{marks}/result")
    cases = {
        "pack": ("INT", "readv get d", 130),
        "cp": ("TERM", f"pwrite cp {marks}/result results", 143),
        "api": ("INT", f"pwrite api {marks}/result results/other", 7),
    }
    jobs = [
        nfs.n1.start(f"python {marks}/run.py {marks}/{name} {line} || echo $?")
        for name, (_, line, _) in cases.items()
    ]
    seen = marks.replace("/var", "/local/n1", 1)
    nfs.server.run("\n".join(f"wait_for 300 test -s {seen}/{name}" for name in cases))
    nfs.server.run("cut_off n1")

    nfs.n1.run(f"touch {marks}/hung", "root")
    for name, (signal, _, _) in cases.items():
        nfs.n1.run(
            f"""pid=$(<{marks}/{name})
            until grep -q 'State:.D' /proc/$pid/task/*/status; do sleep 0.1; done
            kill -{signal} $pid""",
            "root",
        )

    assert [int(job.output()) for job in jobs] == [code for _, _, code in cases.values()]
    assert nfs.server.run("ls results") == ""


@pytest.mark.parametrize("nfs", ["4.2"], indirect=True)
def test_direct_writes_keep_the_content_and_the_holes(nfs):
    nfs.n1.run("""
        cd /var/tmp; rm -f sparse; head -c 3000001 /dev/urandom >sparse
        truncate -s 20M sparse; echo end >>sparse; truncate -s 30M sparse
        cd -; swarmcache cp /var/tmp/sparse .
    """)

    assert int(nfs.server.run("cmp sparse /local/n1/tmp/sparse; du -m sparse | cut -f1")) < 10
