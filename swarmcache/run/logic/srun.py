"""Finds the programs in a command line of srun, as its ``getopt`` does. Pure logic."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

SEPARATOR = ":"  # between the components of a heterogeneous step

# The long options of Slurm and pyxis. A flag never takes the next word as its value.
_FLAGS = """async bcast compress consolidate-segments container-entrypoint container-entrypoint-log
    container-mount-home container-readonly container-remap-root container-writable contiguous
    debugger-test disable-status exact exclusive external-launcher help hold immediate interactive
    kill-on-bad-exit label multi-prog nice no-allocate no-container-entrypoint
    no-container-mount-home no-container-remap-root no-kill oom-kill-step overcommit overlap
    oversubscribe parsable preserve-env propagate pty quiet quit-on-interrupt reboot resv-ports
    send-libs spread-job spread-segments stepmgr test-only unbuffered usage use-min-nodes verbose
    version wait-for-children whole x11"""
_WITH_VALUE = """accel-bind account acctg-freq bb bbf bcast-exclude begin chdir cluster
    cluster-constraint clusters comment constraint container container-env container-id
    container-image container-mounts container-name container-save container-workdir context
    core-spec cores-per-socket cpu-bind cpu-freq cpu_bind cpus-per-gpu cpus-per-task deadline
    delay-boot dependency distribution epilog error exclude export extra extra-node-info gid
    gpu-bind gpu-freq gpus gpus-per-node gpus-per-socket gpus-per-task gres gres-flags het-group
    hint ignore-signals input job-name jobid kv layout licenses mail-type mail-user max-pids
    mcs-label mem mem-bind mem-per-cpu mem-per-gpu mem-update mem_bind mincpus mpi msg-timeout
    network nodefile nodelist nodes ntasks ntasks-per-core ntasks-per-gpu ntasks-per-node
    ntasks-per-socket ntasks-per-tres open-mode output pack-group partition power prefer priority
    profile prolog qos relative relay-io reservation resources runtime segment signal slurmd-debug
    sockets-per-node step-dependency switches task-epilog task-prolog tasks-per-node thread-spec
    threads threads-per-core time time-min tmp treewidth tres-bind tres-per-task uid wait wckey"""
_TAKES_VALUE = dict.fromkeys(_FLAGS.split(), False) | dict.fromkeys(_WITH_VALUE.split(), True)
# A Slurm that lacks these accepts abbreviations that they make ambiguous, such as --par.
_RECENT = {
    *("async", "ignore-signals", "kv", "layout", "max-pids", "mem-update", "parsable"),
    *("relay-io", "resources", "runtime", "step-dependency", "treewidth"),
}

_FLAG_LETTERS = "EhHlOQsuvVXZ"
_LETTERS_WITH_OPTIONAL_VALUE = "IkK"
_LETTERS_WITH_VALUE = "AbBcCdDeFGiJLmMnNopqrStTwWx"

# With these options or variables, srun does not simply run its program on the node's file system.
_PYXIS_SETTINGS = {
    *("--container-image", "--container-name"),
    *("$PYXIS_CONTAINER_IMAGE", "$PYXIS_CONTAINER_NAME"),
}
_INDIRECT_SETTINGS = {
    *_PYXIS_SETTINGS,
    *("--multi-prog", "--bcast", "--jobid", "--container", "--environment", "--image", "--uenv"),
    *("$SLURM_BCAST", "$SLURM_SRUN_MULTI", "$SLURM_CONTAINER", "$SRUN_CONTAINER"),
}

_DIRECTORY_VARIABLES = ("SLURM_WORKING_DIR", "SLURM_REMOTE_CWD")  # the defaults of --chdir


class UnknownOption(ValueError):
    """It is unclear whether this option takes the next word."""


class SrunOption(NamedTuple):
    """An option of srun: its full name with the dashes, and its words as they were given."""

    name: str
    words: list[str]

    @property
    def value(self) -> str:
        """The value of a long option."""
        return self.words[1] if len(self.words) > 1 else self.words[0].partition("=")[2]

    def relative_to(self, directory: str) -> SrunOption:
        """If this is ``--chdir`` or ``-D``, the option with a path that starts at ``directory``."""
        after_flags = self.name[1:].lstrip(_FLAG_LETTERS)
        if self.name == "--chdir":
            name, path = self.name, self.value
        elif after_flags.startswith("D"):
            name = self.name.removesuffix(after_flags) + "D"
            path = after_flags[1:] or "".join(self.words[1:])
        else:
            return self
        return SrunOption(name, [name, _joined(directory, path)]) if path else self


class Component(NamedTuple):
    """The arguments of srun up to a SEPARATOR. A ``--`` counts as the last option."""

    options: list[SrunOption]
    command: list[str]

    def last_option(self, name: str) -> SrunOption | None:
        """The occurrence of an option that takes effect."""
        return next((option for option in reversed(self.options) if option.name == name), None)

    def obstacle(self, environ: Mapping[str, str], job_ids: Sequence[str]) -> str | None:
        """The option or variable because of which no other program can precede the command.

        ``job_ids`` are the values of ``--jobid`` that mean the caller's own job.
        """
        obstacles = self._settings(environ) & _INDIRECT_SETTINGS
        job_id = self.last_option("--jobid")
        if job_id and job_id.value in job_ids:
            obstacles.remove(job_id.name)
        return min(obstacles, default=None)

    def with_container_mounts(self, mounts: str, environ: Mapping[str, str]) -> Component:
        """This component with further mounts for its container of pyxis, if it has one."""
        if not self._settings(environ) & _PYXIS_SETTINGS:
            return self

        name = "--container-mounts"
        given = self.last_option(name)
        if given:
            extended = SrunOption(name, [*given.words[:-1], f"{given.words[-1]},{mounts}"])
            options = [extended if option is given else option for option in self.options]
            return Component(options, self.command)

        from_variable = environ.get("PYXIS_CONTAINER_MOUNTS")  # the option would override it
        if from_variable:
            mounts = f"{from_variable},{mounts}"
        options = list(self.options)
        position = -1 if self.last_option("--") else len(options)
        options.insert(position, SrunOption(name, [f"{name}={mounts}"]))
        return Component(options, self.command)

    def _settings(self, environ: Mapping[str, str]) -> set[str]:
        """The names of the given options, and of the set variables as ``$NAME``."""
        variables = {f"${name}" for name, value in environ.items() if value}
        return variables | {option.name for option in self.options}


def parse(arguments: Sequence[str]) -> list[Component]:
    """Split srun's arguments. Raises UnknownOption."""
    groups: list[list[str]] = [[]]
    for word in arguments:
        if word == SEPARATOR:
            groups.append([])
        else:
            groups[-1].append(word)
    return [_parse_component(words) for words in groups]


def unparse(components: Sequence[Component]) -> list[str]:
    """The inverse of ``parse``."""
    words = []
    for component in components:
        for option in component.options:
            words += option.words
        words += [*component.command, SEPARATOR]
    return words[:-1]


def starting_in(directory: str, arguments: Sequence[str], environ: Mapping[str, str]) -> list[str]:
    """The arguments with which the tasks start as if srun's own path were ``directory``.

    A directory that the user has chosen wins, because srun takes the last of its options.
    """
    chosen = next(filter(None, map(environ.get, _DIRECTORY_VARIABLES)), None)
    default = f"--chdir={_joined(directory, chosen) if chosen else directory}"
    try:
        components = parse(arguments)
    except UnknownOption:
        return [default, *arguments]

    rebased = [
        Component([option.relative_to(directory) for option in each.options], each.command)
        for each in components
    ]
    return [default, *unparse(rebased)]


def _joined(directory: str, path: str) -> str:
    return path if path.startswith("/") else f"{directory}/{path}"


def _parse_component(words: list[str]) -> Component:
    options: list[SrunOption] = []
    while words and words[0].startswith("-"):
        if words[0] == "--":
            return Component([*options, SrunOption("--", ["--"])], words[1:])
        option = _long_option(words) if words[0].startswith("--") else _short_options(words)
        options.append(option)
        words = words[len(option.words) :]
    return Component(options, words)


def _long_option(words: list[str]) -> SrunOption:
    typed, equals, _ = words[0].removeprefix("--").partition("=")
    name = _full_name(typed)
    if equals:
        return SrunOption(f"--{name or typed}", words[:1])
    if name is None:
        raise UnknownOption(words[0])
    return SrunOption(f"--{name}", words[:2] if _TAKES_VALUE[name] else words[:1])


def _full_name(typed: str) -> str | None:
    """The long option that an abbreviation stands for; None if it is unknown or ambiguous."""
    if typed in _TAKES_VALUE:
        return typed
    matches = {name for name in _TAKES_VALUE if name.startswith(typed)}
    if len(matches) > 1:
        matches -= _RECENT
    return matches.pop() if len(matches) == 1 else None


def _short_options(words: list[str]) -> SrunOption:
    """A group such as ``-lc 4``, in which only the last letter can have a value."""
    after_flags = words[0][1:].lstrip(_FLAG_LETTERS)
    if after_flags and after_flags[0] not in _LETTERS_WITH_OPTIONAL_VALUE + _LETTERS_WITH_VALUE:
        raise UnknownOption(words[0])
    takes_next = len(after_flags) == 1 and after_flags in _LETTERS_WITH_VALUE
    return SrunOption(words[0], words[:2] if takes_next else words[:1])
