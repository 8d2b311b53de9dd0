"""Reduces a failing job to a few steps, by dropping what the fault does not need."""

from dataclasses import replace

# Each attempt runs the job again.
ATTEMPTS_MAX = 80


def shrink(job, fault, find_fault):
    """Return a smaller job and its fault, of the same kind. ``find_fault`` runs a job."""
    shrinker = Shrinker(job, fault, find_fault)
    shrinker.attempt(replace(job, steps=job.steps[: fault.step + 1]))
    shrinker.drop("steps")
    shrinker.drop_ways()

    named = {name for way in shrinker.job.ways for name in way.names}
    named |= {step.name for step in shrinker.job.steps}
    needed = [each for each in job.tree if each.name in named or each.name in fault.text]
    shrinker.attempt(replace(shrinker.job, tree=tuple(needed)))
    shrinker.drop("tree")
    return shrinker.job, shrinker.fault


class Shrinker:
    def __init__(self, job, fault, find_fault):
        self.job, self.fault = job, fault
        self._find_fault = find_fault
        self._tried = {job}

    def attempt(self, job):
        """Keep a job if it still has the fault."""
        if job in self._tried or len(self._tried) > ATTEMPTS_MAX:
            return False

        self._tried.add(job)
        fault = self._find_fault(job)
        if fault is None or fault.kind != self.fault.kind:
            return False
        self.job, self.fault = job, fault
        return True

    def drop(self, field):
        """Drop runs of steps or tree entries, from long runs down to single ones."""
        length = max(2, len(getattr(self.job, field)))
        while length > 1:
            length = (length + 1) // 2
            end = len(getattr(self.job, field))
            while end > 0:
                items, start = getattr(self.job, field), max(0, end - length)
                # A start is dropped only alone, since the steps after it would be skipped.
                stay = [each for each in items[start:end] if length > 1 and _gives_places(each)]
                self.attempt(replace(self.job, **{field: (*items[:start], *stay, *items[end:])}))
                end = start

    def drop_ways(self):
        for way in self.job.ways:
            steps = [
                replace(step, ways=tuple(each for each in step.ways if each != way))
                for step in self.job.steps
            ]
            if any(way in step.ways and step.action == "start" for step in self.job.steps):
                self.attempt(replace(self.job, steps=tuple(steps)))


def _gives_places(item):
    return getattr(item, "action", None) in ("start", "request")
