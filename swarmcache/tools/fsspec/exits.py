"""Detects what ends a file other than ``close``: an exception, garbage collection or the exit.

A file of ``swarmcache://`` is uploaded when it is closed, unless the program has failed and the
content may be incomplete. A *wrapper* is an object that buffers data for such a file, such as a
compressor. It must be closed first.

If a wrapper closes the file, two kinds of exception go unnoticed: a bare ``raise`` that repeats the
exception of an enclosing ``except`` clause, and one in another clean-up callback.
"""

from __future__ import annotations

import atexit
import gc
import inspect
import io
import os
import sys
import threading
import traceback
from collections.abc import Callable
from contextlib import suppress
from types import FrameType
from typing import Any, Protocol
from weakref import WeakValueDictionary

from swarmcache.system.open_files import close_before_exit


class Unfinished(Protocol):
    def finish_at_exit(self) -> None:
        """Raises nothing."""


_files: WeakValueDictionary[int, Unfinished] = WeakValueDictionary()
_collected: list[Callable[[], None]] = []  # see ``after_wrappers``
# The ``_bootstrap`` frames of a worker of multiprocessing, innermost first; by process id.
_workers: dict[int, list[FrameType]] = {}
os.register_at_fork(after_in_child=_files.clear)  # the parent finishes its own


def failing_block() -> tuple[int, int] | None:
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


def close_wrappers(file: Any) -> None:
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


def finish_at_exit(file: Unfinished) -> None:
    """Have the exit of this process finish ``file``, if it still exists then."""
    _files[id(file)] = file
    # A forked worker of multiprocessing ends with ``os._exit``, after its own finalizers.
    util = sys.modules.get("multiprocessing.util")
    if util and util.process.parent_process() and os.getpid() not in _workers:
        stack = traceback.walk_stack(sys._current_frames()[threading.main_thread().ident or 0])
        _workers[os.getpid()] = [each for each, _ in stack if each.f_code.co_name == "_bootstrap"]
        util.Finalize(None, _finish_all, exitpriority=-sys.maxsize)


def after_wrappers(file: object, finish: Callable[[], None]) -> None:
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
    """The garbage collector's callback: finish the files that ``after_wrappers`` deferred."""
    with suppress(ValueError):
        gc.callbacks.remove(_finish_collected)
    while _collected:
        _collected.pop()()


def process_failed() -> bool:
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
