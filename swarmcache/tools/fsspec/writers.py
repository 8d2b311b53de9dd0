"""Open files that are written: uploads, appends, and their compressors and text wrappers.

A dropped upload is published at a normal exit and at garbage collection, unless it is empty or
belongs to a running daemon thread. pyarrow's streams other than ``ParquetWriter`` then lose their
buffered data. After an uncaught exception, a signal or ``os._exit``, the destination is unchanged.
In the last two cases the spool file stays.

Invariant: an upload changes its destination at most once, and only with all that was written to it.
If it does not, the caller gets an exception or has called ``discard``, or the cause is logged.

An *upload* is written to a local *spool* file, and *published* by copying that to the file server.
An *append*, which includes the mode ``r+``, is written there in place. A file is *dropped* if the
program never closes it, so that a finalizer or the exit has to.

A *wrapper* is an object that buffers data for such a file, such as a compressor. It must be closed
first. If a wrapper closes the file, two kinds of exception go unnoticed: a bare ``raise`` that
repeats the exception of an enclosing ``except`` clause, and one in another clean-up callback.
"""

from __future__ import annotations

import atexit
import gc
import inspect
import io
import logging
import os
import shutil
import sys
import tempfile
import threading
import traceback
from collections.abc import Callable
from contextlib import suppress
from types import FrameType
from typing import TYPE_CHECKING, Any, NoReturn
from weakref import WeakValueDictionary

from swarmcache.errors import CopyFailed
from swarmcache.system.open_files import close_before_exit

if TYPE_CHECKING:
    _Buffered = io.BufferedRandom
else:
    _Buffered = object  # the classes at the end add the one that fits the mode

_SPOOL_BUFFER_BYTES = 128 * 1024  # makes up for the Python code in ``_Spool.write``
# Referred to from here, so that the garbage collector does not close them before their buffers.
_raw_files: set[object] = set()
_log = logging.getLogger("swarmcache.filesystem")


class WriteFailed(CopyFailed, OSError):
    """A file could not be published. It is also an OSError, which programs expect from a file."""


class _Writer(_Buffered):
    """What uploads and appends share. ``compressor``: the one that ``fs.open`` put on top."""

    raw: Any
    compressor: Any = None
    _pending = False  # it waits to be published or discarded
    _dropped = False  # it is closed by a finalizer, which cannot raise

    def __init__(self, raw: io.RawIOBase, fs: Any, path: str, buffer_bytes: int) -> None:
        super().__init__(raw, buffer_bytes)
        self.fs = fs
        self.path = path
        _raw_files.add(raw)
        _register_for_exit(self)

    def finish_at_exit(self) -> None:
        """Raises nothing."""
        self._dropped = True
        if not self.closed:
            try:
                _close_wrappers(self)
            except Exception as cause:
                self._report(cause)
            self.close()

    def __reduce_ex__(self, _: object) -> NoReturn:
        raise ValueError(f"{self.path!r} is open for writing, and cannot be pickled")

    def _dealloc_warn(self, _: object) -> None:
        """The finalizer of a ``TextIOWrapper`` calls this before ``close``."""
        self._dropped = True

    def _finish(self) -> None:
        self._close_layers()

    def close(self) -> None:
        if self.closed:
            return
        try:
            self._finish()
        except Exception as error:
            if not self._dropped:
                raise
            self._report(error)

    def _report(self, error: Exception) -> None:
        _log.error("swarmcache: cannot write %r, which was left open: %s", self.path, error)

    def _close_layers(self) -> None:
        """Close the compressor, if any, and then the buffer and the raw file."""
        compressor, self.compressor = self.compressor, None
        try:
            if compressor is not None:
                compressor.close()
        finally:
            _raw_files.discard(self.raw)
            super().close()

    def __del__(self) -> None:
        # Without a path it failed to open. A finished one may outlive this module's globals.
        if hasattr(self, "path") and (self._pending or not self.closed):
            self._dropped = True
            _after_wrappers(self, self._finish_dropped)

    def _finish_dropped(self) -> None:
        self.close()


class _Append(_Writer):
    """A file that is written in place on the file server."""

    def __init__(self, raw: io.RawIOBase, fs: Any, path: str, size: int) -> None:
        self.size = size
        super().__init__(raw, fs, path, io.DEFAULT_BUFFER_SIZE)

    def commit(self) -> None:
        self.close()

    def discard(self) -> None:
        """Only close the file: what was written in place cannot be taken back."""
        self.close()


class _Spool(io.FileIO):
    """The local file of an upload. It remembers a failed write, which the caller may ignore."""

    failure: OSError | None = None
    writer_pid = 0

    def write(self, data: Any) -> int:
        self.writer_pid = os.getpid()
        offset = self.tell()
        try:
            return super().write(data)
        except OSError as error:
            # A new one, since the traceback would keep the caller's objects alive.
            self.failure = OSError(error.errno, error.strerror or str(error), self.name)
            raise
        except BaseException:  # of a signal handler; the buffer will send the same data again
            self.seek(offset)
            raise


class _Upload(_Writer):
    """A local file that is published when it is closed or, without ``autocommit``, committed.

    Only the process that opened it publishes or removes it. Forked children may write to it.
    """

    def __init__(
        self, raw: _Spool, fs: Any, path: str, publish: Callable[[str], None], autocommit: bool
    ) -> None:
        self.autocommit = autocommit
        self._publish = publish
        self._pending = True
        self._pid = os.getpid()
        self._thread = threading.current_thread()
        self._opened_in = _failing_block()  # an ``__exit__`` may save a checkpoint
        super().__init__(raw, fs, path, _SPOOL_BUFFER_BYTES)

    @property
    def size(self) -> int:
        self.flush()
        return os.fstat(self.fileno()).st_size

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is None:
            self.close()
        else:
            self._give_up(f"its block ended with {kind.__name__}")

    def _finish(self) -> None:
        """Close the spool file and, with ``autocommit``, publish it.

        After a failure, discard it.
        """
        if _failing_block() not in (None, self._opened_in):
            self._give_up(f"its block ended with {type(sys.exception()).__name__}")
            return
        if self._dropped and _process_failed():
            self._give_up("it was open when the process failed")
            return
        self._close_spool()
        if self.autocommit and self._pid == os.getpid():
            self._commit_unless_unused()

    def _commit_unless_unused(self) -> None:
        """Publish the file, unless it was dropped while still empty.

        pyarrow drops its file, still empty, when it rejects a schema.
        """
        if self._pending and self._dropped and not os.path.getsize(self.raw.name):
            self._give_up("it is empty and was never closed")
        self.commit()

    def _close_spool(self) -> None:
        """Close the spool file. If any write to it was lost, discard it and raise the cause."""
        try:
            self._close_layers()
            if self.raw.failure is not None:
                raise self.raw.failure
            child_wrote = self.raw.writer_pid == os.getpid() != self._pid
            if child_wrote and not os.path.exists(self.raw.name):
                raise WriteFailed(f"{self.path!r} was closed by the process that opened it")
        except BaseException:
            self.discard()
            raise

    def _close_with_wrappers(self) -> None:
        self.autocommit = False  # a text wrapper closes its file too
        _close_wrappers(self)
        self._close_spool()

    def commit(self) -> None:
        """Publish the file, unless it was discarded. Raises OSError."""
        if not self._pending:
            return
        try:
            if not self.closed:
                self._close_with_wrappers()
            if self._pending:
                self._publish(self.raw.name)
        finally:
            self.discard()

    def discard(self) -> None:
        """Close the file and leave the destination as it is."""
        pending, self._pending = self._pending, False
        with suppress(Exception):  # the data is not needed
            self._close_layers()
        if pending and self._pid == os.getpid():
            shutil.rmtree(os.path.dirname(self.raw.name), ignore_errors=True)

    def _give_up(self, reason: str) -> None:
        """Discard the file, and log why."""
        if self._pending and self._pid == os.getpid():
            _log.warning("swarmcache: %r was not written: %s", self.path, reason)
        self.discard()

    def finish_at_exit(self) -> None:
        """Publish a file that is still open at the exit, unless it may be incomplete."""
        self._dropped = True
        if self.closed or not self.autocommit:
            self._give_up("it was never committed")
        elif _process_failed():
            self._give_up("it was open when the process failed")
        elif self._thread.is_alive() and self._thread.daemon:
            self._give_up("the program ended before the thread that opened it")
        else:
            try:
                self._close_with_wrappers()
                self._commit_unless_unused()
            except Exception as cause:
                self._report(cause)
                self.discard()

    def _finish_dropped(self) -> None:
        self.close()
        self._give_up("it was never committed")


class Append(_Append, io.BufferedWriter):  # type: ignore[misc]
    pass


class ReadableAppend(_Append, io.BufferedRandom):
    pass


class Upload(_Upload, io.BufferedWriter):  # type: ignore[misc]
    pass


class ReadableUpload(_Upload, io.BufferedRandom):
    pass


def open_append(raw: io.RawIOBase, fs: Any, path: str, size: int) -> _Append:
    return (ReadableAppend if raw.readable() else Append)(raw, fs, path, size)


def make_spool(path: str, mode: str, fill: Callable[[str], None] | None) -> _Spool:
    """Create the local file for an upload to ``path``, in a temporary directory of its own.

    ``fill`` writes the initial content to the name that it is given.
    """
    directory = tempfile.mkdtemp(prefix="swarmcache-")
    name = os.path.join(directory, os.path.basename(path))  # gzip stores the name
    try:
        if fill is not None:
            fill(name)
        return _Spool(name, mode)
    except BaseException:
        shutil.rmtree(directory)
        raise


def open_upload(
    raw: _Spool, fs: Any, path: str, publish: Callable[[str], None], autocommit: bool
) -> _Upload:
    """Wrap a spool file in the upload class for its mode.

    ``publish`` is given the name of the complete local file.
    """
    return (ReadableUpload if raw.readable() else Upload)(raw, fs, path, publish, autocommit)


class Compressed(io.BufferedIOBase):
    """Writes through a compressor. Unlike the compressor, it closes the file too."""

    def __init__(self, file: Any, compress: Callable[..., Any], mode: str) -> None:
        self._file = file
        file.compressor = self._compressor = compress(file, mode=mode[0])

    def __getattr__(self, name: str) -> Any:
        return getattr(self.__dict__.get("_file"), name)

    @property
    def closed(self) -> bool:
        return bool(self._file.closed)

    def writable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return bool(self._compressor.seekable())

    def fileno(self) -> int:
        return int(self._file.fileno())

    def write(self, data: Any) -> Any:
        return self._compressor.write(data)

    def tell(self) -> Any:
        return self._compressor.tell()

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> Any:
        return self._compressor.seek(offset, whence)

    def flush(self) -> None:
        self._compressor.flush()
        self._file.flush()

    def close(self) -> None:
        self._file.close()

    def __exit__(self, *error: Any) -> None:
        self._file.__exit__(*error)

    def _dealloc_warn(self, source: object) -> None:
        self._file._dealloc_warn(source)

    def __del__(self) -> None:
        self._dealloc_warn(self)
        self.close()


class Text(io.TextIOWrapper):
    """Holds no text back, and has the attributes of its file, such as ``commit``."""

    def __init__(self, file: Any, **options: Any) -> None:
        super().__init__(file, write_through=True, **options)

    def __getattr__(self, name: str) -> Any:
        if name in ("path", "fs", "size", "mode", "commit", "discard"):
            return getattr(self.buffer, name)
        raise AttributeError(name)

    def __exit__(self, *error: Any) -> None:
        self.buffer.__exit__(*error)  # type: ignore[attr-defined]


# --- what ends a file other than ``close``: an exception, garbage collection or the exit ----------


_files: WeakValueDictionary[int, _Writer] = WeakValueDictionary()
_collected: list[Callable[[], None]] = []  # see ``_after_wrappers``
# The ``_bootstrap`` frames of a worker of multiprocessing, innermost first; by process id.
_workers: dict[int, list[FrameType]] = {}
os.register_at_fork(after_in_child=_files.clear)  # the parent finishes its own


def _failing_block() -> tuple[int, int] | None:
    """Identify the innermost ``with`` block of this thread that an exception is leaving.

    Wrappers such as fsspec's ``OpenFile`` and pandas' ``IOHandles`` only call ``close``, however
    their block ends. ``sys.exception()`` alone does not tell: it is also set in an ``except``
    clause, where a program may well close a complete file. Such a clause is below the line that
    raised, whereas a block is left on the line of its ``with`` or ``async with`` (PEP 626).

    Returns the id of the block's frame and its line, or None if there is no such block.
    """
    raised_at: dict[FrameType, int] = {}
    error, seen = sys.exception(), set()
    while error is not None and id(error) not in seen:  # an ``__exit__`` may raise another one
        seen.add(id(error))
        for frame, line in traceback.walk_tb(error.__traceback__):
            raised_at.setdefault(frame, line)
        error = error.__context__

    for frame, line in traceback.walk_stack(inspect.currentframe()) if raised_at else ():
        if line and line <= (raised_at.get(frame) or 0):
            return id(frame), line
    return None


def _close_wrappers(file: Any) -> None:
    """Close the objects that write to ``file``, outermost first, since they hold data back.

    Only those with a finalizer are closed, which Python would do later and in any order. This
    searches the whole heap.
    """
    for wrapper in [*_parquet_writers(file), *_wrappers(file, {id(file)})]:
        if hasattr(type(wrapper), "__del__"):
            wrapper.close()


def _parquet_writers(file: Any) -> list[Any]:
    """The pyarrow ``ParquetWriter`` objects that write to this file's path.

    These refer to their file from C++, where the garbage collector does not look.
    """
    kind = getattr(sys.modules.get("pyarrow.parquet"), "ParquetWriter", None)
    return [
        writer
        for writer in (gc.get_referrers(kind) if kind else [])
        if type(writer) is kind
        and isinstance(where := getattr(writer, "where", None), str)
        and file.fs._strip_protocol(where.removeprefix("fsspec+")) == file.path
    ]


def _wrappers(file: object, seen: set[int]) -> list[Any]:
    """The objects that write to ``file``, also through each other, outermost first."""
    holders = gc.get_referrers(file)
    # An object may refer to the file through its ``__dict__``.
    if attributes := [each for each in holders if type(each) is dict]:
        holders += gc.get_referrers(*attributes)
    found = []
    for holder in holders:
        kind = type(holder)
        writes = hasattr(kind, "write") and hasattr(kind, "close")
        # A raw stream buffers nothing. One that refers to a compressor is a part of it.
        if writes and not issubclass(kind, io.RawIOBase) and id(holder) not in seen:
            seen.add(id(holder))
            found += [*_wrappers(holder, seen), holder]
    return found


def _register_for_exit(file: _Writer) -> None:
    """Have the exit of this process finish ``file``, if it still exists then."""
    _files[id(file)] = file
    # A forked worker of multiprocessing ends with ``os._exit``, after its own finalizers.
    util = sys.modules.get("multiprocessing.util")
    if util and util.process.parent_process() and os.getpid() not in _workers:
        stack = traceback.walk_stack(sys._current_frames()[threading.main_thread().ident or 0])
        _workers[os.getpid()] = [each for each, _ in stack if each.f_code.co_name == "_bootstrap"]
        util.Finalize(None, _finish_all, exitpriority=-sys.maxsize)


def _after_wrappers(file: object, finish: Callable[[], None]) -> None:
    """For the finalizer of ``file``: call ``finish`` once no wrapper can write to it any more.

    The garbage collector finalizes a file in a reference cycle before its wrappers. It has cleared
    the weak references by then, which it has not when the last reference is dropped.
    """
    if id(file) in _files or sys.is_finalizing():
        finish()
        return
    _collected.append(finish)
    if _finish_collected not in gc.callbacks:
        gc.callbacks.append(_finish_collected)


def _finish_collected(*_: object) -> None:
    """The garbage collector's callback: finish the files that ``_after_wrappers`` deferred."""
    with suppress(ValueError):
        gc.callbacks.remove(_finish_collected)
    while _collected:
        _collected.pop()()


def _process_failed() -> bool:
    """Whether an exception has ended the program, or the work of this worker."""
    if frames := _workers.get(os.getpid()):
        # Depending on the version of Python, finalizers run before or after it is handled.
        error, frame = sys.exception(), frames[0]
        if error and error.__traceback__ and error.__traceback__.tb_frame is frame:
            return not isinstance(error, SystemExit) or error.code == 1
        return frame.f_locals.get("exitcode") == 1
    last = getattr(sys, "last_traceback", None)
    # A prompt or a test runner also sets it, and goes on.
    return last is not None and last.tb_frame.f_back is None and not hasattr(sys, "ps1")


def _finish_all() -> None:
    if files := list(_files.values()):
        for file in files:
            file.finish_at_exit()
        close_before_exit()


class _AfterExitHandlers:
    """Finishes the open files after all exit handlers have run.

    ``atexit`` releases its arguments after the last handler, which may still write to a file.
    """

    def __del__(self) -> None:
        _finish_all()


atexit.register(id, _AfterExitHandlers())
