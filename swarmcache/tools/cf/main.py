"""``swarmcache cf``: a drop-in replacement for CacheManager's client.

stdout carries only results: exactly one line per FILE, with the path of a verified copy or else the
real path of FILE. Messages go to stderr with the prefixes and wording that scripts search for
(``LOG:``, ``WARN:``, ``ERROR:``).

Exit code 0: the printed path is usable. 1: FILE is missing or unreadable (its path is still
printed), or another operation failed. 3: the path is usable but not cached, and ``cf.strict`` is
set.

Every cache hit imports this module, so keep its imports light (see
``engine/client/connection/local_socket.py``).
"""

from __future__ import annotations

import os

from swarmcache.engine.client.calls.names import may_be_bundle
from swarmcache.engine.client.connection.local_socket import connect
from swarmcache.engine.client.daemon_client import Client
from swarmcache.engine.client.files.source import real_path_of
from swarmcache.engine.commands.signals import run_until_signal
from swarmcache.errors import DaemonUnavailable, UsageError
from swarmcache.system.console import EXIT_FAILED, EXIT_NOT_CACHED, abandon_stdout, print_stderr
from swarmcache.tools.cf.arguments import (
    COPY,
    GET,
    HELP,
    LOCATE,
    PING,
    USAGE,
    VERSION,
    Arguments,
    parse,
)
from swarmcache.tools.cf.config import CfConfig, read_config
from swarmcache.tools.cf.output import TransferLog, log_not_connected, print_result

TYPE_CHECKING = False  # avoids importing typing
if TYPE_CHECKING:
    from swarmcache.engine.client.answers import Answer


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
    with Client() as client:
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


def get_file(client: Client, asked: bytes, arguments: Arguments, config: CfConfig) -> int:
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


def _get(client: Client, real_path: bytes, bundle: bool | None, conjunct: bool) -> Answer:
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
