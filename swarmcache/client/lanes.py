"""Gives each mount of a request a *lane* of its own, so that a hung one makes no other path late.

A request opens its paths in one thread, in batches, and a thread that is stuck takes all of them
past the timeout. So a request with a timeout is first divided by mount. Any name can be a link to
another mount: a lane reads the links on its own mount, and passes on the paths that leave it.
Paths that are all on one mount take no extra lane.

Imported on every cache hit: see ``local_socket.py``.
"""

from __future__ import annotations

import time

from swarmcache.base.lazy_imports import IMPORTING
from swarmcache.client.calls.names import Mounts, is_hub_name
from swarmcache.client.calls.threads import Branches, TimedOut, stream
from swarmcache.client.files.exchanges import Answer
from swarmcache.client.timeouts import originals

TYPE_CHECKING = False  # avoids importing typing
if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Iterable, Sequence

    from swarmcache.client.calls.threads import Report
    from swarmcache.client.connection.local_socket import Connections
    from swarmcache.client.files.exchanges import Progress

    # Takes paths, the time left (negative if it is over) and a callback. It must end in time.
    Get = Callable[[list[bytes], float | None, Report | None], Iterable[Answer]]

LANES_MAX = 8  # of one division; each has its own connections and open files
DEPTH_MAX = 4  # the mounts whose links are read for one path


class Lane:
    """Some paths of a request, with their indexes in it.

    ``_device``: the mount whose links are read next; None if the lane is ``final``. ``reached``:
    where the lookups of its paths go on.
    """

    def __init__(self, paths: Sequence[bytes], indexes: Iterable[int], mounts: Mounts) -> None:
        self.indexes = list(indexes)
        self.paths = [paths[index] for index in self.indexes]
        self._all_paths = paths
        self._mounts = mounts
        self._device: bytes | None = b""
        self.reached: list[bytes] = []
        self._depth = 0

    @classmethod
    def whole(cls, paths: Sequence[bytes]) -> Lane:
        return cls(paths, range(len(paths)), Mounts({}))

    @property
    def final(self) -> bool:
        return self._device is None

    def divide(self, connections: Connections, timeout_s: float) -> list[Lane]:
        """Return a lane for each mount to which the paths lead from here. Raises TimedOut."""
        (places,) = stream(
            lambda _: (self._mounts.locate(self.paths, self._device),),
            self.reached,
            timeout_s,
            on_slow=connections.report_slow_file_server,
        )
        groups: dict[bytes | None, dict[int, bytes]] = {}
        for index, (device, reached) in zip(self.indexes, places, strict=True):
            has_lane = device != self._device and (device in groups or len(groups) < LANES_MAX)
            groups.setdefault(device if has_lane else None, {})[index] = reached
        lanes = []
        for key, group in groups.items():
            lanes.append(lane := Lane(self._all_paths, group, self._mounts))
            lane._device = key if len(group) > 1 and self._depth < DEPTH_MAX else None
            lane._depth = self._depth + 1
            lane.reached = list(set(group.values()))
        return lanes

    def renumbering(self, report: Report) -> Report:
        """Wrap a callback, so that it gets progress under the indexes of the whole request."""
        with IMPORTING:
            from copy import copy

        def renumber(progress: Progress) -> None:
            progress = copy(progress)
            # The members of a bundle are numbered beyond the paths. They stay distinct.
            lap, place = divmod(progress.index, len(self.indexes))
            progress.index = lap * len(self._all_paths) + self.indexes[place]
            report(progress)

        return renumber


def answers_by_mount(
    connections: Connections,
    get: Get,
    paths: list[bytes],
    timeout_s: float | None,
    on_progress: Report | None,
) -> Generator[Answer, None, None]:
    """Call ``get`` for the paths of each mount, side by side, and yield the answers in order.

    ``get`` receives the path of its snapshot in place of an ``hf://`` name.
    """
    if any(map(is_hub_name, paths)):
        with IMPORTING:
            from functools import partial

            from swarmcache.client.hub.get import get_with_hub_names

        by_mount = partial(answers_by_mount, connections, get)
        yield from get_with_hub_names(by_mount, paths, timeout_s, on_progress)
        return
    if timeout_s is None or len(paths) < 2:
        yield from get(paths, timeout_s, on_progress)
        return
    end_s, lanes = time.monotonic() + timeout_s, [Lane.whole(paths)]
    try:
        while len(lanes) == 1 and not lanes[0].final:
            lanes = lanes[0].divide(connections, end_s - time.monotonic())
    except TimedOut as error:
        yield from originals(connections, paths, error)
        return
    if len(lanes) == 1:
        yield from get(paths, end_s - time.monotonic(), on_progress)
    else:
        yield from _side_by_side(connections, get, lanes, end_s, on_progress)


def _side_by_side(
    connections: Connections, get: Get, lanes: list[Lane], end_s: float, on_progress: Report | None
) -> Generator[Answer, None, None]:
    branches = Branches()

    def run(lane: Lane) -> None:
        if lane.final:
            report = on_progress and lane.renumbering(branches.post)
            answers = get(lane.paths, end_s - time.monotonic(), report)
        else:
            try:
                for part in lane.divide(connections, end_s - time.monotonic()):
                    branches.start(run, part)
                return
            except TimedOut as error:
                answers = originals(connections, lane.paths, error)
        for numbered in zip(lane.indexes, answers, strict=True):
            branches.post(numbered)

    ready: dict[int, Answer] = {}
    next_index = 0
    try:
        for lane in lanes:
            branches.start(run, lane)
        for event in branches.events():
            if isinstance(event, tuple):
                ready[event[0]] = event[1]
            elif on_progress is not None:
                on_progress(event)
            while next_index in ready:
                yield ready.pop(next_index)
                next_index += 1
    finally:
        branches.close()
