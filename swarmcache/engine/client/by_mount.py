"""Divides a request by mount, so that a hung mount makes no path on another one late.

In ``get --timeout 10 /hung/a /nfs/b``, one thread would open both paths, and "b" would wait behind
"a" until the timeout. So the paths of each mount form a part with a thread of its own.

Any name can be a link to another mount. So each part reads the links on its own mount, and is
divided again if some paths lead elsewhere. Paths that are all on one mount take no extra thread.
"""

from __future__ import annotations

from swarmcache.engine.client.names import Mounts
from swarmcache.engine.client.request import Request, originals
from swarmcache.engine.client.threads import TimedOut, stream
from swarmcache.system.lazy_imports import IMPORTING

TYPE_CHECKING = False  # avoids importing typing
if TYPE_CHECKING:
    from collections.abc import Iterator

    from swarmcache.engine.client.answers import Answer
    from swarmcache.engine.client.request import Stage

PARTS_MAX = 8  # of one division; each has its own connections and open files
DEPTH_MAX = 4  # the mounts whose links are read for one path


class MountPart:
    """The paths of a request whose lookups have reached the same mount.

    ``device`` says how the part is divided next:

    * ``b""``, in the first part: by the mount table, without reading links.
    * ``b"MAJOR:MINOR"``: by reading the links on that mount.
    * None: not at all.

    ``reached``: the paths, with the links that are known so far resolved. A timeout uses them to
    name the file server.
    """

    def __init__(self, mounts: Mounts | None = None, depth: int = 0) -> None:
        self.device: bytes | None = b""
        self.reached: list[bytes] = []
        self._mounts = mounts or Mounts({})
        self._depth = depth

    def divide(self, request: Request) -> list[tuple[list[int], MountPart]]:
        """Return indexes and a part for each mount to which the paths lead. Raises TimedOut."""
        parts = []
        for device, reached_by_index in self._group(self._locate(request)).items():
            part = MountPart(self._mounts, self._depth + 1)
            is_divisible = len(reached_by_index) > 1 and self._depth < DEPTH_MAX
            part.device = device if is_divisible else None
            part.reached = list(set(reached_by_index.values()))
            parts.append((list(reached_by_index), part))
        return parts

    def _locate(self, request: Request) -> list[tuple[bytes, bytes]]:
        """Return the device and the path that each lookup reaches next. Raises TimedOut."""
        # Reading a link can hang, so ``stream`` does it in a thread. It yields a single result.
        (located,) = stream(
            lambda _: (self._mounts.locate(request.paths, self.device),),
            self.reached,
            request.call_timeout_s(),
            on_slow=request.connections.report_slow_file_server,
        )
        return located

    def _group(self, located: list[tuple[bytes, bytes]]) -> dict[bytes | None, dict[int, bytes]]:
        """Group the reached paths by device, each under its index in the request.

        The key None collects the paths that stay on this mount, or for which no part is left.
        """
        groups: dict[bytes | None, dict[int, bytes]] = {}
        for index, (device, reached) in enumerate(located):
            leaves_mount = device != self.device
            has_part = device in groups or len(groups) < PARTS_MAX
            key = device if leaves_mount and has_part else None
            groups.setdefault(key, {})[index] = reached
        return groups


def get_by_mount(request: Request, stage: Stage, part: MountPart) -> Iterator[Answer]:
    """Run a stage for the paths of each mount, side by side. The stage must obey the timeout."""
    if part.device is None:
        return stage(request)
    try:
        parts = [(indexes, _dividing(stage, each)) for indexes, each in part.divide(request)]
    except TimedOut as error:
        return iter(originals(request.connections, request.paths, error))
    if len(parts) > 1:
        with IMPORTING:
            from swarmcache.engine.client.parallel_parts import ParallelParts

        return ParallelParts(request, parts, supervises=True).run(len(parts))
    ((_, only),) = parts
    return only(request)


def _dividing(stage: Stage, part: MountPart) -> Stage:
    """Wrap a stage, so that its paths are first divided further from this part."""
    return lambda request: get_by_mount(request, stage, part)
