"""What ``getter.py`` tells the daemon, as one line of JSON each.

After an upgrade of the package, a running daemon starts the new release's getter. So its module
must keep its name, and fields and arguments may be added, but not changed.
"""

from __future__ import annotations

from msgspec import Struct

from swarmcache.engine.wire.directories import Need

FROM_SERVER_OPTION = "--from-server"  # tells the getter that the pinned copy came from one


class Update(Struct, omit_defaults=True):
    """A sign of life, or the result: either ``copy_path``, or ``problem`` with its ``reason``.

    The other fields are those of the events ``Got`` and ``Failed``.
    """

    has_data: bool = False
    copy_path: bytes = b""
    problem: str = ""
    reason: str = ""
    from_server: bool = False
    mtime_ns: int = 0
    lacks: str = ""
    need: Need | None = None
