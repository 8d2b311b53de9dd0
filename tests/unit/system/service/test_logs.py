"""Server logging: repeated messages are rate-limited."""

from __future__ import annotations

import logging
from io import StringIO
from pathlib import Path

import pytest

from swarmcache.engine.client.daemon_client import BaseClient
from swarmcache.store.room.space import UNCOUNTED_MAX_BYTES
from swarmcache.system.service import logs as server_log
from swarmcache.system.service.logs import PERIOD_S, REPEATS_MAX, ServerLog
from testbed.box import wait_until
from tests.support.local_daemons import PATIENCE_S, LocalDaemons


class Bench:
    """A log, and its clock."""

    def __init__(self) -> None:
        self.now_s = 0.0
        self.stream = StringIO()
        self.handler = ServerLog(self.stream, lambda: self.now_s)
        self.log = logging.Logger("swarmcache.engine.net.link")
        self.log.addHandler(self.handler)

    def lines(self) -> list[str]:
        """What was written since the last call."""
        text = self.stream.getvalue()
        self.stream.seek(0)
        self.stream.truncate()
        return text.splitlines()


def test_repeated_message_is_suppressed_for_a_period() -> None:
    bench = Bench()
    for _ in range(1000):
        bench.log.warning("%s: no secret", "a")
    bench.log.warning("%s: no secret", "b")

    first, *again, notice, other = bench.lines()
    assert [first, *again] == ["a: no secret"] * REPEATS_MAX
    assert "repeats of this message for 10 minutes" in notice
    assert other == "b: no secret"

    bench.now_s = PERIOD_S
    bench.log.info("something else")
    bench.log.warning("%s: no secret", "a")

    assert bench.lines() == [
        f"repeated {1000 - REPEATS_MAX} more times: a: no secret",
        "something else",
        "a: no secret",
    ]


def test_suppressed_count_is_logged_at_close() -> None:
    bench = Bench()
    for _ in range(REPEATS_MAX + 1):
        bench.log.warning("again")
    bench.lines()
    bench.handler.close()
    assert bench.lines() == ["repeated 1 more times: again"]


def test_count_is_logged_when_a_text_is_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server_log, "TEXTS_MAX", 2)
    bench = Bench()
    for number in range(10):
        for _ in range(REPEATS_MAX + 1):
            bench.log.warning("%d", number)
    bench.handler.close()
    lines = bench.lines()
    assert [f"repeated 1 more times: {number}" in lines for number in range(10)] == [True] * 10


def test_different_exceptions_are_counted_separately() -> None:
    bench = Bench()
    for number in (*[1] * (REPEATS_MAX + 1), 2):
        try:
            raise KeyError(number)
        except KeyError:
            bench.log.exception("failed")
    assert bench.lines()[-1] == "KeyError: 2"


def test_file_name_cannot_forge_a_log_line() -> None:
    bench = Bench()
    bench.log.warning("no link to %s", "x\n12:00:00 ERROR: lost the disk\x1b[2J")
    assert bench.lines() == [r"no link to x\x0a12:00:00 ERROR: lost the disk\x1b[2J"]


@pytest.mark.slow
def test_full_disk_is_not_logged_for_each_file(tmp_path: Path) -> None:
    files = [tmp_path / name for name in "abc"]
    for file in files:
        file.write_bytes(b"x" * 10_000)
    with LocalDaemons(tmp_path) as local:
        local.start_tracker()
        local.start_daemon("a").get(*files)
        settings = f"[cache]\nmax_usage = {UNCOUNTED_MAX_BYTES}\nmin_free = 0\n"
        full = local.start_daemon("b", settings)
        wait_until(lambda: full.run("hosts", *files).stdout, PATIENCE_S, "a holder")

        with BaseClient(bytes(full.socket)) as client:
            answers = client.get_many(files)

        assert ["free space" in answer.reason for answer in answers] == [True] * 3
        assert "free space" not in full.said()
