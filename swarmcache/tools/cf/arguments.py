"""Parser for the command line of CacheManager's client.

    cf [OPTIONS] FILE                   print the path of a local copy
    cf [OPTIONS] -cp SOURCE DESTINATION copy back to a file server
    cf [OPTIONS] -l FILE...             print where copies are
    cf [OPTIONS] -d FILE                print where a local file may be written

Options may appear anywhere before ``--``. An unknown option only causes a warning, because existing
callers rely on that. Every cache hit imports this module.
"""

from __future__ import annotations

from swarmcache.errors import UsageError

TYPE_CHECKING = False  # avoids importing typing
if TYPE_CHECKING:
    from collections.abc import Iterator

USAGE = """\
usage: cf [OPTIONS] FILE                     print the path of a local copy of FILE
       cf [OPTIONS] -cp SOURCE DESTINATION   copy SOURCE to a file server
       cf [OPTIONS] -l FILE...               print HOST:PATH:SIZE of every copy
       cf [OPTIONS] -d FILE                  print a path to write a local FILE to

  -cp, --copy             copy SOURCE to DESTINATION, within the slots of its file server
  -n,  --noregister       with -cp: SOURCE does not become a copy of DESTINATION
  -l,  --locate           list the copies of each FILE
  -ll, --locate-limit N   list at most N copies of each FILE (0: all)
  -d,  --destination      create the directories for a local FILE that -cp will copy back
       --bundle           treat FILE as a list of files, regardless of its name
       --nobundle         treat FILE as an ordinary file, even if it is named *.bundle
       --conjunct         cache all files of a bundle or none
       --config FILE      read CacheManager's settings from FILE instead of ~/.cmclient
       --debug            print debug messages
       --ping             exit 0 if a daemon is running on this host, otherwise 1
  -h,  --help             show this help
  -V,  --version          show the version
  -m,  --maxloc N         accepted for compatibility and ignored"""

GET, COPY, LOCATE, DESTINATION, PING, HELP, VERSION = range(7)

_MODES = {
    "-cp": COPY,
    "--copy": COPY,
    "-l": LOCATE,
    "--locate": LOCATE,
    "-d": DESTINATION,
    "--destination": DESTINATION,
    "--ping": PING,
    "-h": HELP,
    "--help": HELP,
    "-V": VERSION,
    "--version": VERSION,
}


class Arguments:
    """A parsed command line.

    ``bundle`` is None unless an option sets it. ``limit`` is the maximum number of copies to list
    per file, or None for all. ``warnings`` are lines for stderr.

    ``conjunct``: cache all files of a bundle or none. ``register``: ``-cp`` also caches the file.
    """

    __slots__ = (
        "bundle",
        "config_file",
        "conjunct",
        "debug",
        "limit",
        "mode",
        "names",
        "register",
        "warnings",
    )

    def __init__(self) -> None:
        self.mode = GET
        self.names: list[str] = []
        self.register = True
        self.limit: int | None = None
        self.bundle: bool | None = None
        self.conjunct = False
        self.config_file: str | None = None
        self.debug = False
        self.warnings: list[str] = []


def parse(words: list[str]) -> Arguments:
    """Parse the arguments of ``cf``. Raises UsageError."""
    found = Arguments()
    rest = iter(words)
    for word in rest:
        if word == "--":
            found.names += rest
        elif not word.startswith("-") or word == "-":
            found.names.append(word)
        elif word in _MODES:
            found.mode = _MODES[word]
        else:
            _read_option(found, word, rest)
    _check(found)
    return found


def _read_option(found: Arguments, word: str, rest: Iterator[str]) -> None:
    match word:
        case "-ll" | "--locate-limit":
            found.mode = LOCATE
            found.limit = _number(word, rest) or None
        case "-m" | "--maxloc":
            _number(word, rest)
            found.warnings.append(f"WARN: {word} has no meaning any more: all copies are used")
        case "-n" | "--noregister":
            found.register = False
        case "--bundle":
            found.bundle = True
        case "--nobundle":
            found.bundle = False
        case "--conjunct":
            found.conjunct = True
        case "--config":
            found.config_file = _value(word, rest)
        case "--debug":
            found.debug = True
        case _:
            found.warnings.append(f"WARN: unknown option: '{word}'")


def _value(word: str, rest: Iterator[str]) -> str:
    value = next(rest, None)
    if value is None:
        raise UsageError(f"{word} needs a value")
    return value


def _number(word: str, rest: Iterator[str]) -> int:
    value = _value(word, rest)
    if not value.isascii() or not value.isdigit():
        raise UsageError(f"{word} {value!r}: expected a number, such as 2")
    return int(value)


def _check(found: Arguments) -> None:
    """Raise UsageError if file names are missing, and warn about surplus ones."""
    if found.mode in (PING, HELP, VERSION):
        return
    needed = 2 if found.mode == COPY else 1
    if len(found.names) < needed:
        raise UsageError("-cp needs SOURCE and DESTINATION" if needed == 2 else "FILE is missing")
    ignored = [] if found.mode == LOCATE else found.names[needed:]
    if ignored:
        found.warnings.append(f"WARN: ignored: {' '.join(map(repr, ignored))}")
