"""The ways in which a job gets a copy, and the words that each adds to a command line."""

from tests.generated_jobs.jobs import parent_of

# The options of `run`. NAME is the place, PATH the first path and SECOND the second.
OPTIONS_OF_RUN = {
    "mount-file": ["--mount={PATH}"],
    "mount-directory": ["--mount={PATH}"],
    "mount-whole": ["--mount={PATH}"],  # has a directory that one mount covers
    "mount-part": ["--mount={PATH}", "--exclude={SECOND}"],
    "data-file": ["--data={NAME}={PATH}"],
    "data-directory": ["--data={NAME}={PATH}"],
    "extract": ["--extract={NAME}={PATH}"],
    "env": ["--env={PATH}"],
    "no-wait": ["--no-wait", "--data={NAME}={PATH}"],  # is judged like the other two of --data
    "prefetch": ["--prefetch={PATH}"],
}
# The commands that print the path of a copy. The paths follow, or a bundle that lists them.
COMMANDS = {
    "get-file": ["get"],
    "get-list": ["get"],
    "get-long-list": ["get"],
    "get-bundle": ["get"],
    "get-directory": ["get"],
    "get-copy": ["get"],  # of a path in the cache
    "all-or-nothing": ["get", "--all-or-nothing"],
    "get-extract": ["get", "--extract"],
    "env-command": ["env"],
}
KINDS = (*OPTIONS_OF_RUN, *COMMANDS)

MOUNTS = ("mount-file", "mount-directory", "mount-whole", "mount-part")
BUNDLES = ("get-bundle", "all-or-nothing")
ARCHIVES = ("extract", "get-extract")
ENVIRONMENTS = ("env", "env-command")
DATA = ("data-file", "data-directory", "no-wait")
# `run` saves what a job writes through the places of these ways.
SAVED = (*DATA, "extract")


def options_of(way, root):
    """The options of `run` for a way, with the tree below ``root``."""
    paths = [f"{root}/{name}" for name in way.names]
    values = {"NAME": way.place, "PATH": paths[0], "SECOND": paths[-1]}
    return [word.format(**values) for word in OPTIONS_OF_RUN[way.kind]]


def late_among(inputs):
    """Those inputs of one `run` whose copies arrive while its command runs."""
    if not any(way.kind == "no-wait" for way in inputs):
        return []
    return [way for way in inputs if way.kind in (*MOUNTS, "prefetch")]


def needs_namespaces(job):
    return job.is_outside or any(way.kind in MOUNTS for way in job.ways)


def has_late_copies(job):
    return any(late_among(step.ways) for step in job.steps)


def requested_names(way):
    """The files and directories of which a way asks for copies."""
    names = way.names[:1] if way.kind == "mount-part" else way.names
    return [parent_of(name) if name.endswith("/*") else name for name in names]
