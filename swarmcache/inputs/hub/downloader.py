"""Does a ``Task`` with ``huggingface_hub``. No other module imports that library or has a token."""

from __future__ import annotations

import errno
import os
import re
import signal
import ssl
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import suppress
from typing import NoReturn

import msgspec

from swarmcache.errors import causes_of
from swarmcache.inputs.hub import files
from swarmcache.inputs.hub.name import is_commit, is_inside
from swarmcache.inputs.hub.repository import File, Repository, Tree
from swarmcache.inputs.hub.tasks import Cause, Outcome, Task
from swarmcache.system.service.process_setup import set_up_process

THREADS = 8  # as in ``snapshot_download``
REPORT_S = 0.5
# On a file system without ``flock``, the library locks a file by creating a lock file, which a
# killed process leaves behind. If none of a task's files has grown for this long, their lock files
# count as abandoned and are removed.
IDLE_S = 30.0
ABANDONED_S = 3600.0  # the age at which the temporary file of a killed download is removed
# Users of a mirror set the library's timeout to decades. Its HTTP client passes that to ``epoll``,
# which takes at most 24 days.
TIMEOUT_MAX_S = 24 * 3600
# Newer clients give each attempt a file of its own. Older ones resume ``BLOB.incomplete``.
_NEVER_RESUMED = re.compile(r".*\.[0-9a-f]{8}\.incomplete")
_DISK_ERRORS = (errno.EACCES, errno.EDQUOT, errno.EIO, errno.ENOSPC, errno.ENOTDIR, errno.EROFS)
_RUST_ERRNO = re.compile(r"\(os error (\d{1,4})\)")


def main(parent: int) -> NoReturn:
    """Read a task from stdin and write what ``tasks.run_task`` expects. End with the parent."""
    set_up_process()
    signal.signal(signal.SIGTERM, lambda *_: _exit())
    output = os.dup(1)
    os.dup2(2, 1)
    task = msgspec.json.decode(sys.stdin.buffer.readline(), type=Task)
    ended = threading.Event()
    measure = _measurer(task)

    def send(message: Outcome | int) -> None:
        with suppress(OSError):
            os.write(output, b"\n%s\n" % msgspec.json.encode(message))

    def work() -> None:
        nonlocal measure
        try:
            if _unmask_hashes(task):
                measure = _measurer(task)
            send(perform(task))
        finally:
            ended.set()

    threading.Thread(target=work, daemon=True).start()
    while not ended.wait(REPORT_S) and os.getppid() == parent:
        send(measure())
    _exit()


def perform(task: Task) -> Outcome:
    repository = Repository(os.fsdecode(task.cache), task.folder)
    try:
        _limit_timeout()
        commit = _download(task, repository) if task.files else _look_up(task, repository)
    except Exception as error:  # the library's exceptions differ between its versions
        return _failure(error)
    return Outcome(time.time(), commit)


def _limit_timeout() -> None:
    from huggingface_hub import constants

    constants.HF_HUB_ETAG_TIMEOUT = min(constants.HF_HUB_ETAG_TIMEOUT, TIMEOUT_MAX_S)


def _look_up(task: Task, repository: Repository) -> str:
    """Ask the Hub for a revision's commit, store its list of files, and return the commit."""
    from huggingface_hub import HfApi, constants

    api, commit = HfApi(), task.revision
    timeout_s = constants.HF_HUB_ETAG_TIMEOUT
    # Also for a commit, because the listing has no timeout where a firewall drops packets.
    info = api.repo_info(task.repository, revision=commit, repo_type=task.kind, timeout=timeout_s)
    if not is_commit(commit := info.sha or ""):
        raise ValueError("the reply names no commit")
    if repository.tree(commit) is None:
        repository.set_tree(commit, _list_files(task, commit))
    return commit


def _list_files(task: Task, commit: str) -> Tree:
    """Ask the Hub for the list of a commit's files."""
    from huggingface_hub import HfApi
    from huggingface_hub.hf_api import RepoFile

    tree = {}
    for entry in HfApi().list_repo_tree(
        task.repository, recursive=True, revision=commit, repo_type=task.kind
    ):
        if isinstance(entry, RepoFile):
            tree[entry.path] = file = File(entry.size, entry.blob_id)
            if entry.lfs is not None:
                file.lfs_sha256, file.lfs_size = entry.lfs.sha256, entry.lfs.size
            # It saves a request per file. The listing of a gated repository hides it.
            if re.fullmatch("[0-9a-f]{64}", xet := getattr(entry, "xet_hash", None) or ""):
                file.xet_hash = xet

    if not all(map(is_inside, tree)):
        raise ValueError("the listing has a path outside the repository")
    return tree


def _unmask_hashes(task: Task) -> bool:
    """Replace a stored list that masks the hashes of the task's files. Returns whether it did.

    The progress is measured at files that are named after these hashes.
    """
    repository = Repository(os.fsdecode(task.cache), task.folder)
    tree = (repository.tree(task.revision) if task.files else None) or {}
    masked = [name for name in task.files if name in tree and tree[name].is_masked]
    if not masked:
        return False

    try:
        from huggingface_hub import get_hf_file_metadata, hf_hub_url

        # Without access this request fails, and saves a listing that can take hundreds.
        url = hf_hub_url(task.repository, masked[0], repo_type=task.kind, revision=task.revision)
        get_hf_file_metadata(url)
        repository.set_tree(task.revision, _list_files(task, task.revision))
    except Exception:  # the download needs no hashes, and reports its own failure
        return False
    return True


def _download(task: Task, repository: Repository) -> str:
    """Download the task's files into the Hub cache, and return their commit."""
    from huggingface_hub import hf_hub_download

    for path in filter(_NEVER_RESUMED.fullmatch, repository.unfinished()):
        with suppress(OSError):
            if os.stat(path).st_mtime < time.time() - ABANDONED_S:
                os.unlink(path)

    def download(name: str) -> None:
        hf_hub_download(
            task.repository,
            name,
            repo_type=task.kind,
            revision=task.revision,
            cache_dir=repository.cache,
            # The library would keep a file of the wrong size.
            force_download=os.path.exists(f"{repository.snapshot(task.revision)}/{name}"),
        )

    pool = ThreadPoolExecutor(THREADS)
    try:
        for future in as_completed([pool.submit(download, name) for name in task.files]):
            future.result()
    finally:
        pool.shutdown(wait=False, cancel_futures=True)
    return task.revision


def _measurer(task: Task) -> Callable[[], int]:
    """A function that returns the bytes that are done, and removes abandoned locks."""
    repository = Repository(os.fsdecode(task.cache), task.folder)
    tree = (repository.tree(task.revision) if task.files else None) or {}
    sizes = {tree[name].blob: tree[name].size_bytes for name in task.files if name in tree}
    last_bytes, changed_s = 0, time.monotonic()

    def measure() -> int:
        nonlocal last_bytes, changed_s
        done: dict[str, int] = {}
        for name in files.names_in(f"{repository.path}/blobs") if sizes else ():
            if (blob := name.partition(".")[0]) in sizes:
                with suppress(OSError):
                    path = f"{repository.path}/blobs/{name}"
                    size_bytes = sizes[blob] if name == blob else os.stat(path).st_size
                    done[name] = size_bytes

        if (total_bytes := sum(done.values())) != last_bytes:
            last_bytes, changed_s = total_bytes, time.monotonic()
        elif sizes and time.monotonic() > changed_s + IDLE_S:
            locks, changed_s = f"{repository.cache}/.locks/{task.folder}", time.monotonic()
            for name in files.names_in(locks):
                if name.partition(".")[0] in sizes:
                    files.remove(f"{locks}/{name}")
        return min(total_bytes, sum(sizes.values()))

    return measure


def _exit() -> NoReturn:
    """Remove the temporary files that this process has open, and end its threads."""
    for fd in files.names_in("/proc/self/fd"):
        with suppress(OSError):
            if _NEVER_RESUMED.fullmatch(path := os.readlink(f"/proc/self/fd/{fd}")):
                os.unlink(path)
    os._exit(0)


def _failure(error: BaseException) -> Outcome:
    """Classify an exception. Its text is not kept, since it can quote a token or a signed URL."""
    chain = causes_of(error)
    responses = [getattr(each, "response", None) for each in chain]
    if (response := next((each for each in responses if each is not None), None)) is not None:
        status, headers = response.status_code, response.headers
        cause = _cause_of(status, headers.get("X-Error-Code"), headers.get("X-Error-Message"))
        wait = re.search(r"\bt=(\d{1,9})", headers.get("RateLimit", "")) or re.fullmatch(
            r"(\d{1,9})", headers.get("Retry-After", "")
        )
        return Outcome(time.time(), "", cause, f"HTTP {status}", int(wait[1]) if wait else 0)

    os_error = _os_error_in(chain)
    detail = str(os_error.strerror) if os_error else type(chain[-1]).__name__
    transports = ("httpx", "httpcore", "requests", "urllib3")
    if any(type(each).__module__.startswith(transports) for each in chain):
        return Outcome(time.time(), "", Cause.UNREACHABLE, detail)
    is_disk = os_error and not isinstance(os_error, ssl.SSLError) and os_error.errno in _DISK_ERRORS
    return Outcome(time.time(), "", Cause.CANNOT_WRITE if is_disk else Cause.OTHER, detail)


def _os_error_in(chain: list[BaseException]) -> OSError | None:
    """The error of the operating system among an exception's causes, if there is one."""
    for error in chain:
        if isinstance(error, OSError) and error.strerror:
            return error

    # ``hf_xet`` is written in Rust, and its exceptions have the errno only in their text.
    for error in chain:
        if found := _RUST_ERRNO.search(str(error)):
            number = int(found[1])
            return OSError(number, os.strerror(number))
    return None


def _cause_of(status: int, code: str | None, message: str | None) -> Cause:
    if code == "GatedRepo":
        return Cause.GATED
    if code == "RevisionNotFound":
        return Cause.NO_REVISION
    if status == 401 and message == "Invalid credentials in Authorization header":
        return Cause.BAD_TOKEN
    if status in (401, 404) and code != "EntryNotFound":  # 401 hides whether it exists
        return Cause.NO_REPOSITORY
    if status == 429:
        return Cause.RATE_LIMITED
    return Cause.UNREACHABLE if status >= 500 else Cause.REFUSED
