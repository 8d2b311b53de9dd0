"""The C library, for the system calls that Python lacks.

All importers share the ``argtypes`` and ``restype`` of its functions. The modules on the path of a
cache hit load the library themselves, which saves them an import.
"""

from __future__ import annotations

import ctypes
import os

libc = ctypes.CDLL(None, use_errno=True)


def last_error() -> OSError:
    """The exception for the call that has just failed in this thread."""
    code = ctypes.get_errno()
    return OSError(code, os.strerror(code))
