"""``swarmcache install-cf``: install ``cf`` where CacheManager's callers expect it.

    PREFIX/cache-manager/cf             the program; some callers run it by this path
    PREFIX/cache-manager/__init__.py    the Python package ``cache-manager``
    PREFIX/cache-manager/client.py      its module ``client``, with the same names
    PREFIX/cache-manager/cqsub          ``swarmcache submit`` for Grid Engine, under its old name
    PREFIX/cache-manager/cftools.sh     shell functions for cqsub job scripts
    PREFIX/bin/cf                       a symlink to the program

Jobs run the program in arbitrary environments, so it calls this Python by its absolute path, in
isolated mode and with its own libraries. If the interpreter or the package is missing, for example
during an upgrade, it still prints the original path.

Only files that ``install-cf`` wrote are replaced, and atomically, so it is safe to run while jobs
are running.
"""

from __future__ import annotations

import os
import shlex
import sys
from pathlib import Path

import swarmcache
from swarmcache.errors import LocalError, UsageError
from swarmcache.system.library_path import SAVE_COMMAND
from swarmcache.system.service.own_libraries import Libraries, find_libraries
from swarmcache.tools.cf import package as cf_package
from swarmcache.tools.installing import make_directory, write_files

MARK = "installed by swarmcache install-cf"

PROGRAM = """\
#!/bin/sh
# {mark}
python={python}
if [ -x "$python" ]; then
    {libraries}
    exec "$python" -I -c {script} "$@"
fi
echo "ERROR: $python is not there any more; run swarmcache install-cf again" >&2
for name in "$@"; do
    case $name in -*) exit 1 ;; esac
    [ -f "$name" ] || exit 1
    exec readlink -f -- "$name"
done
exit 1
"""
SCRIPT = """\
import sys
sys.path.append({packages!r})
try:
    from swarmcache.cf import run_cf
except ImportError as error:
    import os
    if sys.stderr:
        print("ERROR:", error, file=sys.stderr)
    name = (*sys.argv[1:], "-")[0]
    if name.startswith("-") or not os.path.isfile(name):
        sys.exit(1)
    sys.stdout.buffer.write(os.fsencode(os.path.realpath(name)) + b"\\n")
    sys.exit()
sys.exit(run_cf(sys.argv[1:]))"""
CQSUB = """\
#!/bin/sh
# {mark}
# --try-hard tried the nodes in order and then any node, as a soft request does.
[ "$1" != --try-hard ] || shift
python={python}
[ -x "$python" ] || exec qsub "$@"
{libraries}
exec "$python" -I -c {script} submit -- qsub "$@"
"""
CQSUB_SCRIPT = """\
import sys
sys.path.append({packages!r})
from swarmcache.cli import run
run()"""
LIBRARIES = """\
{save}
    own={path}
    [ -z "$LD_PRELOAD$LD_AUDIT" ] && {all_exist} && LD_LIBRARY_PATH=
    export LD_LIBRARY_PATH="$own${{own:+${{LD_LIBRARY_PATH:+:}}}}$LD_LIBRARY_PATH\""""
# Only ``bin/swarmcache`` checks who can change the libraries. The first test saves users a fork.
FOR_ROOT = """\
[ -O / ] && [ "$(id -u)" = 0 ] && exec {launcher} {words} "$@"
    """
CFTOOLS = """\
# {mark}
# cf_exec marked the commands to skip at submission. swarmcache skips them without the mark.
cf() {{ {program} "$@"; }}
cf_exec() {{ "$@"; }}
"""
CLIENT_MODULE = '''\
"""Re-exports the package's names, for programs that import its module ``client``."""

# {mark}
import importlib
import os
import sys

sys.path.append(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
_package = importlib.import_module(os.path.basename(os.path.dirname(os.path.abspath(__file__))))
globals().update({{name: getattr(_package, name) for name in _package.__all__}})
'''


def install(prefix: Path) -> list[Path]:
    """Install all files and return their paths. Raises UsageError, LocalError."""
    prefix = Path(os.path.abspath(prefix))
    directory = prefix / "cache-manager"
    libraries = find_libraries()
    files = {
        directory / "cf": (_render(PROGRAM, SCRIPT, _library_commands(libraries, "cf")), 0o755),
        directory / "__init__.py": (_package(), 0o644),
        directory / "client.py": (CLIENT_MODULE.format(mark=MARK), 0o644),
        directory / "cqsub": (
            _render(CQSUB, CQSUB_SCRIPT, _library_commands(libraries, "submit -- qsub")),
            0o755,
        ),
        directory / "cftools.sh": (
            CFTOOLS.format(mark=MARK, program=shlex.quote(str(directory / "cf"))),
            0o644,
        ),
    }
    link = prefix / "bin" / "cf"
    try:
        for file in files:
            _check_replaceable(file)
        _check_link(link)
        write_files({file: (text.encode(), mode) for file, (text, mode) in files.items()})
        _make_link(link)
    except OSError as error:
        raise LocalError(
            f"cannot install cf below {prefix}: {error.strerror} ({error.filename})"
        ) from error
    return [*files, link]


def _render(program: str, script: str, libraries: str) -> str:
    """Return the shell script ``program``, set up to run ``script`` with this Python."""
    script = script.format(packages=str(Path(swarmcache.__file__).resolve().parent.parent))
    return program.format(
        mark=MARK,
        python=shlex.quote(sys.executable),
        script=shlex.quote(script),
        libraries=libraries,
    )


def _library_commands(libraries: Libraries | None, words: str) -> str:
    """The shell commands that give this Python its libraries, as ``bin/swarmcache`` does.

    ``words``: the arguments with which that launcher does the script's work.
    """
    if libraries is None:
        return ""

    tests = [f"[ -e {shlex.quote(path)} ]" for path in libraries.required]
    launcher = shlex.quote(str(Path(sys.executable).with_name("swarmcache")))
    for_root = FOR_ROOT.format(launcher=launcher, words=words) if libraries.path else ""
    return for_root + LIBRARIES.format(
        save=SAVE_COMMAND, path=shlex.quote(libraries.path), all_exist=" && ".join(tests)
    )


def _package() -> str:
    return Path(cf_package.__file__).read_text("utf-8") + f"\n# {MARK}\n"


def _check_replaceable(file: Path) -> None:
    """Raise UsageError if a file exists that ``install-cf`` did not write. Raises OSError."""
    try:
        ours = MARK.encode() in file.read_bytes()
    except FileNotFoundError:
        return
    if not ours:
        raise UsageError(f"{file} is not from swarmcache: move {file.parent} away, then try again")


def _check_link(link: Path) -> None:
    if os.path.lexists(link) and not (
        link.is_symlink() and os.readlink(link) == "../cache-manager/cf"
    ):
        raise UsageError(f"{link} is not from swarmcache: move it away, then try again")


def _make_link(link: Path) -> None:
    make_directory(link.parent)
    if not link.is_symlink():
        link.symlink_to("../cache-manager/cf")
