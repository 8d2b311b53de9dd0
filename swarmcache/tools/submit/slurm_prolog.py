"""A Slurm prolog that fetches a job's files to its node before the job starts.

slurmd runs it as root when ``Prolog=`` in slurm.conf names ``swarmcache-slurm-prolog``. The job's
comment lists the files:

    sbatch --comment=swarmcache:/nfs/corpus/train.hdf,/nfs/corpus/dev.hdf job.sh

A comma, percent sign or space in a name is written ``%2C``, ``%25`` or ``%20``. ``submit
--prefetch`` generates the comment.

The job always starts, delayed by at most ``PREFETCH_MAX_S`` plus a few seconds; a longer download
continues in the background. The files are requested by an unprivileged process of the job's user.
The comment is the only user input that root reads.
"""

from __future__ import annotations

import os
import pwd
import re
import shutil
import signal
import subprocess
import sys
import threading
from collections.abc import Iterable
from concurrent.futures import Future
from contextlib import suppress
from urllib.parse import quote_from_bytes, unquote_to_bytes

from swarmcache.system.console import report

PREFIX = "swarmcache:"
COMMENT_MAX_BYTES = 1024  # slurmctld rejects a job with a longer comment
PREFETCH_MAX_S = 60.0
GRACE_S = 5.0  # extra time for the client to exit before it is killed
KILL_S = 2.0
SCONTROL_MAX_S = 10.0
DIRECTORY_MAX_S = 10.0
PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"  # slurmd sets no PATH
COMMENT = re.compile(r"(?:^| )Comment=(\S+)")


def comment_for(paths: Iterable[bytes]) -> str:
    """Return the comment that lists these files, or as many of the first ones as fit."""
    comment, separator = PREFIX, ""
    for path in paths:
        longer = comment + separator + quote_from_bytes(path, safe="/+=:@~")
        if len(longer) > COMMENT_MAX_BYTES:
            break
        comment, separator = longer, ","
    return comment


def files_in(comment: str) -> list[bytes]:
    """Return the absolute paths in a comment, or nothing if it lacks the prefix."""
    if not comment.startswith(PREFIX):
        return []
    paths = map(unquote_to_bytes, comment.removeprefix(PREFIX).split(","))
    return [path for path in paths if path.startswith(b"/") and b"\0" not in path]


def main() -> int:
    """Fetch the job's files. Always returns 0, because slurmd drains a node whose prolog fails."""
    try:
        files = files_in(_comment())
        if files:
            _get_as(*_user(int(os.environ["SLURM_JOB_UID"])), files)
    except (OSError, KeyError, ValueError, RuntimeError, subprocess.SubprocessError) as error:
        report(f"slurm prolog: {error!r}")
    return 0


def _comment() -> str:
    """Return the job's comment, and query slurmctld only if slurmd could not have passed it.

    slurmd sets both variables from the job's credential, if it has one when the prolog starts. The
    comment is omitted for a job that has none.
    """
    if "SLURM_JOB_COMMENT" in os.environ or "SLURM_JOB_NUM_NODES" in os.environ:
        return os.environ.get("SLURM_JOB_COMMENT", "")
    scontrol = shutil.which("scontrol", path=PATH)
    if scontrol is None:
        return ""
    words = [scontrol, "--oneliner", "show", "job", os.environ["SLURM_JOB_ID"]]
    done = subprocess.run(
        words, capture_output=True, timeout=SCONTROL_MAX_S, stdin=subprocess.DEVNULL, check=True
    )
    match = COMMENT.search(done.stdout.decode(errors="replace"))
    return match[1] if match else ""


def _user(uid: int) -> tuple[pwd.struct_passwd, list[int]]:
    """Look up a user and their groups. Raises KeyError, OSError, RuntimeError.

    Runs in a daemon thread, because a directory service may hang and libc cannot be interrupted.
    """
    found: Future[tuple[pwd.struct_passwd, list[int]]] = Future()

    def look_up() -> None:
        try:
            user = pwd.getpwuid(uid)
            found.set_result((user, os.getgrouplist(user.pw_name, user.pw_gid)))
        except Exception as error:  # re-raised in the main thread
            found.set_exception(error)

    threading.Thread(target=look_up, daemon=True).start()
    try:
        return found.result(DIRECTORY_MAX_S)
    except TimeoutError as error:
        message = f"the lookup of uid {uid} timed out after {DIRECTORY_MAX_S:g} s"
        raise TimeoutError(message) from error


def _get_as(user: pwd.struct_passwd, groups: list[int], files: list[bytes]) -> None:
    """Run ``swarmcache get`` as this user, with a timeout. Raises OSError.

    Isolated mode (-I) keeps the user's modules from running outside the job. A process that hangs
    on a dead file server survives SIGKILL. It is not waited for, and holds none of our file
    descriptors.
    """
    get = [sys.executable, "-I", "-m", "swarmcache", "get", f"--timeout={PREFETCH_MAX_S}"]
    process = subprocess.Popen(
        [*get, "--no-progress", "--", *files],
        env={"PATH": PATH, "HOME": user.pw_dir, "USER": user.pw_name, "LOGNAME": user.pw_name},
        cwd="/",
        user=user.pw_uid,
        group=user.pw_gid,
        extra_groups=groups,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
    )
    try:
        process.wait(PREFETCH_MAX_S + GRACE_S)
    except subprocess.TimeoutExpired:
        os.killpg(process.pid, signal.SIGKILL)
        with suppress(subprocess.TimeoutExpired):
            process.wait(KILL_S)
