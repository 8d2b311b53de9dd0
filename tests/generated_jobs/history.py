"""What has happened so far in a job: its requests, and the changes to its tree.

``differences`` consults this record to tell an allowed difference from a fault.
"""

import os
from dataclasses import dataclass

from tests.generated_jobs import ways
from tests.generated_jobs.interpreter import content_of
from tests.generated_jobs.jobs import Way, is_within, parent_of
from tests.generated_jobs.worlds import Place

LINKS_MAX = 40  # as in Linux


@dataclass(frozen=True)
class Change:
    """A change of the plain tree's entry ``name``, whose content was ``before``.

    The step has named ``spelled``, which differs if a link leads to ``name``. If the entry was a
    link, it ``led_to`` another name. ``place`` is None if someone else than the job has made the
    change. ``in_copy``: it has not reached the original.
    """

    step: int
    action: str
    name: str
    spelled: str
    before: str
    led_to: str
    place: Place | None
    in_copy: bool


@dataclass(frozen=True)
class Request:
    """The use of a way. ``reach``: the requested names, and what their links lead to.

    ``is_late``: --no-wait has `run` make it while the command runs.
    """

    step: int
    way: Way
    reach: tuple[str, ...]
    by_this_job: bool
    is_late: bool

    def covers(self, name):
        return any(is_within(name, each) for each in self.reach)


class History:
    def __init__(self, job, worlds):
        self.job = job
        self.plain, self.cached = str(worlds.plain), str(worlds.cached)
        self.typed = str(worlds.typed)
        self.changes = []
        self.requests = []
        self.originals = set()  # the places for which swarmcache has given the original path
        self.mounted_originals = set()  # those of --data that show it through a mount instead
        self.started = 0  # the step that has started the current command

    def add_request(self, step, way, by_this_job):
        reach = ways.requested_names(way)
        links = [entry.name for entry in self.job.tree if entry.kind == "link"]
        links += [change.name for change in self.changes if change.action in ("symlink", "move")]
        for name in reach:  # The list grows meanwhile.
            for link in (link for link in links if is_within(link, name)):
                target = os.path.relpath(os.path.realpath(f"{self.cached}/{link}"), self.cached)
                if target not in reach:
                    reach.append(target)
        is_late = way in ways.late_among(self.job.steps[step].ways)
        self.requests.append(Request(step, way, tuple(reach), by_this_job, is_late))

    def inputs(self):
        """The requests that the options of the current `run` have made."""
        return [request for request in self.requests if request.step == self.started]

    def mounts(self):
        return [request for request in self.inputs() if request.way.kind in ways.MOUNTS]

    def is_mounted(self, name):
        """Whether a --mount of the current command covers the entry that a name leads to."""
        real = self.route(name, self.cached)[-1]
        return any(
            mount.covers(real) and not any(is_within(real, out) for out in mount.way.names[1:])
            for mount in self.mounts()
        )

    def original(self, name):
        """The content on the file server."""
        return content_of(f"{self.cached}/{name}")

    def route(self, name, root):
        """The symbolic links that a name passes in one tree, and last the entry that it means."""
        passed, done, rest = [], "", name.split("/")
        while rest and len(passed) < LINKS_MAX:
            done = os.path.normpath(os.path.join(done, rest.pop(0)))
            if os.path.islink(f"{root}/{done}"):
                passed.append(done)
                target = os.path.join(root, parent_of(done), os.readlink(f"{root}/{done}"))
                done, rest = "", [*os.path.relpath(target, root).split("/"), *rest]
        return [*passed, done]

    def routes(self, name):
        """All entries on the routes of a name, in both trees."""
        return {*self.route(name, self.plain), *self.route(name, self.cached)}

    def involves_links(self, name):
        """Whether a name is a symbolic link or passes one, or has done so."""
        was_link = any(change.led_to != change.name for change in self.changes_of(name))
        return was_link or len(self.routes(name)) > 1

    def changes_of(self, name):
        """The changes that bear on what a name leads to."""
        routes = self.routes(name)
        return [
            change
            for change in self.changes
            if any(is_within(each, change.name) for each in routes)
        ]

    def twins(self, name):
        """The other names that a file with hard links has had."""
        hard_links = [entry for entry in self.job.tree if entry.kind == "hard-link"]
        names = {each for entry in hard_links for each in (entry.name, entry.target)}
        for change in self.changes:
            if change.action == "move" and change.spelled in names:
                names.add(change.name)
        return sorted(names - {name}) if name in names else []

    def former_contents(self, change):
        """What a copy may have in place of a change. A link leads to any state of its target."""
        if change.led_to == change.name:
            return [change.before]
        states = [each.before for each in self.changes_of(change.led_to)]
        return [change.before, *states, content_of(f"{self.plain}/{change.led_to}")]
