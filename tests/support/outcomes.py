"""Assertions about running commands."""

import time


def succeed(*commands, within_s):
    """Assert that all exit with 0 in time. A ``Node.get`` that falls back does not."""
    end_s = time.monotonic() + within_s
    for command in commands:
        status = command.wait(max(end_s - time.monotonic(), 0))
        assert status == 0, command.stderr
