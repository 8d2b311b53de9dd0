"""The process that gets one listed path, as an ordinary client of the daemon that has started it.

    python -m swarmcache.site_list.getter SOCKET PATH MAX_STALE_S [--from-server]

It is a process because only a signal ends a wait for a hung mount, and because a scan would compete
for the daemon's GIL. It prints an ``Update`` per line, and exits when its stdin is closed.
"""

from __future__ import annotations

import os
import stat
import sys
import threading

import msgspec

from swarmcache.chunks import sparse_data_bytes
from swarmcache.directories.client.get import NoRoomAnswer
from swarmcache.engine.client.answers import Answer, DirectoryAnswer, Progress
from swarmcache.engine.client.directory_options import DirectoryOptions
from swarmcache.engine.client.local_socket import Connections, reason_of
from swarmcache.engine.client.request import Request
from swarmcache.engine.client.route import get_answers
from swarmcache.engine.wire.directories import Need
from swarmcache.engine.wire.status import UNREADABLE
from swarmcache.errors import ReasonCode, SourceUnreadable
from swarmcache.site_list.updates import FROM_SERVER_OPTION, Update
from swarmcache.system.files.mount_table import LOCAL_FILE_SYSTEMS, current_mounts, find_mount
from swarmcache.system.service.process_setup import set_up_process
from swarmcache.values.paths import is_within

NOT_MOUNTED = (
    "it came from a file server, but is now on a local file system: mount the server; if the path"
    " has moved, take it off site.paths, reload, and list it again"
)


def get(socket_path: bytes, path: bytes, max_stale_s: float, *, was_on_server: bool) -> Update:
    """Cache a path, and return the last update. ``was_on_server``: so was its pinned copy."""
    if reason := _why_unavailable(path):
        return Update(problem=UNREADABLE, reason=reason)

    is_on_server = _is_on_server(path)  # only now, since opening it may have mounted it
    if was_on_server and not is_on_server:
        return Update(problem=UNREADABLE, reason=NOT_MOUNTED)

    connections = Connections(socket_path)
    connections.cancellable = False
    request = Request(connections, [path], on_progress=_print_progress)
    (answer,) = get_answers(request.replace(options=DirectoryOptions(max_stale_s)))
    if not answer.usable:
        return Update(problem=UNREADABLE, reason=_printable(answer.reason))
    if not answer.cached and answer.reason_code != ReasonCode.NO_SPACE:
        return Update(
            problem=answer.reason_code or ReasonCode.OTHER, reason=_printable(answer.reason)
        )

    try:
        status = os.stat(path)
    except OSError as error:
        return Update(problem=UNREADABLE, reason=reason_of(error))

    if not answer.cached:
        need = _need_of(answer, status)
        return Update(problem=ReasonCode.NO_SPACE, reason=_printable(answer.reason), need=need)
    return Update(
        copy_path=answer.copy_path,
        from_server=is_on_server,
        mtime_ns=status.st_mtime_ns,
        lacks=_printable(_lacks(answer, path)),
    )


def _need_of(refused: Answer, source: os.stat_result) -> Need | None:
    """The disk space that a refused path needs; None if the disk filled up during the copy."""
    if stat.S_ISREG(source.st_mode):
        return Need((sparse_data_bytes(source) or source.st_size, 1))
    return refused.need if isinstance(refused, NoRoomAnswer) else None


def _lacks(answer: Answer, root: bytes) -> str:
    """Name the first entry that a copy lacks, and say why; empty if it is complete."""
    originals = answer.originals if isinstance(answer, DirectoryAnswer) else []
    for name, reason in originals:
        path = os.path.join(root, name)
        if _could_be_copied(path, root):
            more = f" and {len(originals) - 1} more" if len(originals) > 1 else ""
            return f"it lacks {os.fsdecode(path)} ({reason}){more}"
    return ""


def _could_be_copied(path: bytes, root: bytes) -> bool:
    """False for what no copy ever has: a special file, or a link to a parent of the root."""
    try:
        mode = os.stat(path).st_mode
    except OSError:
        return True
    if stat.S_ISDIR(mode):
        return not is_within(os.path.realpath(root), os.path.realpath(path))
    return stat.S_ISREG(mode)


def _printable(text: str) -> str:
    """The text without the surrogates of undecodable names, which JSON cannot carry."""
    return text.encode(errors="replace").decode()


def _why_unavailable(path: bytes) -> str:
    """Why a ``get`` of the path must not be tried; empty if it may.

    An outage must not cost the copy. But ``get`` removes the copy of a source that denies access,
    and empties that of a mount point on which nothing is mounted.
    """
    try:
        if not os.path.isdir(path):
            os.close(os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_NOCTTY))
            return ""
        with os.scandir(path) as entries:
            return "" if any(entries) else "it is empty, or its file system is not mounted"
    except OSError as error:
        return reason_of(error)


def _is_on_server(path: bytes) -> bool:
    """Whether a path is on a file system that is not known to be local."""
    try:
        mount = find_mount(current_mounts(), os.path.realpath(path))
    except SourceUnreadable:
        return False
    return mount.fs_type not in LOCAL_FILE_SYSTEMS


def _print_progress(progress: Progress) -> None:
    _print(Update(has_data=bool(progress.from_peers_bytes or progress.from_file_server_bytes)))


def _print(update: Update) -> None:
    try:
        sys.stdout.buffer.write(msgspec.json.encode(update) + b"\n")
        sys.stdout.buffer.flush()
    except BrokenPipeError:  # the daemon was killed
        os._exit(1)


def _exit_with_daemon() -> None:
    os.read(sys.stdin.fileno(), 1)
    os._exit(1)


def main() -> None:
    set_up_process()
    socket_path, path, max_stale_s = map(os.fsencode, sys.argv[1:4])
    was_on_server = FROM_SERVER_OPTION in sys.argv[4:]
    threading.Thread(target=_exit_with_daemon, daemon=True).start()
    _print(get(socket_path, path, float(max_stale_s), was_on_server=was_on_server))


if __name__ == "__main__":
    main()
