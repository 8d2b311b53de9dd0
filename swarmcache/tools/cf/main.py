"""``swarmcache cf``: a drop-in replacement for CacheManager's client.

stdout carries only results: exactly one line per FILE, with the path of a verified copy or else the
real path of FILE. Messages go to stderr with the prefixes and wording that scripts search for
(``LOG:``, ``WARN:``, ``ERROR:``).

Exit code 0: the printed path is usable. 1: FILE is missing or unreadable (its path is still
printed), or another operation failed. 3: the path is usable but not cached, and ``cf.strict`` is
set.

Every cache hit imports this module, so keep its imports light (see
``engine/client/local_socket.py``).
"""

from __future__ import annotations

import os

from swarmcache.engine.client.daemon_client import BaseClient
from swarmcache.engine.client.files.source import real_path_of
from swarmcache.engine.client.local_socket import connect
from swarmcache.engine.client.names import may_be_bundle
from swarmcache.engine.commands.signals import run_until_signal
from swarmcache.errors import DaemonUnavailable, UsageError
from swarmcache.system.console import EXIT_FAILED, EXIT_NOT_CACHED, abandon_stdout, print_stderr
from swarmcache.tools.cf.config import CfConfig, read_config
from swarmcache.tools.cf.output import TransferLog, log_not_connected, print_result

TYPE_CHECKING = False  # avoids importing typing

if TYPE_CHECKING:
    from collections.abc import Iterator

    from swarmcache.engine.client.answers import Answer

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


def run_cf(words: list[str]) -> int:
    """Run ``cf`` with these arguments and return the exit code."""
    try:
        arguments = parse(words)
    except UsageError as error:
        print_stderr(f"ERROR: {error}", *USAGE.split("\n"))
        return EXIT_FAILED
    for warning in arguments.warnings:
        print_stderr(warning)
    try:
        return run_until_signal(lambda: _run(arguments), copies=arguments.mode == COPY)
    except BrokenPipeError:
        abandon_stdout()
        return EXIT_FAILED
    except OSError as error:
        print_stderr(f"ERROR: cannot write the result: {error.strerror}")
        abandon_stdout()
        return EXIT_FAILED


def _run(arguments: Arguments) -> int:
    if arguments.mode in (HELP, VERSION):
        from swarmcache.system.version import version_line

        print_stderr(*(USAGE if arguments.mode == HELP else version_line()).split("\n"))
        return EXIT_FAILED
    if arguments.mode == PING:
        return _ping()
    config = read_config(arguments.config_file)
    for warning in config.warnings:
        print_stderr(warning)
    names = [os.fsencode(name) for name in arguments.names]
    with BaseClient() as client:
        if arguments.mode == GET:
            return get_file(client, names[0], arguments, config)
        from swarmcache.tools.cf import actions as cf_actions

        bundle = _bundle_choice(arguments, config)
        if arguments.mode == LOCATE:
            return cf_actions.show_locations(client, names, arguments.limit, bundle)
        if arguments.mode == COPY:
            source, destination = names[:2]
            return cf_actions.copy(
                client, source, destination, register=arguments.register, bundle=bundle
            )
        return cf_actions.show_destination(client, names[0], config)


def _ping() -> int:
    try:
        connect(None, None).check_protocol()
    except DaemonUnavailable as error:
        log_not_connected(str(error))
        return EXIT_FAILED
    return 0


def _bundle_choice(arguments: Arguments, config: CfConfig) -> bool | None:
    """Return whether to treat files as bundles, or None to decide by their names."""
    return False if arguments.bundle is None and config.ignore_bundle else arguments.bundle


def get_file(client: BaseClient, asked: bytes, arguments: Arguments, config: CfConfig) -> int:
    """Print the path of a file's copy, or its real path if it cannot be cached. Raises OSError."""
    real_path = real_path_of(asked)
    shown = os.fsdecode(real_path)
    print_stderr(f"LOG: request: {shown}")
    if not os.path.isfile(real_path):
        print_stderr(f"ERROR: file not found '{shown}'")
        print_result(real_path)
        return EXIT_FAILED
    answer = _get(client, real_path, _bundle_choice(arguments, config), arguments.conjunct)
    if arguments.debug:
        print_stderr(f"DEBUG: {answer!r}")
    print_result(os.fsencode(answer.path))
    if not answer.usable:
        return EXIT_FAILED
    return 0 if answer.cached else not_cached_code()


def _get(client: BaseClient, real_path: bytes, bundle: bool | None, conjunct: bool) -> Answer:
    if may_be_bundle(real_path, bundle):
        from swarmcache.tools.cf.actions import get_bundle

        return get_bundle(client, real_path, bundle=bundle, conjunct=conjunct)
    log = TransferLog(os.fsdecode(real_path))
    (answer,) = client.get_all([real_path], on_progress=log.update)
    log.end(answer)
    return answer


def not_cached_code() -> int:
    """Return the exit code for a path that is usable but not cached."""
    from swarmcache.engine.config.loading import (
        load_setting,  # slow to import, but not on the hit path
    )
    from swarmcache.errors import ConfigError

    try:
        strict = load_setting(("cf", "strict"), os.environ)
    except ConfigError as error:
        print_stderr(f"WARN: {error}")
        return 0
    return EXIT_NOT_CACHED if strict else 0


class Arguments:
    """A parsed command line.

    ``bundle`` is None unless an option sets it. ``limit`` is the maximum number of copies to list
    per file, or None for all. ``warnings`` are lines for stderr.

    ``conjunct``: cache all files of a bundle or none. ``register``: ``-cp`` also caches the file.
    """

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
    """Parse the command line of CacheManager's client. Raises UsageError.

    Options may appear anywhere before ``--``. An unknown option only causes a warning, because
    existing callers rely on that.
    """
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
