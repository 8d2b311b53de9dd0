"""What ``getter.py`` tells the daemon, as one line of JSON each.

After an upgrade of the package, a running daemon starts the new release's getter. So fields and
arguments may be added, but not changed.
"""

from __future__ import annotations

from msgspec import Struct


class Update(Struct, omit_defaults=True):
    """A sign of life, or the result: either ``copy_path``, or ``problem`` with its ``reason``."""

    has_data: bool = False
    copy_path: bytes = b""
    problem: str = ""
    reason: str = ""
