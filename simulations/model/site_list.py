"""Daemons whose site list has the simulated directory. Runs the production ``SiteKeeper``.

Stands in for ``site_list/driver.py``. A ``Get`` is a job of ``directories.py``. Pins and
surveys take no time, and a daemon must not end.
"""

from __future__ import annotations

from simulations.model.cluster import Cluster
from simulations.model.directories import DirectoryJob
from simulations.model.machine_runner import MachineRunner
from simulations.model.nodes import Node
from simulations.model.source_directory import SOURCE
from swarmcache.engine.logic.node.events import SiteReported
from swarmcache.engine.logic.pin_owners import owner_of
from swarmcache.site_list.logic import events as ev
from swarmcache.site_list.logic.keeper import SILENT_S, SiteKeeper
from swarmcache.system.logic.time_passed import TimePassed

OWNER = owner_of(SOURCE.root)


class SiteLists:
    """The site lists of a cluster. ``scan_s``: how long a scan of the directory takes."""

    def __init__(self, cluster: Cluster, interval_s: float, scan_s: float) -> None:
        self.cluster = cluster
        self.interval_s = interval_s
        self.scan_s = scan_s
        self._lists: dict[Node, _SiteList] = {}
        cluster.directories.on_done = lambda job: self._lists[job.node].got(job)

    def start_at(self, at_s: float, node: Node) -> None:
        """A node that is connected to the tracker begins to keep its list."""
        self.cluster.engine.at(at_s, self._start, node)

    def _start(self, node: Node) -> None:
        self._lists[node] = _SiteList(self, node)


class _SiteList:
    """Carries out the effects of one ``SiteKeeper``."""

    def __init__(self, model: SiteLists, node: Node) -> None:
        self._model = model
        self._cluster = model.cluster
        self._engine = model.cluster.engine
        self._node = node
        self._scanned_s = 0.0
        self._is_pinned = False

        runner: MachineRunner[ev.SiteEvent, ev.SiteEffect] = MachineRunner(
            model.cluster, node, SiteKeeper(), self._carry_out, TimePassed()
        )
        self._post = runner.post
        self._post(ev.Listed((SOURCE.root,), model.interval_s))
        self._post(ev.TrackerChanged(connected=True))

    def got(self, job: DirectoryJob) -> None:
        self._scanned_s = job.scanned_s
        self._post(ev.Got(SOURCE.root, SOURCE.root))

    def _carry_out(self, effect: ev.SiteEffect) -> None:
        match effect:
            case ev.Get():
                job = DirectoryJob(self._node, self._model.scan_s, effect.max_stale_s)
                self._cluster.directories.begin_at(self._engine.now_s, job)
                self._show_life(job)
            case ev.Pin():
                self._is_pinned = True
                self._post(ev.Pinned(effect.path, self._copy()))
            case ev.Survey():
                self._post(ev.Surveyed({OWNER: self._copy()} if self._is_pinned else {}))
            case ev.Report():
                self._cluster.post(self._node, SiteReported(effect.copies))
            case _:
                raise AssertionError(f"the list does not change, and nothing hangs: {effect}")

    def _show_life(self, job: DirectoryJob) -> None:
        if job in self._cluster.directories.pending:
            self._post(ev.GetAdvanced(SOURCE.root, has_data=False))
            self._engine.at(self._engine.now_s + SILENT_S / 2, self._show_life, job)

    def _copy(self) -> ev.PinnedCopy:
        source = self._cluster.directories.source
        age_s = self._node.clock.read(self._engine.now_s) - self._scanned_s
        return ev.PinnedCopy(source.size_bytes, len(source.names), 0, age_s)
