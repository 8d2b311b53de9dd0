"""The general test of right bytes: overlapping calls on a source that changes.

Users call ``get`` and ``run --data`` for a directory, its parts and its files. Meanwhile the source
is edited, the ctimes of copies change, jobs and daemons are killed, and disks fill up. All copies
are read again before and after each round of the daemons' background work.

1. Each file that a call gives has a content that the source had during the call. A file is missing
   only if it was missing there. A call may give the original instead.
2. No file of a user's copy goes back: neither behind a call that has covered it, nor behind what
   was read there before. It may disappear.
3. What ``rm`` has removed stays away until its user's next call.
4. The tree of a ``run --data`` job never changes, and ``run`` saves nothing from it.
5. In the end, with room and a quiet source, each user's copy on each node equals the source, also
   after the background work, and ``verify`` finds no fault.

A seed fixes the actions, but not how the processes interleave.
"""

import os
import time
from contextlib import ExitStack, contextmanager, suppress
from random import Random

from tests.support.local_daemons import COMMAND, LocalDaemons
from tests.support.loop_disks import loop_disk
from tests.support.right_bytes.jobs import Job
from tests.support.right_bytes.model import Copies, check_answer
from tests.support.right_bytes.node import Node
from tests.support.right_bytes.source import SLOTS, Source, read_below

LOOP_DISK_MIB = 48
WAITING_JOBS_MAX = 3
ROUND_AFTER_S, ROUNDS_PER_CALL_MAX = 2.0, 45
# Without ``min_age``, a full disk evicts at once. A slow machine must cause no fallback.
SETTINGS = """
[cache]
max_usage = "90%"
min_free = "1MiB"
min_age = 0
scrub_rate = "never"
[get]
stall = "20s"
"""
# A tracker that has lost all nodes grants nothing for some seconds, and so would after most kills.
TRACKER = [
    *COMMAND[:-1],
    "from swarmcache.engine.logic.tracker import handover; handover.HANDOVER_S = 0.01\n"
    + COMMAND[-1],
]


def check_history(directory, seed, steps, users, *, on_loop_disks=False):
    """Run the steps of a seed. ``users``: their ids; None is the daemon's user."""
    with ExitStack() as stack:
        history = History(stack, directory, seed, users, on_loop_disks)
        for number, step in enumerate([*steps * [history.step], history.finish], 1):
            print(f"step {number}")
            try:
                step()
            except Exception as error:
                history.print_logs()
                raise AssertionError(f"seed {seed}, step {number}: {error}") from error


@contextmanager
def _about(subject):
    try:
        yield
    except AssertionError as error:
        raise AssertionError(f"{subject}: {error}") from None


class History:
    """Each step has one node and one name of the source, so that its actions meet."""

    def __init__(self, stack, directory, seed, users, on_loop_disks):
        self.stack, self.users, self.rng = stack, users, Random(seed)
        self.source = Source(directory / "server", self.rng)
        self.calling, self.waiting = [], []  # the jobs before and after their answers

        self.homes = {user: directory / f"home-{user}" for user in users}
        for user, home in self.homes.items():
            home.mkdir()
            os.chown(home, user or -1, user or -1)

        names = ["n0", "n1"][: self.rng.choice([1, 1, 2])]
        mount_points = dict.fromkeys(names)
        for name in names if on_loop_disks else ():
            disk = stack.enter_context(loop_disk(directory, "ext4", LOOP_DISK_MIB))
            mount_points[name] = disk.path

        file_servers = f'[file_servers.nfs]\npaths = ["{directory / "server"}"]\n'
        daemons = stack.enter_context(LocalDaemons(directory))
        daemons.start_tracker(file_servers, TRACKER, forked=True)
        pause_max_s = self.rng.choice([None, None, None, 0.05])
        self.nodes = [
            Node(daemons, directory / name, file_servers + SETTINGS, mount_point, pause_max_s)
            for name, mount_point in mount_points.items()
        ]
        self.copies = {
            (node, user): Copies(self.source, node.copy_of(user, self.source.top))
            for node in self.nodes
            for user in users
        }
        print(f"nodes: {names}; pause of the background work: {pause_max_s}")

    def print_logs(self):
        for node in self.nodes:
            print(f"the log of {node.name} ends with:\n{node.daemon.said()[-3000:]}")

    # --- calls and checks -----------------------------------------------------------------------

    def _begin(self, how=None, node=None, user=..., name=None):
        """Start a call. By default any user asks for the step's name, or for a directory."""
        how = how or self.rng.choice(["get", "get", "get", "run"])
        user = self.rng.choice(self.users) if user is ... else user
        if name is None:
            parent = os.path.dirname(self.slot)
            name = self.rng.choice(["", "", parent, parent, self.slot, "b"])

        job = Job(how, node or self.node, user, self.source, name, self.homes[user])
        job.stays = self.rng.random() < (0.7 if how == "run" else 0.2)
        self.stack.callback(job.close)
        self.copies[job.node, user].note_request()
        self.calling.append(job)
        print(f"  {job} begins")
        return job

    def _wait_for(self, job, or_else=lambda: False):
        """A call may need background work, such as a peer's repair. So that is not put off long."""
        for _ in range(ROUNDS_PER_CALL_MAX):
            end_s = time.monotonic() + ROUND_AFTER_S
            while time.monotonic() < end_s:
                if job.has_answer(0.01) or or_else():
                    return
            for node in self.nodes:
                node.rounds.start()
        raise AssertionError(f"{job} hangs: {job.said()}")

    def _finish(self, job):
        """Wait for a call's answer, and check rule 1."""
        self._wait_for(job)
        job.take_answer()
        self.calling.remove(job)
        self.waiting.append(job)
        print(f"  {job}", "has a copy" if job.path else f"has none: {job.said().strip()}")

        if job.path:
            found, copies = self._read_answer(job), self.copies[job.node, job.user]
            with _about(job):
                check_answer(self.source, found, job.name, job.began)
            if job.how == "run":
                job.tree = found
            elif job.path == copies.top / job.name:  # and not an alias
                copies.note_current(job.name, job.began)

        if not (job.stays and job.path):
            self._end(job)
        return job

    def _finish_all(self):
        while self.calling:
            self._finish(self.calling[0])
        while len(self.waiting) > WAITING_JOBS_MAX:
            self._end(self.waiting[0])

    def _read_answer(self, job):
        found = read_below(job.path, "", self.source.top)
        return {os.path.join(job.name, name).rstrip("/"): each for name, each in found.items()}

    def _check_tree(self, job):
        if job.tree is not None:
            found = self._read_answer(job)
            assert found == job.tree, f"the tree of {job} has changed: {_changes(job.tree, found)}"

    def _end(self, job):
        self._check_tree(job)
        self.waiting.remove(job)
        code = job.end()
        assert job.tree is None or code == 0, f"{job} exits with {code}: {job.said()}"
        saved = list(self.homes[job.user].glob("swarmcache-saved-*/**/*"))
        assert not saved, f"{job} has written nothing, but it saves {saved}"

    def _check_all(self, when):
        with _about(when):
            for (node, user), copies in self.copies.items():
                with _about(f"the copy of user {user} on {node.name}"):
                    copies.check()
            for job in self.waiting:
                self._check_tree(job)

    def _settle(self):
        self._check_all("before the background work")
        for node in self.nodes:
            node.do_background_work()
            node.check_log()
        self._check_all("after the background work")

    # --- what may happen during a call ------------------------------------------------------------

    def edit(self):
        """A call that has ended is checked first, so that this edit cannot excuse it."""
        for job in [job for job in self.calling if job.has_answer()]:
            self._finish(job)
        self.source.edit(self.slot)

    def change_ctimes(self):
        """As a backup or a recursive ``chmod`` does."""
        names = self.rng.choice([[self.slot], SLOTS])
        print("  new ctimes for", *names)
        for user in self.users:
            for name in names:
                with suppress(FileNotFoundError, NotADirectoryError):
                    path = self.copies[self.node, user].top / name
                    os.chown(path, -1, -1, follow_symlinks=False)

    def kill_daemon(self):
        print("  the daemon is killed")
        self.node.daemon.kill()
        self.node.check_log()
        self.node.start()

    def fill_disk(self):
        """The daemon keeps 9 MiB free. So it has room for a file or two, or has to evict."""
        free_mib = self.rng.choice([0, 0, 1, 7, 11])
        print(f"  the disk has {free_mib} MiB free")
        self.node.disk.leave_free(free_mib << 20)

    def start_background_work(self):
        print("  the background work starts")
        self.node.rounds.start()

    def _disturb(self):
        mishaps = [self.edit, self.edit, self.edit, self.change_ctimes, self.kill_daemon]
        self.rng.choice([*mishaps, self.fill_disk, self.start_background_work])()

    # --- what happens between calls ---------------------------------------------------------------

    def call(self):
        self._finish(self._begin(node=self.rng.choice([self.node, *self.nodes])))

    def outdate_suspect_copy(self):
        """A call finds the source changed, and the old copy in need of a check."""
        self.source.edit(self.slot, self.source.make_large)
        for user in self.users:
            self._finish(self._begin("get", user=user))

        self.rng.choice([self.change_ctimes, self.change_ctimes, self.delete_copy])()
        self.edit()
        self._finish(self._begin("get", name=os.path.dirname(self.slot)))

    def work_on_full_disk(self):
        self.fill_disk()
        self.edit()
        self.rng.choice([self.call, self.race, self._settle])()

    def race(self):
        """Several calls at once, with mishaps at random moments."""
        for _ in range(self.rng.randint(2, 3)):
            self._begin(node=self.rng.choice([self.node, *self.nodes]))
        for _ in range(self.rng.randint(2, 4)):
            time.sleep(self.rng.uniform(0, 0.06))
            self._disturb()
        self._finish_all()

    def overtake(self):
        """Stop a call in the middle of a large file, and let a later one pass it."""
        self.source.edit(self.slot, self.source.make_large)

        with self.node.disk.gate(self.source.top / self.slot) as is_reached:
            first = self._begin()
            self._wait_for(first, is_reached)
            self._disturb()
            self.edit()
            second = self._begin()
            second.has_answer(0.3)  # or it waits for the first
            if self.rng.random() < 0.3 and first in self.calling:
                print(f"  {first} is killed")
                self.calling.remove(first)
                first.kill()
        self._finish_all()

    def renew_sidecars(self):
        """A new ``x.data`` has no old ``x.index`` beside it."""
        data, index = (f"{os.path.dirname(self.slot)}/x.{each}" for each in ("data", "index"))
        for name in (data, index):
            self.source.edit(name, self.source.make_large)
            for user in self.users:
                self._finish(self._begin("get", user=user, name=name))

        self.rng.choice([self.change_ctimes, self.change_ctimes, self.kill_daemon])()
        self.source.edit(data, self.source.make_large)
        self.source.edit(index, self.source.make_large, self.source.delete)
        for user in self.users:
            if self._finish(self._begin("get", user=user, name=data)).path:
                self.copies[self.node, user].note_current(index, self.source.tick)

    def rm(self):
        user = self.rng.choice(self.users)
        name = self.rng.choice(["", os.path.dirname(self.slot), self.slot])
        path = self.copies[self.node, user].top / name
        done = self.node.daemon.run("rm", "--force", path, uid=user)  # this session has claims
        print(f"  user {user} removes {name or '.'}:", done.returncode, done.stderr)
        if done.returncode == 0:
            self.copies[self.node, user].note_removed(name)

    def delete_copy(self):
        """As a cleaner does. That changes the ctime of a file that users share."""
        user = self.rng.choice(self.users)
        print(f"  the copy of user {user} is deleted")
        with suppress(FileNotFoundError, NotADirectoryError, IsADirectoryError):
            (self.copies[self.node, user].top / self.slot).unlink()

    def end_job(self):
        is_killed = self.rng.random() < 0.3
        for job in self.waiting[:1]:
            print(f"  {job}", "is killed" if is_killed else "ends")
            if is_killed:
                self.waiting.remove(job)
                job.kill()
            else:
                self._end(job)

    # --- steps ------------------------------------------------------------------------------------

    def step(self):
        """All users have a file. Something happens to it, and they ask for it again."""
        self.node = self.rng.choice(self.nodes)
        self.slot = self.rng.choice([*SLOTS, *3 * list(filter(self.source.is_large, SLOTS))])
        print(f"  about {self.slot} on {self.node.name}")
        for user in self.users:
            self._finish(self._begin(user=user))

        actions = [self.edit, self.edit, self.change_ctimes, *2 * [self.outdate_suspect_copy]]
        actions += [self.call, self.race, self.race, self.overtake, self.renew_sidecars]
        actions += [self.rm, self.delete_copy, self.end_job, self.kill_daemon]
        actions += [self.work_on_full_disk]
        for action in self.rng.choices(actions, k=self.rng.randint(2, 4)):
            action()
            self._check_all(f"after {action.__name__}")
            if self.rng.random() < 0.8:
                self.node.make_room()

        for user in self.rng.sample(self.users, self.rng.randint(1, len(self.users))):
            self._finish(self._begin("get", user=user))
        self._finish_all()
        self._settle()
        self.node.make_room()

    def finish(self):
        """Check rule 5, and rule 3 for everything."""
        while self.waiting:
            self._end(self.waiting[0])
        for node, user in self.copies:
            job = self._finish(self._begin("get", node, user, ""))
            assert job.path, f"{job} has no copy: {job.said()}"
        self._require_equal_copies()
        self._settle()
        self._require_equal_copies()

        for (node, user), copies in self.copies.items():
            for command in (["verify"], ["rm", "--force", copies.top]):
                done = node.daemon.run(*command, uid=user)
                assert done.returncode == 0, f"{command} of user {user}: {done}"
            copies.note_removed("")
        self._settle()

    def _require_equal_copies(self):
        for (node, user), copies in self.copies.items():
            changes = _changes(self.source.states[-1], copies.read())
            assert not changes, f"the copy of user {user} on {node.name} differs: {changes}"


def _changes(old, new):
    pairs = {name: (old.get(name), new.get(name)) for name in sorted({*old, *new})}
    return [f"{name} is {now}, not {then}" for name, (then, now) in pairs.items() if now != then]
