"""Tells how a block or the process ends, and finishes the files that are still open at exit."""

from __future__ import annotations

import atexit
import gc
import io
import os
import sys
from opcode import opmap
from types import FrameType
from typing import Any, Protocol
from weakref import WeakValueDictionary

from swarmcache.client.open_files import close_before_exit

_CALL_EXIT_WITH_EXCEPTION = opmap["WITH_EXCEPT_START"]


class Unfinished(Protocol):
    def finish_at_exit(self, error: BaseException | None) -> None:
        """``error``: the exception that ends the process. Raises nothing."""


_files: WeakValueDictionary[int, Unfinished] = WeakValueDictionary()
_hooked: set[int] = set()  # the workers of multiprocessing that will call ``_finish_all``
os.register_at_fork(after_in_child=_files.clear)  # the parent finishes its own


def failing_block() -> tuple[int, int] | None:
    """Identify the innermost ``with`` block of this thread that an exception is leaving.

    Wrappers such as fsspec's ``OpenFile`` and pandas' ``IOHandles`` only call ``close``, however
    their block ends. ``sys.exception()`` alone does not tell: it is also set in an ``except``
    clause, where a program may well close a complete file.
    """
    frame: FrameType | None = sys._getframe() if sys.exception() else None
    while frame is not None:
        if frame.f_code.co_code[frame.f_lasti] == _CALL_EXIT_WITH_EXCEPTION:
            return id(frame), frame.f_lasti
        frame = frame.f_back
    return None


def close_wrappers(file: object) -> None:
    """Close the objects that write to ``file``, outermost first, since they hold data back.

    Only those with a finalizer are closed, which Python would do later and in any order. This
    searches the whole heap.
    """
    for wrapper in _wrappers(file, {id(file)}):
        if hasattr(type(wrapper), "__del__"):
            wrapper.close()


def _wrappers(file: object, seen: set[int]) -> list[Any]:
    holders = gc.get_referrers(file)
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
    if util and util.process.parent_process() and os.getpid() not in _hooked:
        _hooked.add(os.getpid())
        util.Finalize(None, _finish_all, exitpriority=-sys.maxsize)


def _fatal_error() -> BaseException | None:
    error = sys.exception()  # of a worker
    traceback = getattr(sys, "last_traceback", None)
    # A prompt or a test runner also sets ``last_value``, and goes on.
    if traceback and traceback.tb_frame.f_back is None and not hasattr(sys, "ps1"):
        error = sys.last_value
    return None if isinstance(error, SystemExit) else error


def _finish_all() -> None:
    if files := list(_files.values()):
        error = _fatal_error()
        for file in files:
            file.finish_at_exit(error)
        close_before_exit()


class _AfterExitHandlers:
    """``atexit`` releases its arguments after the last handler, which may still write to a file."""

    def __del__(self) -> None:
        _finish_all()


atexit.register(id, _AfterExitHandlers())
