"""The servers under systemd: the packaged units, sd_notify(3) and journal priorities."""

from __future__ import annotations

import socket
import subprocess
from pathlib import Path

import pytest

from testbed.box import wait_until
from tests.support.local_daemons import COMMAND, PACKAGE_PARENT, PATIENCE_S, LocalDaemons
from tests.support.tools import installed

UNITS = PACKAGE_PARENT / "swarmcache/tools/setup/units"


def test_the_units_pass_systemd_verification(tmp_path: Path) -> None:
    installed("systemd-analyze")
    for unit in UNITS.iterdir():
        text = unit.read_text().replace("/usr/local/bin/swarmcache", "/bin/true")
        (tmp_path / unit.name).write_text(text)

    said = subprocess.run(
        ["systemd-analyze", "verify", *sorted(tmp_path.iterdir())],
        capture_output=True,
        check=False,
        text=True,
        timeout=PATIENCE_S,
    )

    assert [line for line in said.stderr.splitlines() if "swarmcache" in line] == []


@pytest.mark.slow
@pytest.mark.parametrize("is_abstract", [False, True])
def test_a_server_notifies_systemd_when_ready(tmp_path: Path, is_abstract: bool) -> None:
    name = tmp_path / "notify"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as told, LocalDaemons(tmp_path) as local:
        told.settimeout(PATIENCE_S)
        told.bind(f"\0{name}" if is_abstract else str(name))
        variable = f"NOTIFY_SOCKET={'@' * is_abstract}{name}"
        local.start_tracker(command=["/usr/bin/env", variable, *COMMAND])

        assert told.recv(100) == b"READY=1"


@pytest.mark.slow
def test_log_lines_carry_journal_priorities(tmp_path: Path) -> None:
    log = tmp_path / "daemon-a.log"
    log.touch()
    variable = f"JOURNAL_STREAM={log.stat().st_dev}:{log.stat().st_ino}"
    with LocalDaemons(tmp_path) as local:
        local.start_tracker()
        node = local.start_daemon(command=["/usr/bin/env", variable, *COMMAND])

        # It serves before it has found the tracker.
        connected = "<6>INFO swarmcache.membership.tracker_session: connected to the tracker"
        wait_until(lambda: connected in node.said(), PATIENCE_S, connected)
        # The units log a line without a priority, such as a server's fatal error, as an error.
        assert [line for line in node.said().splitlines() if not line.startswith("<")] == []
