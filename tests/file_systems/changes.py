"""The kinds of change that another client can make, and how to tell whether a reader sees them.

Each kind has a directory of its own, so that no lookup for one refreshes another. In it, ``d/f``
is the file that is read.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable

from tests.file_systems.shell import Failure, Shell

CACHED_MAX_S = 90.0  # NFS keeps attributes for up to a minute

CHANGES = {
    "appended": "echo new >>d/f",
    "truncated": "truncate -s 2 d/f",
    "rewritten": "echo new >d/f",
    "same-size-and-mtime": "echo new 1<>d/f; touch -d @1700000000 d/f",
    "renamed-over": "echo new >next; touch -r d/f next; mv next d/f",
    "rotated": "mv d/f previous; echo new >d/f",
    "recreated": "rm d/f; echo new >d/f",
    "entry-added": "echo new >d/added",
    "entry-removed": "rm d/other",
    "entry-renamed": "mv d/other d/renamed",
    "directory-swapped": "mv d previous; mkdir d; echo new >d/f; ln -s f d/link",
    "link-switched": "ln -sfn other d/link",
}
_ORIGINAL = "echo old >d/f; echo other >d/other; ln -s f d/link; touch -d @1700000000 d/f"
# It uses builtins only, since a new process is slow on an emulated node.
_SHOW = """
    show() {
        if [[ -d $1 ]]; then
            for entry in "$1"/*; do printf '%s=' "${entry##*/}"; show "$entry"; done
        elif mapfile -t lines <"$1"; then
            printf '%s;' "${lines[*]}"
        fi
    }
"""

UNREADABLE = "."

View = dict[str, str]  # the content of each path, on one line that ends with a full stop


def paths_below(top: str, name: str = "d") -> list[str]:
    return [f"{top}/{kind}/{name}" for kind in CHANGES]


def create(shell: Shell, top: str) -> None:
    shell.run(f"mkdir -p {' '.join(paths_below(top))}")
    shell.run("\n".join(f"(cd {top}/{kind}; {_ORIGINAL})" for kind in CHANGES))


def change(shell: Shell, top: str) -> None:
    shell.run("\n".join(f"(cd {top}/{kind}; {script})" for kind, script in CHANGES.items()))


def view(shell: Shell, paths: Iterable[str], through: str = "printf '%s\\n'") -> View:
    """Read files and directories, at the paths that the command ``through`` prints for them."""
    paths = list(paths)
    loop = 'while IFS= read -r path; do show "$path" 2>/dev/null; echo .; done'
    lines = shell.run(f"{_SHOW}\n{through} {' '.join(paths)} | {loop}").splitlines()
    return dict(zip(paths, lines, strict=True))


def cached_view(shell: Shell, paths: Iterable[str], options: str = "") -> View:
    return view(shell, paths, f"swarmcache get --strict {options}")


def require_same(reader: str, seen: View, expected: View) -> None:
    """Raise Failure, with the paths that differ."""
    wrong = [path for path in expected if seen[path] != expected[path]]
    if wrong:
        details = [f"{path}: {seen[path]} instead of {expected[path]}" for path in wrong]
        raise Failure("\n".join([f"{reader} is wrong for {', '.join(wrong)}", *details]))


def await_same(
    reader: str, look: Callable[[], View], expected: View, wait_max_s: float = CACHED_MAX_S
) -> None:
    """Look until a view is as expected. Raises Failure if a look after the deadline is not."""
    deadline_s = time.monotonic() + wait_max_s
    while time.monotonic() < deadline_s:
        if look() == expected:
            return
        time.sleep(0.5)
    require_same(reader, look(), expected)
