"""The seeded workload. In a round, sources change, and then users act on them at the same time."""

from __future__ import annotations

import itertools
import random
import signal
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from dataclasses import dataclass
from typing import TextIO

from benchmarks.cases.soak import users, workers
from benchmarks.cases.soak.datasets import MIB, Dataset, Shape
from benchmarks.cases.soak.site import NODES, Server, Site
from benchmarks.cases.soak.users import User

UIDS = range(62001, 62006)
UNDISTURBED_NODE = 0
DATASETS_PER_ACTIVITY = 3
NEW_SHARE = 0.3  # of the uses of a dataset: it is replaced by one at a new path
CHANGED_SHARE = 0.4
DISTURBED_SHARE = 0.12  # of the rounds
ONSET_MAX_S = 1.0  # after the start of the clients
OUTAGE_MAX_S = 10.0
WORKER_KILL_SHARE = 0.5  # of the other rounds, if they have workers
WORKER_PAUSE_MAX_S = 0.5
QUICK_SCALE = 0.01
FAULT = "fault"

Action = Callable[[User, Dataset], str]


@dataclass(frozen=True, slots=True)
class Activity:
    """An action, and the datasets that it is applied to."""

    action: Action
    shape: Shape


MANY_FILES = Shape(5000, 0, 0)  # enough to start workers
ACTIVITIES = (
    Activity(users.get_files, Shape(0, 1, 48 * MIB)),
    Activity(users.get_files, Shape(100, 6, 4 * MIB)),
    Activity(users.get_directory, Shape(600, 0, 0)),
    Activity(users.get_directory, Shape(100, 4, 12 * MIB)),
    Activity(users.get_directory, MANY_FILES),
    Activity(users.run_mounted, MANY_FILES),
    Activity(users.extract, Shape(150, 2, 4 * MIB)),
    Activity(users.get_prefetched, Shape(200, 2, 8 * MIB)),
    Activity(users.run_mounted, Shape(100, 2, 8 * MIB)),
    Activity(users.copy_and_get, Shape(10, 2, 8 * MIB)),
)


def outcome_of_failure(action: Action, user: User, code: int, victim: Server | User | None) -> str:
    """The outcome of a command's exit code. ``victim``: who was killed or suspended meanwhile."""
    if victim is user and code == -signal.SIGKILL:
        return users.KILLED
    if victim is user.site.daemons[user.node] and action is users.extract:
        return users.NOT_EXTRACTED  # there is no original directory to fall back to
    return FAULT


class Rounds:
    """Plays rounds on a site. ``log`` gets the disturbances, and all that was not cached.

    ``quick`` shrinks files and outages, and has one user per activity instead of two.
    """

    def __init__(self, site: Site, seed: int, log: TextIO, *, quick: bool) -> None:
        self.outcomes: Counter[str] = Counter()
        self.disturbances = 0
        self.killed_workers = 0
        self._site = site
        self._rng = random.Random(seed)
        self._worker_rng = random.Random(seed)  # its number of draws depends on timing
        self._scale = QUICK_SCALE if quick else 1.0
        self._other_users = 0 if quick else 1
        self._log = log
        self._datasets: dict[tuple[Activity, int], Dataset] = {}
        self._numbers = itertools.count()
        self._due: list[Activity] = []
        self._victim: Server | User | None = None  # of this round

    def play(self, *, may_kill_tracker: bool) -> None:
        """Play one round. All servers run again afterwards."""
        disturbed = self._rng.random() < DISTURBED_SHARE or not self.disturbances
        kills_worker = self._rng.random() < WORKER_KILL_SHARE
        self._victim = None
        jobs = []
        for activity in self._next_activities():
            dataset = self._prepare(activity)
            for node in [UNDISTURBED_NODE, *self._rng.sample(range(NODES), self._other_users)]:
                user = User(self._site, node, self._rng.choice(UIDS), disturbed)
                jobs.append((activity, user, dataset))

        with ThreadPoolExecutor(len(jobs)) as threads:
            outcomes = [threads.submit(self._act, *job) for job in jobs]
            clients = [user for _, user, _ in jobs]
            if disturbed:
                self._disturb(clients, may_kill_tracker)
            elif kills_worker:
                self._kill_worker(clients, outcomes)
        self.outcomes.update(outcome.result() for outcome in outcomes)

        for server in self._site.servers:
            server.require_running()

    def _next_activities(self) -> list[Activity]:
        """Two different ones. They rotate, so that all periods have the same load."""
        if not self._due:
            self._due = self._rng.sample(ACTIVITIES, len(ACTIVITIES))
        return [self._due.pop(), self._due.pop()]

    def _prepare(self, activity: Activity) -> Dataset:
        key = activity, self._rng.randrange(DATASETS_PER_ACTIVITY)
        draw = self._rng.random()
        if key in self._datasets and draw < NEW_SHARE:
            self._datasets.pop(key).remove()

        if key not in self._datasets:
            path = self._site.sources / f"dataset{next(self._numbers):06}"
            self._datasets[key] = Dataset(path, activity.shape.scaled(self._scale), self._rng)
        elif draw < NEW_SHARE + CHANGED_SHARE:
            self._datasets[key].change()

        if activity.action is users.extract:
            self._datasets[key].pack()
        return self._datasets[key]

    def _act(self, activity: Activity, user: User, dataset: Dataset) -> str:
        problem = ""
        try:
            outcome = activity.action(user, dataset)
        except users.CommandFailed as error:
            outcome = outcome_of_failure(activity.action, user, error.code, self._victim)
            problem = str(error)
        except (users.Fault, OSError) as error:
            outcome, problem = FAULT, str(error)
        if "Traceback" in user.messages:
            outcome = FAULT

        if outcome != users.CACHED:
            subject = f"{activity.action.__name__} of {dataset.path.name} on node {user.node}"
            self._note(f"{outcome}: {subject}: {problem} {user.messages[-2000:]!r}")
        return outcome

    def _disturb(self, clients: list[User], may_kill_tracker: bool) -> None:
        """Kill or suspend one process, and return when it runs again."""
        self.disturbances += 1
        site, rng = self._site, self._rng
        victims: list[Server | User] = [site.tracker, *site.daemons[1:], rng.choice(clients)]
        victim = rng.choice(victims)
        kill = rng.random() < 0.5 and (may_kill_tracker or victim is not site.tracker)
        outage_s = rng.uniform(0, OUTAGE_MAX_S) * self._scale
        time.sleep(rng.uniform(0, ONSET_MAX_S))

        process = victim.process
        if process is None:
            return
        self._victim = victim
        name = victim.log.stem if isinstance(victim, Server) else "a client"
        self._note(f"{'killing' if kill else 'suspending'} {name} for {outage_s:.1f} s")
        if not kill:
            process.send_signal(signal.SIGSTOP)
            time.sleep(outage_s)
            process.send_signal(signal.SIGCONT)
        elif isinstance(victim, Server):
            victim.kill()
            time.sleep(outage_s)
            victim.start()
            victim.wait_until_ready()
        else:
            process.kill()

    def _kill_worker(self, clients: list[User], outcomes: list[Future[str]]) -> None:
        """Kill one worker, if there is one before the actions end. That excuses no failure."""
        rng = self._worker_rng
        owners: list[Server | User] = [*self._site.daemons, *clients]
        while wait(outcomes, rng.uniform(0, WORKER_PAUSE_MAX_S)).not_done:
            processes = [owner.process for owner in owners]
            running = [each.pid for each in processes if each and each.returncode is None]
            if workers.kill_one(running, rng):
                self.killed_workers += 1
                self._note("killed a worker")
                return

    def _note(self, text: str) -> None:
        self._log.write(f"{time.strftime('%H:%M:%S')} {text}\n")
