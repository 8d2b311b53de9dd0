"""Gets the variables of ``run`` through srun to the tasks, also with ``--export=NONE``."""

from __future__ import annotations

import os
import shutil
from collections.abc import Collection, Mapping, Sequence

# sbatch sets the first from its --export. Each is the default of srun's option.
_VARIABLES = ("SLURM_EXPORT_ENV", "SRUN_EXPORT_ENV")
_OPTION = "--export"


def with_exports(
    command: Sequence[str], environ: Mapping[str, str], names: Collection[str]
) -> tuple[list[str], dict[str, str]]:
    """Add ``names`` to each list of variables that srun would export."""
    changed = {name: _extended(environ[name], names) for name in _VARIABLES if environ.get(name)}
    words = list(command)
    for index in _options_of_srun(command, environ):
        option, equals, value = words[index].partition("=")
        if option == _OPTION and equals:
            words[index] = f"{_OPTION}={_extended(value, names)}"
        elif words[index - 1] == _OPTION:
            words[index] = _extended(words[index], names)
    return words, {**environ, **changed}


def _extended(value: str, names: Collection[str]) -> str:
    """A value of ``--export`` with ``names`` added, unless it exports all variables anyway."""
    items = [] if value.upper() in ("NONE", "NIL") else value.split(",")
    if "ALL" in map(str.upper, items):
        return value
    given = {item.partition("=")[0] for item in items}
    return ",".join([*items, *sorted(set(names) - given)])


def _options_of_srun(command: Sequence[str], environ: Mapping[str, str]) -> range:
    """The indexes of the words before srun's program, which may have an --export of its own."""
    if os.path.basename(command[0]) != "srun":
        return range(0)
    for index, word in enumerate(command[1:], 1):
        # The program is the first word that is neither an option nor an option's value. A word
        # after an option counts as its value, unless it names an executable.
        before = command[index - 1]
        may_be_value = before.startswith("-") and "=" not in before
        if word == "--":
            return range(1, index)
        if word.startswith("-"):
            continue

        is_value = may_be_value and shutil.which(word, path=environ.get("PATH")) is None
        if not is_value:
            return range(1, index)
    return range(1, len(command))
