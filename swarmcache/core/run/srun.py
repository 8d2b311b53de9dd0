"""Finds the programs in a command line of srun, as its ``getopt`` does. Pure logic."""

from __future__ import annotations

from collections.abc import Sequence

# Options that never take the next word. Some take a value after "=", or after their letter.
_FLAGS = """bcast compress consolidate-segments contiguous disable-status exact exclusive
    external-launcher help hold immediate interactive kill-on-bad-exit label multi-prog nice
    no-allocate no-kill oom-kill-step overcommit overlap oversubscribe preserve-env propagate pty
    quiet quit-on-interrupt reboot resv-ports send-libs spread-job spread-segments stepmgr test-only
    unbuffered usage use-min-nodes verbose version wait-for-children x11
    container-entrypoint container-entrypoint-log container-mount-home container-readonly
    container-remap-root container-writable no-container-entrypoint no-container-mount-home
    no-container-remap-root"""
_WITH_VALUE = """account acctg-freq bb bbf bcast-exclude begin chdir cluster-constraint clusters
    comment constraint container container-id core-spec cores-per-socket cpu-bind cpu_bind cpu-freq
    cpus-per-gpu cpus-per-task deadline delay-boot dependency distribution epilog error exclude
    export extra extra-node-info gid gpu-bind gpu-freq gpus gpus-per-node gpus-per-socket
    gpus-per-task gres gres-flags het-group hint input job-name jobid licenses mail-type mail-user
    mcs-label mem mem-bind mem_bind mem-per-cpu mem-per-gpu mincpus mpi msg-timeout network nodefile
    nodelist nodes ntasks ntasks-per-core ntasks-per-gpu ntasks-per-node ntasks-per-socket open-mode
    output partition power prefer priority profile prolog qos relative reservation segment signal
    slurmd-debug sockets-per-node switches task-epilog task-prolog tasks-per-node thread-spec
    threads threads-per-core time time-min tmp tres-bind tres-per-task uid wait wckey
    container-env container-image container-mounts container-name container-save
    container-workdir"""
_TAKES_VALUE = dict.fromkeys(_FLAGS.split(), False) | dict.fromkeys(_WITH_VALUE.split(), True)
_LETTERS, _LETTERS_WITH_OPTIONAL, _LETTERS_WITH_VALUE = (
    "EhHlOQsuvVXZ",
    "IkK",
    "AbBcCdDeFGiJLmMnNopqrStTwWx",
)


class UnknownOption(ValueError):
    """It is unclear whether this option takes the next word."""


# The index of its program, if it has one; for each long option, that of the word that ends it.
Component = tuple[int | None, dict[str, int]]


def components(words: Sequence[str]) -> list[Component]:
    """The parts of srun's arguments, which ":" separates. Raises UnknownOption."""
    ends = [*(index for index, word in enumerate(words) if word == ":"), len(words)]
    return [_component(words, last + 1, end) for last, end in zip([-1, *ends], ends, strict=False)]


def _component(words: Sequence[str], index: int, end: int) -> Component:
    options = {}
    while index < end and (word := words[index]).startswith("-"):
        index += 1
        if word == "--":
            break
        if not word.startswith("--"):
            index += _takes_next(word)
            continue
        name, equals, _ = word[2:].partition("=")
        meant = [name] if name in _TAKES_VALUE else [n for n in _TAKES_VALUE if n.startswith(name)]
        if len(meant) == 1:
            name = meant[0]
            index += _TAKES_VALUE[name] and not equals
        elif not equals:
            raise UnknownOption(word)
        if index <= end:
            options[name] = index - 1
    return index if index < end else None, options


def _takes_next(word: str) -> bool:
    rest = word[1:].lstrip(_LETTERS)
    if rest and rest[0] not in _LETTERS_WITH_OPTIONAL + _LETTERS_WITH_VALUE:
        raise UnknownOption(word)
    return len(rest) == 1 and rest in _LETTERS_WITH_VALUE
