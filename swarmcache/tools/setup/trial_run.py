"""Runs the command of the units once, with the rights and the environment that they give it."""

from __future__ import annotations

import ctypes
import subprocess
from pathlib import Path

from swarmcache.errors import LocalError
from swarmcache.system.libc import libc

START_MAX_S = 90  # systemd's own limit for the start of a unit
UNIT_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_PR_CAPBSET_DROP = 24  # linux/prctl.h
_CAPABILITIES = 64


def check_command(command: Path, *, without_capabilities: bool) -> None:
    """Raise LocalError unless ``command --version`` works under the conditions of a unit.

    ``without_capabilities``: drop root's capabilities, as the tracker's system unit does.
    """
    try:
        done = subprocess.run(
            [command, "--version"],
            cwd="/",
            env={"PATH": UNIT_PATH},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=START_MAX_S,
            check=False,
            preexec_fn=_drop_capabilities if without_capabilities else None,
        )
    except OSError as error:
        cause = error.strerror
    except subprocess.TimeoutExpired:
        cause = f"it did not start within {START_MAX_S} s"
    else:
        if done.returncode == 0:
            return
        last_line = done.stderr.decode(errors="replace").strip().rpartition("\n")[2]
        cause = last_line or f"exit code {done.returncode}"
    limits = "has none of this shell's variables"
    if without_capabilities:
        limits += ", and the tracker cannot enter other users' private directories"
    raise LocalError(
        f"a unit could not run {command} ({cause}): it {limits}",
        remedy="install swarmcache with the system's Python, for example in /opt, or name another"
        " command with --command",
    )


def _drop_capabilities() -> None:
    """Empty the bounding set, so that root has no capabilities after ``exec``."""
    for capability in range(_CAPABILITIES):
        libc.prctl(_PR_CAPBSET_DROP, ctypes.c_ulong(capability), 0, 0, 0)
