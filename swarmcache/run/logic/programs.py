"""The paths at which a command's program is looked for, in order. Pure logic.

Each task imports this as it starts, so it must stay light.
"""

from __future__ import annotations

_DEFAULT_SEARCH_PATH = "/bin:/usr/bin"


def shell_candidates(name: str, search_path: str | None) -> list[str]:
    """Where a shell looks. ``search_path`` is the value of ``PATH``, if that is set."""
    if "/" in name:
        return [name]
    return _below(_DEFAULT_SEARCH_PATH if search_path is None else search_path, name)


def task_candidates(name: str, search_path: str | None, callers_program: str) -> list[str]:
    """Where Slurm looks: in the task's ``PATH``, and then in its working directory; see srun(1).

    ``callers_program`` is what the caller of srun has found under that name. It serves a task
    whose ``PATH`` lacks the program, as after ``--export=NONE``.
    """
    if name.startswith(("/", "./", "../")):
        return [name]
    in_search_path = _below(search_path, name) if search_path else []
    return [*in_search_path, f"./{name}", *shell_candidates(callers_program, search_path)]


def _below(search_path: str, name: str) -> list[str]:
    return [f"{directory or '.'}/{name}" for directory in search_path.split(":")]
