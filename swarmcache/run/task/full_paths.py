"""Mounts a wrapper over a copy tool, such as ``/bin/cp``, if the job may bypass its ``PATH``.

A job bypasses ``PATH`` with a full path, and may do so with a login shell or a new ``PATH``.
Wrapping every job would break sandboxes that bind only ``/usr``, and builds that copy the tool.
"""

from __future__ import annotations

import os

from swarmcache.run import system_calls
from swarmcache.run.task.interpreter import interpreter_variables
from swarmcache.system.linux import O_PATH
from swarmcache.values.locations import COPIES_BACK_VARIABLE, DATA_VARIABLE, MOUNTS_VARIABLE

TYPE_CHECKING = False  # avoids importing typing
if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

_HERE = os.path.dirname(__file__)
_DIRECTORY = ".swarmcache-tools"  # see copy_tool.bash
_TOOLS = {"cp": "copy", "mv": "copy", "ln": "copy", "rsync": "rsync"}  # with their wrappers' places
_RESETTING_PATH = (b"sh -l", b"sh --login", b"/etc/profile\n", b"PATH=/usr/bin", b"PATH=/bin")
_SCRIPT_MAX_BYTES = 1 << 20
_WORDS_MAX = 8  # a script comes early in a command, and the later words may be data


def wrap_those_named(command: Sequence[str], records: str, environ: Mapping[str, str]) -> None:
    """Call it in the namespace, before ``exec`` takes the right to mount. Raises OSError."""
    search_path = environ.get("PATH", "").split(os.pathsep)
    tools = [tool for tool, place in _TOOLS.items() if f"{_HERE}/{place}" in search_path]
    if not tools:
        return

    in_path = (f"{directory}/{command[0]}" for directory in search_path if "/" not in command[0])
    scripts = [next(filter(os.path.isfile, in_path), ""), *command[:_WORDS_MAX]]
    text = b" ".join([*map(os.fsencode, command), *map(_text_of, scripts), b""])
    resets_path = any(words in text for words in _RESETTING_PATH)
    for tool in tools:
        if resets_path or any(
            b"/bin/%s%c" % (tool.encode(), end) in text for end in b" \t\n\"';})"
        ):
            _wrap(tool, f"{records}/{_DIRECTORY}", environ)


def wrapped_paths(records: str) -> list[bytes]:
    """Outside the namespace: the paths over which its tasks may have mounted a wrapper."""
    tools = _TOOLS if os.path.isdir(f"{records}/{_DIRECTORY}") else ()
    return [os.fsencode(path) for tool in tools for path in _paths_of(tool)]


def _paths_of(tool: str) -> set[str]:
    """The system's names of a tool. Each may be a symbolic link, as on Ubuntu or with BusyBox."""
    paths = {os.path.realpath(f"{top}/bin") + f"/{tool}" for top in ("", "/usr")}
    return {path for path in paths if os.path.isfile(path)}


def _text_of(path: str) -> bytes:
    """The content of a script; empty for anything else."""
    if not os.path.isfile(path) or os.path.getsize(path) > _SCRIPT_MAX_BYTES:
        return b""
    try:
        with open(path, "rb") as file:
            start = file.read(128)
            return b"" if b"\0" in start else start + file.read()
    except OSError:
        return b""


def _wrap(tool: str, directory: str, environ: Mapping[str, str]) -> None:
    import fcntl

    os.makedirs(directory, exist_ok=True)
    with open(f"{directory}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # the tasks of a node start together
        if not os.path.ismount(directory):  # the directory of links may forbid programs
            system_calls.mount_new(b"tmpfs", os.fsencode(directory), b"mode=700", read_only=False)
        if not os.path.exists(f"{directory}/{tool}"):
            _mount_wrapper(tool, f"{directory}/{tool}", environ)


def _mount_wrapper(tool: str, real: str, environ: Mapping[str, str]) -> None:
    """Show the tool at ``real``, and its wrapper in its place."""
    from shlex import quote

    paths = _paths_of(tool)
    if not paths:
        return

    here = quote(_HERE)
    # The wrapper has the job's variables itself, so that it also works after ``env -i``.
    names = (MOUNTS_VARIABLE, DATA_VARIABLE, COPIES_BACK_VARIABLE, *interpreter_variables())
    own = {name: environ[name] for name in names if name in environ}
    with open(os.open(f"{real}.wrapper", os.O_WRONLY | os.O_CREAT, 0o755), "w") as file:
        file.write(f"#!/bin/bash -p\nswarmcache_real={quote(real)} swarmcache_here={here}\n")
        file.writelines(f"export {name}={quote(value)}\n" for name, value in own.items())
        file.write(f". {here}/copy_tool.bash\n")

    if (program := os.path.realpath(min(paths))) in paths:
        os.close(os.open(real, os.O_WRONLY | os.O_CREAT))
        system_calls.bind(os.fsencode(program), os.fsencode(real))
    else:  # it stays in view, and may look for its libraries beside itself
        os.symlink(program, real)

    for path in map(os.fsencode, paths):
        # The mount covers a link itself, whose target may be one program for many tools.
        name_fd = os.open(path, O_PATH | os.O_NOFOLLOW)
        system_calls.bind(os.fsencode(f"{real}.wrapper"), b"/proc/self/fd/%d" % name_fd)
        os.close(name_fd)
        system_calls.make_read_only(path)
