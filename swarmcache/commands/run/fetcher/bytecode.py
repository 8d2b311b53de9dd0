"""Notices a Python environment without bytecode, as uv installs it."""

from __future__ import annotations

import glob
import os

# Where a job has run on the original, the packages that it imported are compiled, which suffices.
_COMPILED_SHARE_MIN = 0.1


def lack_of_bytecode(copy: bytes, source: bytes) -> str:
    """A warning if few packages in the copy of the environment ``source`` are compiled, or ""."""
    if os.environ.get("PYTHONPYCACHEPREFIX"):
        return ""

    packages = glob.glob(glob.escape(copy) + b"/lib/python*/site-packages/*/__init__.py")
    compiled = sum(os.path.isdir(os.path.dirname(init) + b"/__pycache__") for init in packages)
    if compiled >= _COMPILED_SHARE_MIN * len(packages):
        return ""

    return (
        f"{os.fsdecode(source)!r} has no bytecode, so jobs compile its modules again and again:"
        " run 'uv sync --compile-bytecode' or 'python -m compileall' on it once"
    )
