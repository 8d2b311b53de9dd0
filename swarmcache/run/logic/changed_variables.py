"""The record of the variables that ``run`` has changed for its command. Pure logic.

A job that the command submits outlives the copies, so it must inherit the caller's values.
``run/task/submit.bash`` restores them by the same rule as ``callers_variables``.

The record has two variables for each changed one: what it *was*, and what ``run`` has *set*. Each
holds "=" and the value, or nothing for an unset variable. A shell can read these without a parser.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

_WAS, _SET = "_SWARMCACHE_WAS_", "_SWARMCACHE_SET_"


def record_of(before: Mapping[str, str], after: Mapping[str, str]) -> dict[str, str]:
    """The variables that record how ``after`` differs from ``before``.

    In a nested ``run``, the former values are those from before the outer ``run``.
    """
    callers = callers_variables(before)

    record = {}
    for name in filter(_is_shell_name, sorted({*before, *after})):
        if before.get(name) != after.get(name):
            record[_WAS + name] = _state_of(name, callers)
            record[_SET + name] = _state_of(name, after)
    return record


def names_in_record(changed: Iterable[str]) -> set[str]:
    """The names of the record's variables for these changed ones."""
    return {prefix + name for name in filter(_is_shell_name, changed) for prefix in (_WAS, _SET)}


def callers_variables(environ: Mapping[str, str]) -> dict[str, str]:
    """The variables with the changes of ``run`` undone, except where the job has made its own."""
    restored = {name: value for name, value in environ.items() if not name.startswith((_WAS, _SET))}
    changed = [name.removeprefix(_SET) for name in environ if name.startswith(_SET)]

    for name in changed:
        if _state_of(name, environ) != environ[_SET + name]:
            continue

        former_state = environ.get(_WAS + name)
        if former_state:
            restored[name] = former_state.removeprefix("=")
        else:
            restored.pop(name, None)
    return restored


def _state_of(name: str, environ: Mapping[str, str]) -> str:
    return f"={environ[name]}" if name in environ else ""


def _is_shell_name(name: str) -> bool:
    return name.isascii() and name.isidentifier()
