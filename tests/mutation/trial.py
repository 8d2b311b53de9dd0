"""Runs tests on a changed module, in a fork of the process that has collected them.

A fork saves the imports and the collection, which take far longer than most unit tests.
"""

import enum
import importlib.util
import inspect
import multiprocessing
import os
import signal
from contextlib import contextmanager, suppress
from functools import reduce
from pathlib import Path
from types import CodeType


class Outcome(enum.Enum):
    PASSED = enum.auto()
    FAILED = enum.auto()
    TIMED_OUT = enum.auto()


@contextmanager
def trial(guards, source, tests):
    """Give the module of the guards this source. Yields a function that runs the next test."""
    original = guards.path.read_text()
    module = importlib.import_module("swarmcache." + guards.module[: -len(".py")].replace("/", "."))
    code = compile(source, guards.path, "exec")
    _write(guards.path, source)  # for the processes that tests start

    ours, theirs = multiprocessing.Pipe()
    child = os.fork()
    if child == 0:
        try:
            os.setpgrp()
            for function in guards.functions:
                _replace_code(module, function, code)
            _serve(tests, theirs)
        finally:
            os._exit(1)
    theirs.close()

    def run_next(timeout_s):
        try:
            ours.send(None)
            return ours.recv() if ours.poll(timeout_s) else Outcome.TIMED_OUT
        except (EOFError, ConnectionError):
            return Outcome.FAILED

    try:
        yield run_next
    finally:
        os.kill(child, signal.SIGKILL)
        with suppress(ProcessLookupError):  # it has not made its group yet
            os.killpg(child, signal.SIGKILL)
        os.waitpid(child, 0)
        ours.close()
        _write(guards.path, original)


def _write(path, source):
    """Replace a module. Its bytecode could pass for current, with the same size and second."""
    path.write_text(source)
    Path(importlib.util.cache_from_source(path)).unlink(missing_ok=True)


def _replace_code(module, name, code):
    """Give a function its code from a compiled module, in place, since others have imported it."""
    for part in name.split("."):
        code = {it.co_name: it for it in code.co_consts if isinstance(it, CodeType)}[part]

    function = reduce(inspect.getattr_static, name.split("."), module)
    if isinstance(function, property):
        function = function.fget
    inspect.unwrap(function).__code__ = code


def _serve(tests, parent):
    """Run one test for each message, and reply with its outcome."""
    for test, following in zip(tests, [*tests[1:], None], strict=True):
        parent.recv()
        test.ihook.pytest_runtest_protocol(item=test, nextitem=following)
        parent.send(Outcome.FAILED if test.session.testsfailed else Outcome.PASSED)
