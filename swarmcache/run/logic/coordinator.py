"""The state machine of ``run``: waits for the nodes, reports their problems, and stops them.

``run/coordinator/swarm.py`` is its driver.

Invariant: all agents are told of the same tracker, and no agent is ended that may still be waiting
for the job's processes.

A *launcher* is a process that starts agents, such as srun or ssh. In the *trial*, the nodes probe
the addresses that the tracker's node offers. To *tell* is to print a line for the user.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from enum import IntEnum
from typing import TYPE_CHECKING

from msgspec import Struct, field

from swarmcache.engine.logic.waits import FILE_SERVER_WAIT_S
from swarmcache.errors import LocalError
from swarmcache.run.logic import events, handover
from swarmcache.run.logic import protocol as messages
from swarmcache.run.logic.events import Effect, EndLauncher, Send, Tell
from swarmcache.run.logic.lifetime import HEARTBEAT_S
from swarmcache.run.logic.observers import NodeId, Observers
from swarmcache.run.logic.origins import totals_of_job
from swarmcache.run.logic.phases import PhaseTimes
from swarmcache.run.logic.problems import READ_ONLY, Problems, choices, isolated, summary
from swarmcache.run.logic.release_rounds import ReleaseRounds
from swarmcache.system.logic.time_passed import TimePassed

if TYPE_CHECKING:  # most jobs have one node, and need no trial
    from swarmcache.engine.logic.networks import Trial

PROTECT_MAX_S = 45.0  # for a namespace and its mounts, each of which has a timeout
STOP_MAX_S = 120.0  # since the stop, or since any node's clean-up has last advanced
_LAUNCHER_END_MAX_S = 5.0
# A problem is printed this much later, together with the other nodes that have it by then.
_GATHER_S = 2.0
_NO_DAEMON = "no daemon, so jobs there get the original paths"
_STUCK = "not waiting for its copies, which make no progress: the file server may hang there"
_NO_AGENT = "it needs the same version of swarmcache as this host, at the same path"
_SAVING = "saving the files that the job wrote into its inputs"
_VANISHED = "the daemon was killed before the end of the job, and its cache may still be there"
# Counted in heartbeats rather than by the clock, because the whole job may have been suspended.
_SILENT_BEATS = 20
_SILENT = (
    f"no sign of life for {_SILENT_BEATS * HEARTBEAT_S:g} s: if the daemon was killed, jobs there"
    " get the original paths"
)
_LATE = "--mount: it does not respond, and may still show a file that the job has overwritten"
_ISOLATED = (
    "got nothing from peers, and read from the file server what other nodes also read:"
    " check that the nodes reach each other (--interface) and mount the same file system"
)


class JobPhase(IntEnum):
    STARTING = 0  # until each node is ready, has failed or is silent, or an input is unusable
    RUNNING = 1  # a node that was merely slow still joins
    CLEANING = 2  # the agents save files and remove their directories
    ENDING = 3  # the launchers exit
    DONE = 4


class _Node(Struct):
    """What the coordinator knows of one node.

    ``heard_s``, ``advanced_s``: when it last sent a line other than ``Alive``, and last made
    progress. ``launched``: its agent has answered. ``chosen``: its cache directory and network.

    ``output``: the last line that was not a message. ``failure``: why it has no daemon.

    ``silent_beats``: the coordinator's heartbeats since its last line.
    ``reply``: the parts of its answer to ``Activate`` so far.
    ``reached``: its results in the trial of networks.
    """

    name: str
    heard_s: float
    advanced_s: float
    silent_beats: int = 0
    launched: bool = False
    fetches: bool = False
    has_mounts: bool = False
    ready: bool = False
    exited: bool = False
    output: str = ""
    failure: str = ""
    reply: list[bytes] = field(default_factory=list)
    reached: dict[str, bool] = field(default_factory=dict)
    chosen: messages.Chosen | None = None
    totals: messages.Totals | None = None
    origins: messages.Origins = field(default_factory=messages.Origins)
    saving: messages.Leaving = field(default_factory=messages.Leaving)
    inputs: handover.NodeInputs = field(default_factory=handover.NodeInputs)

    @property
    def is_running(self) -> bool:
        return self.launched and not self.exited


class _Launcher(Struct):
    """A launcher and its nodes.

    ``hint``: what to add to its own output if it starts no agent.
    ``replaced``: why it has started no agent, if its fallback takes its place.
    """

    nodes: list[_Node]
    has_fallback: bool
    hint: str
    ended: bool = False
    replaced: str = ""


class Coordinator:
    """Takes a job's swarm through the phases, from the launch to the summary.

    All launchers must be ``Launched`` before time passes. ``advice`` ends the summary.

    ``terminated``: an agent has received SIGTERM. ``lost_files``: one could not save what the job
    had written. With ``times``, the user is told how long the phases took.
    """

    def __init__(
        self,
        plan: messages.Plan,
        silence_max_s: float,
        advice: str = "",
        times: PhaseTimes | None = None,
    ) -> None:
        self.phase = JobPhase.STARTING
        self.terminated = self.lost_files = self.undelivered = False
        self._plan, self._silence_max_s, self._advice = plan, silence_max_s, advice
        self._launchers: dict[int, _Launcher] = {}
        self._orders: list[messages.Order] = []  # those to all nodes so far, except heartbeats
        self._problems = Problems()
        self._times = times
        self.observers = Observers()
        self._releases = ReleaseRounds()
        self._has_tracker = self._fetching = self._at_once = self._told_choices = False
        self._trial: Trial | None = None
        self._ending: list[int] = []  # the launchers that must exit
        self._heartbeat_s = self._phase_ends_s = self._clean_up_ends_s = 0.0
        self._protected: list[int] = []  # the indexes of ``Protect``
        self._protection_ends_s = 0.0
        self._tell_s = self._first_ready_s = math.inf

    def handle(self, event: events.Event, now_s: float) -> list[Effect]:
        # The next ``TimePassed`` looks at all nodes, once for the many lines of a wide job.
        if self.phase is not JobPhase.ENDING:
            self._phase_ends_s = now_s
        match event:
            case TimePassed():
                effects = [*self._beat(now_s), *self._end_trial(now_s), *self._release(now_s)]
                return [*effects, *self._advance(now_s), *self._tell_gathered(now_s)]
            case events.Launched():
                return self._on_launched(event, now_s)
            case events.Heard():
                launcher = self._launchers[event.launcher]
                node = launcher.nodes[event.index]
                self._note_times(node, event.line, now_s)
                self.observers.hear((event.launcher, event.index), event.line, now_s)
                self._releases.hear((event.launcher, event.index), event.line)
                return self._on_line(launcher, node, event.line, now_s)
            case events.LauncherEnded():
                return self._on_ended(event, now_s)
            case events.ActivationWanted():
                return [Send(0, messages.Activate(self._nodes[0].name, event.request))]
            case events.ProtectionWanted():
                self._protected, self._protection_ends_s = event.indexes, now_s + PROTECT_MAX_S
                directory = handover.common_directories(self.inputs)[0]
                return self._to_all(messages.Protect(event.indexes, directory))
            case events.CommandDue():
                return self._ask_observers(event, now_s)
            case events.StopWanted():
                self.phase, self._at_once, self._tell_s = JobPhase.CLEANING, event.at_once, math.inf
                self._clean_up_ends_s, self._trial = now_s + STOP_MAX_S, None
                orders = self._to_all(messages.Stop(self._comparer())) if event.at_once else []
                return [*orders, *self._to_all(None), *([] if event.wait else self._end(now_s))]

    def wake_at_s(self) -> float | None:
        if self.phase is JobPhase.DONE:
            return None
        trial_ends_s = self._trial.ends_s if self._trial else math.inf
        return min(self._heartbeat_s, self._phase_ends_s, self._tell_s, trial_ends_s)

    def check(self) -> None:
        for launcher in self._launchers.values():
            assert not launcher.ended or all(node.exited for node in launcher.nodes)
        assert self.phase is not JobPhase.DONE or not self._problems.pending

    # --- queries ----------------------------------------------------------------------------------

    @property
    def _nodes(self) -> list[_Node]:
        return [node for launcher in self._launchers.values() for node in launcher.nodes]

    @property
    def inputs(self) -> handover.Nodes:
        return [(node.name, node.inputs) for node in self._nodes]

    @property
    def has_agents(self) -> bool:
        return not all(node.exited for node in self._nodes)

    @property
    def has_daemons(self) -> bool:
        return any(node.ready and not node.failure for node in self._nodes)

    @property
    def has_mounts(self) -> bool:
        return any(node.has_mounts for node in self._nodes)

    def _names_where(self, condition: Callable[[_Node], bool]) -> dict[NodeId, str]:
        """The names of the running nodes that meet a condition."""
        return {
            (number, index): node.name
            for number, launcher in self._launchers.items()
            for index, node in enumerate(launcher.nodes)
            if node.is_running and condition(node)
        }

    def _comparer(self) -> str:
        """The node that compares the mounted files with their originals, on behalf of all."""
        return next((node.name for node in self._nodes if node.has_mounts and node.is_running), "")

    def activation(self) -> bytes | None:
        """The reply to ``ActivationWanted``; None until it is whole. Raises LocalError."""
        node = self._nodes[0]
        if b"" in node.reply[-1:]:
            return b"".join(node.reply)
        if node.exited or self.terminated or node.silent_beats >= _SILENT_BEATS:
            raise LocalError(f"--env: {node.name} was lost while it activated the environment")
        return None

    def awaits_protection(self, now_s: float) -> bool:
        """Whether a node may still reply to ``ProtectionWanted``."""
        pending = (n for n in self._nodes if n.is_running and n.inputs.protection is None)
        is_awaited = any(handover.lacking(node.inputs, self._protected) for node in pending)
        return is_awaited and now_s < self._protection_ends_s

    def progress(self) -> handover.Progress | None:
        if self.phase is JobPhase.STARTING:
            return handover.progress(self.inputs) if self._fetching else None
        saved_bytes = sum(node.saving.saved_bytes for node in self._nodes)
        total_bytes = sum(node.saving.total_bytes for node in self._nodes)
        return (_SAVING, saved_bytes, total_bytes, "", 0, 0) if saved_bytes < total_bytes else None

    # --- phases -----------------------------------------------------------------------------------

    def _advance(self, now_s: float) -> list[Effect]:
        """Enter the next phase if the current one is over, and otherwise update its deadline."""
        match self.phase:
            case JobPhase.STARTING:
                hopeless = handover.is_hopeless(self._plan.options.inputs, self.inputs)
                self._phase_ends_s = max(map(self._awaited_until_s, self._nodes), default=0.0)
                if hopeless or now_s >= self._phase_ends_s:
                    return [*self._tell_choices(), *self._start_job(now_s, hopeless=hopeless)]
                if all(node.chosen or node.failure for node in self._nodes):
                    return self._tell_choices()
            case JobPhase.CLEANING:
                self._phase_ends_s = self._clean_up_ends_s
                if now_s >= self._phase_ends_s or not any(n.is_running for n in self._nodes):
                    return self._end(now_s)
            case JobPhase.ENDING:
                left = [each for each in self._ending if not self._launchers[each].ended]
                if now_s >= self._phase_ends_s or not left:
                    return [*(EndLauncher(each, force=True) for each in left), *self._finish()]
            case _:
                self._phase_ends_s = math.inf
        return []

    def _awaited_until_s(self, node: _Node) -> float:
        """The time until which the start of the job waits for this node.

        Lack of progress counts once another node has finished: the file server works then.
        """
        options = self._plan.options
        # A node without a daemon still checks the paths that the job gets.
        if node.ready or node.exited or (node.failure and not options.hands_over):
            return 0.0
        stuck_s = max(node.advanced_s, self._first_ready_s) + self._silence_max_s
        if any(each.needs_copy for each in options.inputs):  # giving up would end the job
            stuck_s = math.inf
        hung_s = node.advanced_s + max(FILE_SERVER_WAIT_S, self._silence_max_s)
        return min(node.heard_s + self._silence_max_s, stuck_s, hung_s)

    def _start_job(self, now_s: float, *, hopeless: bool) -> list[Effect]:
        """Stop waiting, and report the nodes that are not ready.

        ``hopeless``: the job cannot start.
        """
        for node in self._nodes:
            responds = now_s < node.heard_s + self._silence_max_s
            if responds and not (node.ready or node.failure or node.exited):
                if not hopeless:
                    self._problems.add(node.name, _STUCK)
            elif node.failure or not node.ready:
                silence = f"no response in {self._silence_max_s:g} s (--start-timeout)"
                self._problems.add(node.name, f"{_NO_DAEMON}: {node.failure or silence}")

        if self._times and not all(node.ready for node in self._nodes):
            self._times.note_stall(now_s)

        self.phase, self._phase_ends_s = JobPhase.RUNNING, math.inf
        is_early = not hopeless and not all(node.ready or node.exited for node in self._nodes)
        orders = self._to_all(messages.Started()) if is_early else []
        return [*orders, *self._tell(), *self._tell_times()]

    def _ask_observers(self, event: events.CommandDue, now_s: float) -> list[Effect]:
        if not self._plan.stays:
            return []
        ready = self._names_where(lambda node: node.ready)
        request = self.observers.ask(event, ready, len(self._nodes), now_s)
        return self._to_all(messages.Started(request))

    def _end(self, now_s: float) -> list[Effect]:
        """End the launchers that hang. An agent that still waits for the job cleans up alone."""
        self.phase, self._phase_ends_s = JobPhase.ENDING, now_s + _LAUNCHER_END_MAX_S
        effects: list[Effect] = []
        for number, launcher in self._launchers.items():
            if self._at_once or not any(node.is_running for node in launcher.nodes):
                self._ending.append(number)
                if not all(node.exited for node in launcher.nodes):
                    effects.append(EndLauncher(number, force=False))
        return effects + self._advance(now_s)

    def _finish(self) -> list[Effect]:
        """Enter the last phase, and tell the remaining problems and the summary."""
        self.phase, nodes = JobPhase.DONE, self._nodes
        for node in nodes if self._plan.daemons else ():
            if node.ready and node.exited and not (node.totals or node.failure):
                self._problems.add(node.name, _VANISHED)
        for name in isolated({node.name: node.totals for node in nodes if node.totals}):
            self._problems.add(name, _ISOLATED)
        effects = [*self._tell(), *self._tell_times()]
        if not (total := summary([node.totals for node in nodes if node.totals], len(nodes))):
            return effects
        return [*effects, Tell(f"{total}; {self._advice}" if self._advice else total)]

    def _beat(self, now_s: float) -> list[Effect]:
        """Send a heartbeat if one is due, and note the nodes that have fallen silent."""
        if now_s < self._heartbeat_s:
            return []
        self._heartbeat_s = now_s + HEARTBEAT_S
        if not self._plan.stays or self.phase > JobPhase.RUNNING:
            return []
        # srun continues when all processes of one node are killed, so no output ends.
        for node in self._nodes if self.phase is JobPhase.RUNNING else ():
            if node.ready and not (node.exited or node.failure or node.totals):
                node.silent_beats += 1
                if node.silent_beats == _SILENT_BEATS:
                    self._problems.add(node.name, _SILENT)
        return self._to_all(messages.Heartbeat())

    def _release(self, now_s: float) -> list[Effect]:
        """Advance the rounds of releases. The heartbeats are frequent enough for their timeout."""
        if self._releases.is_idle:
            return []
        awaited = self._names_where(lambda it: it.has_mounts and it.silent_beats < _SILENT_BEATS)
        orders = self._releases.advance(awaited.keys(), now_s)
        for late in self._releases.late & awaited.keys():
            self._problems.add(awaited[late], _LATE)
        return [effect for order in orders for effect in self._to_all(order)]

    def _tell_gathered(self, now_s: float) -> list[Effect]:
        """Tell the pending problems once they have waited for ``_GATHER_S``."""
        if self._problems.pending and self.phase <= JobPhase.RUNNING:
            self._tell_s = min(self._tell_s, now_s + _GATHER_S)
        return self._tell() if now_s >= self._tell_s else []

    def _tell(self) -> list[Effect]:
        self._tell_s = math.inf
        return [Tell(line) for line in self._problems.take()]

    def _tell_times(self) -> list[Effect]:
        return [Tell(line) for line in self._times.take()] if self._times else []

    def _to_all(self, message: messages.Order | None) -> list[Effect]:
        """Send a message through all running launchers. None closes their stdin."""
        if message is not None and not isinstance(message, messages.Heartbeat):
            self._orders.append(message)
        return [Send(number, message) for number, it in self._launchers.items() if not it.ended]

    # --- the disk and the network -----------------------------------------------------------------

    def _on_first_offer(self, node: _Node, hello: messages.Hello, now_s: float) -> list[Effect]:
        """Make this node the tracker. If it offers several addresses, start a trial of them."""
        self._has_tracker = True
        if len(hello.offers) < 2:
            return self._to_all(messages.Join(hello.tracker))
        from swarmcache.engine.logic.networks import Trial

        # The nodes that wait for its end must not count as silent.
        self._trial = Trial(hello.offers, hello.tracker, now_s + self._silence_max_s / 2)
        node.reached = dict.fromkeys(hello.offers, True)
        return self._to_all(messages.Join(hello.tracker, hello.offers))

    def _end_trial(self, now_s: float) -> list[Effect]:
        """Send all nodes the winning address, once the trial is decided."""
        if self._trial is None:
            return []
        # A node that fetches already uses a permanent daemon.
        results = [n.reached for n in self._nodes if not (n.failure or n.ready or n.fetches)]
        if (winner := self._trial.winner(results, now_s)) is None:
            return []
        self._trial = None
        return self._to_all(messages.Join(winner))

    def _tell_choices(self) -> list[Effect]:
        if self._told_choices or not (chosen := [n.chosen for n in self._nodes if n.chosen]):
            return []
        self._told_choices = True

        line = choices(chosen, shared=self._plan.meeting_root is not None)
        if self._plan.options.mounts and self._plan.daemons:  # otherwise the closing report says it
            line += f"; {READ_ONLY}"
        return [Tell(line)]

    # --- launchers and nodes ----------------------------------------------------------------------

    def _on_launched(self, event: events.Launched, now_s: float) -> list[Effect]:
        """Register a launcher and send it the plan.

        A known number means that it is a fallback, which also needs the orders that it has missed.
        """
        hint = event.hint
        if former := self._launchers.get(event.launcher):
            hint = f"before that: {former.replaced}"
            if event.drawback:
                self._problems.add(event.nodes[0], f"{event.drawback}: {former.replaced}")

        nodes = [_Node(name, now_s, now_s) for name in event.nodes]
        self._launchers[event.launcher] = _Launcher(nodes, event.has_fallback, hint)
        missed = [Send(event.launcher, order) for order in self._orders]
        return [Send(event.launcher, self._plan), *missed]

    def _on_ended(self, event: events.LauncherEnded, now_s: float) -> list[Effect]:
        launcher = self._launchers[event.launcher]
        first = launcher.nodes[0]
        if launcher.has_fallback and not first.launched and self.phase <= JobPhase.RUNNING:
            launcher.replaced = first.output or event.output or "the launcher gave no reason"
            return [events.LaunchFallback(event.launcher)]
        launcher.ended = True
        for node in launcher.nodes:
            reasons = [node.output or event.output, "" if node.launched else launcher.hint]
            self._exited(node, "; ".join(filter(None, reasons)))
        return self._advance(now_s) if self.phase is JobPhase.ENDING else []

    def _note_times(self, node: _Node, message: messages.Report | str, now_s: float) -> None:
        if self._times is None:
            return
        if isinstance(message, messages.Serving):
            self._times.note_start(node.name, now_s)
        elif isinstance(message, messages.Timed):
            self._times.note(node.name, message)
        elif isinstance(message, messages.Ready):
            self._times.note_ready(node.name, now_s)

    def _on_line(
        self, launcher: _Launcher, node: _Node, message: messages.Report | str, now_s: float
    ) -> list[Effect]:
        node.silent_beats = 0
        if not isinstance(message, messages.Alive):  # its daemon may hang at the start nevertheless
            node.heard_s = now_s
        match message:
            case str():
                node.output = message or node.output
            case messages.Hello():
                node.name, node.launched, node.output = message.host, True, ""
                node.advanced_s = now_s
                if message.tracker and not self._has_tracker and self.phase <= JobPhase.RUNNING:
                    return self._on_first_offer(node, message, now_s)
            case messages.Probed():
                node.reached[message.offer] = message.reached
            case messages.Chosen():
                node.chosen = message
            case messages.Serving(advanced=True):
                node.advanced_s = now_s
            case messages.Linked() | messages.Storing() | messages.Placed() | messages.Protected():
                _note_places(node.inputs, message)
            case messages.Fetching():
                node.inputs.done_bytes = message.done_bytes
                node.inputs.total_bytes = message.total_bytes
                node.inputs.done_files = message.done_files
                node.inputs.total_files = message.total_files
                node.inputs.waiting_for = message.waiting_for
                node.advanced_s = now_s if message.advanced else node.advanced_s
                node.fetches = self._fetching = True
            case messages.MemberMounts():
                node.inputs.has_member_mounts = True
            case messages.Mounted():
                node.has_mounts = True
            case messages.Unfit():
                node.inputs.unfit = message.text
            case messages.Unusable():
                node.inputs.unusable[message.index] = message.text
            case messages.Serving(advanced=False):
                node.inputs.waiting_for, self._fetching = "the file server", True
            case messages.Ready():
                node.ready = node.inputs.fetched = True
                if not node.failure:
                    self._first_ready_s = min(self._first_ready_s, now_s)
            case messages.Reply():
                node.reply.append(message.part)
            case messages.OtherVersion():
                node.launched, node.output = True, message.refusal
            case messages.Terminated():
                self.terminated = True
            case messages.Leaving():
                self._clean_up_ends_s, node.saving = now_s + STOP_MAX_S, message
            case messages.Unsaved():
                self.lost_files = True
                self._problems.add(node.name, message.text, locates_files=True)
            case messages.Undelivered():
                self.undelivered = True
            case messages.Problem(fatal=True):
                self._failed(node, message.text)
            case messages.Problem(text, _, kind, locates_files):
                self._problems.add(node.name, text, kind, locates_files=locates_files)
            case messages.Origins():
                node.origins = message
            case messages.Totals():
                node.totals = totals_of_job(message, node.origins)
            case messages.Exited() if node.launched or not launcher.has_fallback:
                why = node.output if node.launched else f"{_NO_AGENT} ({node.output})"
                self._exited(node, why)
        return []

    def _exited(self, node: _Node, reason: str) -> None:
        """Note that an agent has exited, which is a failure unless its work was over."""
        node.exited = True
        expected = (
            self.phase > JobPhase.RUNNING
            or node.totals
            or node.inputs.unfit
            or (node.ready and not self._plan.stays)
        )
        if not expected:
            self._failed(node, reason or "the agent exited without a message")

    def _failed(self, node: _Node, reason: str) -> None:
        if self.phase > JobPhase.STARTING and not node.failure:
            self._problems.add(node.name, f"{_NO_DAEMON}: {reason}")
        node.failure = node.failure or reason


def _note_places(inputs: handover.NodeInputs, message: messages.Report) -> None:
    """Record where a node's links are, and what they lead to."""
    match message:
        case messages.Linked():
            inputs.directories = message.directories
        case messages.Storing():
            inputs.caches.append(message.directory)
        case messages.Placed():
            inputs.placed.add(message.index)
        case messages.Protected():
            inputs.protection = message
