"""Gives each mount of a request a *lane* of its own, so that a hung one makes no other path late.

A request opens its paths in one thread, in batches, and a thread that is stuck takes all of them
past the timeout. So a request with a timeout is first divided by mount. Any name can be a link to
another mount: a lane reads the links on its own mount, and passes on the paths that leave it.
Paths that are all on one mount take no extra lane.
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

LANES_MAX = 8  # of one division; each has its own connections and open files
DEPTH_MAX = 4  # the mounts whose links are read for one path


class Lane:
    """The paths of a request whose lookups have reached the same mount.

    ``device`` says how the lane is divided next:

    * ``b""``, in the first lane: by the mount table, without reading links.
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

    def divide(self, request: Request) -> list[tuple[list[int], Lane]]:
        """Return indexes and a lane for each mount to which the paths lead. Raises TimedOut."""
        parts = []
        for device, reached_by_index in self._group(self._locate(request)).items():
            lane = Lane(self._mounts, self._depth + 1)
            is_divisible = len(reached_by_index) > 1 and self._depth < DEPTH_MAX
            lane.device = device if is_divisible else None
            lane.reached = list(set(reached_by_index.values()))
            parts.append((list(reached_by_index), lane))
        return parts

    def _locate(self, request: Request) -> list[tuple[bytes, bytes]]:
        """Return the device and the path that each lookup reaches next. Raises TimedOut."""
        # Reading a link can hang, so ``stream`` does it in a thread. It yields a single result.
        (places,) = stream(
            lambda _: (self._mounts.locate(request.paths, self.device),),
            self.reached,
            request.call_timeout_s(),
            on_slow=request.connections.report_slow_file_server,
        )
        return places

    def _group(self, places: list[tuple[bytes, bytes]]) -> dict[bytes | None, dict[int, bytes]]:
        """Group the reached paths by device, each under its index in the request.

        The key None collects the paths that stay on this mount, or for which no lane is left.
        """
        groups: dict[bytes | None, dict[int, bytes]] = {}
        for index, (device, reached) in enumerate(places):
            leaves_mount = device != self.device
            has_lane = device in groups or len(groups) < LANES_MAX
            key = device if leaves_mount and has_lane else None
            groups.setdefault(key, {})[index] = reached
        return groups


def get_by_mount(request: Request, stage: Stage, lane: Lane) -> Iterator[Answer]:
    """Run a stage for the paths of each mount, side by side. The stage must obey the timeout."""
    if lane.device is None:
        return stage(request)
    try:
        parts = [(indexes, _in_lane(stage, each)) for indexes, each in lane.divide(request)]
    except TimedOut as error:
        return iter(originals(request.connections, request.paths, error))
    if len(parts) > 1:
        with IMPORTING:
            from swarmcache.engine.client.branches import Branches

        return Branches(request, parts, supervises=True).run(len(parts))
    ((_, only),) = parts
    return only(request)


def _in_lane(stage: Stage, lane: Lane) -> Stage:
    """Wrap a stage, so that its paths are first divided further from this lane."""
    return lambda request: get_by_mount(request, stage, lane)
