"""The units that ``setup`` writes, under real systemd and with a real NFS 4.2 mount."""

import shlex

import pytest

from tests.support.nfs import MARKS
from tests.support.nfs_guest import TIMEOUT_S

pytestmark = MARKS

STOP_MAX_S = 45
STOP_PHASES = 4  # SIGTERM and SIGKILL, before and after ExecStopPost
# The command, with the guest's time limit for the daemon's first reply. A daemon needs 4 s of the
# guest's processor to start, and a busy host may give the guest a tenth of one.
PATIENT = f"""
from swarmcache.cli import run
from swarmcache.engine.client.files import messages
assert messages.SILENCE_MAX_S < {TIMEOUT_S / 2}
messages.SILENCE_MAX_S = {TIMEOUT_S / 2}
run()
"""


@pytest.fixture(scope="module")
def guest(systemd_guest):
    systemd_guest.run("""
        swarmcache setup --head --node
        printf '[file_servers.default]\\nslots_max = 1\\n' >>/etc/swarmcache/config.toml
        systemctl daemon-reload
        systemctl enable --now swarmcache-tracker swarmcache
    """)
    return systemd_guest


def show(guest, name, unit="swarmcache"):
    return guest.run(f"systemctl show --property {name} --value {unit}")


def test_the_units_serve_a_user_and_stop_cleanly(guest):
    get = "setpriv --reuid ann --regid ann --init-groups {} get --strict /nfs/served".format
    guest.run("echo content >/export/served")
    copy = guest.run(get("swarmcache"))
    assert guest.run(f"cat {copy}") == "content"

    guest.run("systemctl stop swarmcache.service")

    assert (show(guest, "ActiveState"), show(guest, "Result")) == ("inactive", "success")
    # The socket starts the daemon again.
    assert guest.run(get(f"python -c {shlex.quote(PATIENT)}")) == copy


def test_setup_refuses_a_command_that_the_tracker_cannot_reach(guest):
    guest.run("""
        install -d -m 700 -o ann /home/ann/private
        ln -s "$(command -v swarmcache)" /home/ann/private
    """)
    setup = "swarmcache setup --force --dry-run --command /home/ann/private/swarmcache"

    head = guest.start(f"{setup} --head").wait()

    assert head.returncode == 1
    assert "could not run /home/ann/private/swarmcache" in head.stderr
    assert "Permission denied" in head.stderr
    assert "would replace" in guest.run(f"{setup} --join head")  # the daemon has capabilities


@pytest.mark.parametrize("unit", ["swarmcache", "swarmcache-tracker"])
def test_systemd_gives_up_on_a_process_that_cannot_be_killed(guest, unit):
    timeout = show(guest, "TimeoutStopUSec", unit)

    assert STOP_PHASES * float(timeout.removesuffix("s")) < STOP_MAX_S


def test_the_daemon_restarts_while_the_file_server_is_down(guest):
    """One file is being read, and the daemon holds the last descriptor of another that waits."""
    guest.run("""
        head -c 40000000 /dev/zero | tr '\\0' z | tee /export/a >/export/b
        echo local >/local/file
        swarmcache get --strict /local/file
        tc qdisc add dev lo root tbf rate 8mbit burst 128k latency 500ms
        before=$(served)
        swarmcache get --timeout 5 /nfs/a /nfs/b
        progressed() { (($(served) > before)); }
        wait_for 100 progressed
        server_stop
        tc qdisc del dev lo root
    """)
    old_pid = show(guest, "MainPID")
    try:
        guest.run("systemctl restart swarmcache")

        assert show(guest, "MainPID") not in (old_pid, "0")
        assert guest.run('cat "$(swarmcache get --strict /local/file)"') == "local"
    finally:
        print(guest.run("server_start; journalctl --no-pager --lines 40 --unit swarmcache"))
