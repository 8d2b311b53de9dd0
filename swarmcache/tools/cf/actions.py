"""The less common modes of ``cf``: ``-l``, ``-cp``, ``-d`` and bundles. Not imported on a hit."""

from __future__ import annotations

import os
import stat
from collections.abc import Iterable, Sequence
from pathlib import Path

from swarmcache.engine.client.answers import Answer, Progress
from swarmcache.engine.client.bundles import NoBundle
from swarmcache.engine.client.daemon_client import BaseClient
from swarmcache.engine.client.files.source import real_path_of
from swarmcache.engine.client.local_socket import reason_of
from swarmcache.engine.client.names import may_be_bundle
from swarmcache.engine.client.request import Request
from swarmcache.engine.client.route import get_answers
from swarmcache.engine.client.threads import side_by_side
from swarmcache.errors import (
    BadMessage,
    DaemonRefused,
    DaemonUnavailable,
    SwarmcacheError,
    UsageError,
)
from swarmcache.inputs.bundle_get import BundleAnswer
from swarmcache.locating.client import (
    FileLocations,
    locate,
    locate_files,
    own_path,
    path_by_settings,
)
from swarmcache.system.console import EXIT_FAILED, print_stderr
from swarmcache.tools.cf.config import CfConfig
from swarmcache.tools.cf.output import TransferLog, log_not_connected, print_result
from swarmcache.values.locations import OUTPUTS_DIRECTORY, default_output_dir
from swarmcache.writeback.copy import CopyOutcome, CopyProgress, copy_files

# --- -l ------------------------------------------------------------------------------------------


def show_locations(
    client: BaseClient, asked: Sequence[bytes], limit: int | None, bundle: bool | None
) -> int:
    """Print ``HOST:PATH:SIZE`` for every verified copy. Return 1 if the list may be incomplete.

    Raises OSError if stdout cannot be written.
    """
    resolved = side_by_side(_resolve, asked)
    plain = [path for path, is_file in resolved if is_file and not may_be_bundle(path, bundle)]
    of_plain = locate_files(client.connections, plain, limit, _warn)

    def locate_next(real_path: bytes) -> Iterable[FileLocations]:
        """The locations for the next path.

        ``of_plain`` asks about all plain files in batches. A bundle needs a request of its own, and
        so does each file after an error has ended ``of_plain``.
        """
        file = None if may_be_bundle(real_path, bundle) else next(of_plain, None)
        if file is None:
            return locate(client.connections, [real_path], limit, _warn, bundle)
        return [file]

    found = 0
    complete = True
    for real_path, is_file in resolved:
        print_stderr(f"LOG: request: {os.fsdecode(real_path)}")
        if not is_file:
            print_stderr(f"ERROR: file not found '{os.fsdecode(real_path)}'")
            complete = False
            continue
        try:
            for file in locate_next(real_path):
                complete &= _show_replicas(file)
                found += len(file.replicas)
        except DaemonUnavailable as error:
            log_not_connected(str(error))
            complete = False
            break
        except (BadMessage, DaemonRefused, NoBundle) as error:
            print_stderr(f"ERROR: {error}")
            complete = False
    print_stderr(f"LOG: {found} locations found")
    return 0 if complete else EXIT_FAILED


def _resolve(name: bytes) -> tuple[bytes, bool]:
    """The real path of a name, and whether it is a regular file."""
    real_path = real_path_of(name)
    return real_path, os.path.isfile(real_path)


def _warn(text: str) -> None:
    print_stderr(f"WARN: {text}")


def _show_replicas(file: FileLocations) -> bool:
    """Print the copies of one file and return whether the list is complete."""
    for replica in file.replicas:
        print_result(b"%s:%s:%d" % (os.fsencode(replica.node), replica.path, replica.size_bytes))
    if not file.readable:
        print_stderr(f"ERROR: cannot read '{os.fsdecode(file.path)}': {file.reason}")
    elif file.reason:
        print_stderr(f"ERROR: {file.reason}")
    return not file.reason


# --- -cp -----------------------------------------------------------------------------------------


def copy(
    client: BaseClient,
    source: bytes,
    destination: bytes,
    *,
    register: bool = True,
    bundle: bool | None = None,
) -> int:
    """Copy a file, or a bundle's members, to a file server. Return 1 if any copy failed."""
    if not os.path.isfile(real_path_of(source)):
        print_stderr(f"ERROR: file not found '{os.fsdecode(source)}'")
        return EXIT_FAILED
    if _is_same(source, destination):  # happens when -d fell back to the original path
        print_stderr(f"LOG: {os.fsdecode(source)} and {os.fsdecode(destination)} are the same file")
        return 0
    try:
        outcomes = copy_files(
            client,
            [source],
            destination,
            bundle=bundle,
            register=register,
            on_progress=_WaitLog().update,
        )
        copied = [_log_outcome(outcome) for outcome in outcomes]
    except UsageError as error:
        print_stderr(
            f"ERROR: cannot copy {os.fsdecode(source)} to {os.fsdecode(destination)}: {error}"
        )
        return EXIT_FAILED
    return 0 if all(copied) else EXIT_FAILED


def _is_same(source: bytes, destination: bytes) -> bool:
    try:
        return os.path.samefile(source, destination)
    except OSError:  # the destination does not exist yet
        return False


def _log_outcome(outcome: CopyOutcome) -> bool:
    """Log the result of one copy in CacheManager's words, and return whether it succeeded."""
    names = f"{os.fsdecode(outcome.source)} to {os.fsdecode(outcome.destination)}"
    for note in outcome.notes:
        print_stderr(f"LOG: {note}")
    if outcome.error:
        print_stderr(f"ERROR: cannot copy {names}: {outcome.error}")
        return False
    print_stderr(f"LOG: copied {names}{' (unsupervised)' if outcome.unsupervised else ''}")
    if outcome.unsupervised:
        print_stderr(f"WARN: {outcome.unsupervised}")
    if outcome.not_registered:
        print_stderr(f"WARN: not cached on this node: {outcome.not_registered}")
    return True


class _WaitLog:
    """Logs once per file that it is waiting for a slot."""

    def __init__(self) -> None:
        self._logged: set[int] = set()

    def update(self, progress: CopyProgress) -> None:
        if progress.waiting_for and progress.index not in self._logged:
            self._logged.add(progress.index)
            print_stderr("LOG: no copy slot available. waiting")


# --- bundles -------------------------------------------------------------------------------------


def get_bundle(
    client: BaseClient, real_path: bytes, *, bundle: bool | None, conjunct: bool
) -> Answer:
    """Cache a bundle's members, or a plain file named like a bundle, and log each result."""
    logs: dict[str, TransferLog] = {}

    def update(progress: Progress) -> None:
        logs.setdefault(progress.asked, TransferLog(progress.asked)).update(progress)

    request = Request(client.connections, [real_path], None, update)
    (answer,) = get_answers(
        request.replace(bundle=bundle, all_or_nothing=conjunct, real_paths=True)
    )
    if not isinstance(answer, BundleAnswer):
        logs.setdefault(answer.asked, TransferLog(answer.asked)).end(answer)
        return answer
    for member in answer.members:
        if member.cached:
            logs.setdefault(member.asked, TransferLog(member.asked)).end(member)
        else:
            print_stderr(f"WARN: cannot cache bundle content: {member.asked}: {member.reason}")
    if answer.reason:
        print_stderr(f"WARN: {answer.reason}")
        print_stderr("ERROR: caching of bundle archive failed")
        print_stderr("LOG: result is not cached")
    return answer


# --- -d ------------------------------------------------------------------------------------------


def show_destination(client: BaseClient, asked: bytes, config: CfConfig) -> int:
    """Print a local path for an output file that ``-cp`` will later copy back.

    The path is the file's real path below a separate directory for outputs. Among the cached
    copies, the file would collide with its own future copy and could not be written a second time.
    Raises OSError if stdout cannot be written.
    """
    real_path = real_path_of(asked)
    try:
        path = _output_path(client, real_path, config)
    except (OSError, ValueError, SwarmcacheError) as error:
        print_stderr(f"ERROR: no directory for it on this node: {reason_of(error)}")
        print_stderr("LOG: no local cache available")
        path = real_path
    print_result(path)
    return 0


def _output_path(client: BaseClient, real_path: bytes, config: CfConfig) -> bytes:
    """Return the local path for an output file, after creating its parent directories.

    Raises OSError, ValueError, SwarmcacheError.
    """
    if not real_path.startswith(b"/"):
        raise ValueError("there is no current directory")
    base, mode = config.cache_dir, 0o700
    if base is None:
        outputs = b"/" + os.fsencode(OUTPUTS_DIRECTORY)
        try:
            return own_path(client.connections, outputs + real_path)
        except DaemonUnavailable:
            # Use the layout and mode of the daemon, so that it accepts them when it starts.
            base, mode = os.fsdecode(path_by_settings(outputs)), 0o711
        except DaemonRefused:
            base = default_output_dir(os.geteuid())
    path = os.fsencode(_make_base(base, mode)).rstrip(b"/") + real_path
    os.makedirs(os.path.dirname(path), mode=0o755, exist_ok=True)
    return path


def _make_base(base: str, mode: int) -> Path:
    """Create a directory and its parents, and check that no other user controls any of them.

    Returns the real path, because that is what was checked: a symlink on the way may belong to
    another user. Raises OSError, and ValueError if other users could plant symlinks in the path.
    """
    path = Path(base)
    for directory in reversed([path, *path.parents]):
        if not directory.is_dir():
            directory.mkdir(mode=mode, exist_ok=True)
    path = path.resolve(strict=True)
    for directory in (path, *path.parents):
        found = directory.stat()
        if found.st_uid not in (os.geteuid(), 0):
            raise ValueError(f"{directory} belongs to user {found.st_uid}")
        if found.st_mode & (stat.S_IWGRP | stat.S_IWOTH) and not found.st_mode & stat.S_ISVTX:
            raise ValueError(f"{directory} may be written by others")
    return path
