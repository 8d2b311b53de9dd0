"""Validates the options of ``run``, ``start`` and ``stop``. It needs no typer."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from swarmcache.engine.client.names import SELECTION_ADVICE, has_bucket_scheme
from swarmcache.run.commands import LOADED_S
from swarmcache.run.coordinator.main import run_command, start_swarm, stop_swarm
from swarmcache.run.coordinator.planning import working_directory
from swarmcache.run.coordinator.share import checked_name
from swarmcache.run.inputs import absolute, parse_inputs
from swarmcache.run.logic.protocol import Input, Options
from swarmcache.run.workspace.settings import is_turned_on
from swarmcache.system.console import BadOption, report

START_TIMEOUT_S = 60.0


def prepare_run(
    command: list[str],
    *,
    mount: list[str] | None = None,
    exclude: list[str] | None = None,
    env: list[str] | None = None,
    data: list[str] | None = None,
    extract: list[str] | None = None,
    no_wait: bool = False,
    max_stale: str | None = None,
    writable: list[str] | None = None,
    extract_limit: str | None = None,
    prefetch: list[str] | None = None,
    share: str | None = None,
    encrypt: bool | None = None,
    hosts: str | None = None,
    cache_dir: list[str] | None = None,
    keep_cache: bool = False,
    interface: str | None = None,
    start_timeout: float = START_TIMEOUT_S,
    verbose: bool = False,
) -> Callable[[], int]:
    """Validate the options and return the function that runs the command. Raises BadOption."""
    inputs = parse_inputs(prefetch or [], data or [], extract or [], env or [], mount or [])
    options = _options(inputs, cache_dir, keep_cache, interface, share, encrypt)
    options.no_wait, options.observe = no_wait, is_turned_on("observe", os.environ)
    if exclude and not mount:
        has_url = any(has_bucket_scheme(each.typed) for each in inputs)
        advice = f"; {SELECTION_ADVICE}" if has_url else ""
        raise BadOption("--exclude", f"needs --mount{advice}")
    if "" in (exclude or ()):
        raise BadOption("--exclude", "is empty")
    options.exclude = list(map(os.fsencode, exclude or ()))
    options.working_directory = working_directory()
    for fd in (1, 2) if mount else ():
        with suppress(OSError):
            options.logs.append(os.readlink(b"/proc/self/fd/%d" % fd))

    options.trusts_site_list = max_stale is None
    if max_stale is not None or writable or extract_limit is not None:
        from swarmcache.engine.commands.get.main import directory_options, extract_limit_bytes

        if extract_limit is not None and not extract:
            raise BadOption("--extract-limit", "needs --extract")
        options.extract_limit_bytes = extract_limit_bytes(extract_limit)
        if given := directory_options(max_stale, writable):
            options.max_stale_s, options.writable = given.max_stale_s or 0.0, given.writable

    _warn_of_ignored_cache_dirs(cache_dir or [])
    return partial(
        run_command, command, hosts, options, start_timeout, loaded_s=LOADED_S, verbose=verbose
    )


def prepare_start(
    *,
    prefetch: list[str] | None = None,
    share: str | None = None,
    encrypt: bool | None = None,
    hosts: str | None = None,
    cache_dir: list[str] | None = None,
    keep_cache: bool = False,
    interface: str | None = None,
    start_timeout: float = START_TIMEOUT_S,
) -> Callable[[], int]:
    """Validate the options and return the function that starts the swarm. Raises BadOption."""
    inputs = parse_inputs(prefetch or [], [], [], [])
    options = _options(inputs, cache_dir, keep_cache, interface, share, encrypt)
    _warn_of_ignored_cache_dirs(cache_dir or [])
    return partial(start_swarm, hosts, options, start_timeout)


def prepare_stop() -> Callable[[], int]:
    return stop_swarm


def _options(
    inputs: list[Input],
    cache_dirs: list[str] | None,
    keep_cache: bool,
    interface: str | None,
    share: str | None,
    encrypt: bool | None,
) -> Options:
    if interface is not None and not (interface.isascii() and interface):
        raise BadOption("--interface", "is not an interface name")
    base = absolute(cache_dirs[-1], "--cache-dir") if cache_dirs else None
    return Options(inputs, base, keep_cache, interface, checked_name(share), encrypt)


def _warn_of_ignored_cache_dirs(cache_dirs: list[str]) -> None:
    ignored = [each for each in dict.fromkeys(cache_dirs) if each != cache_dirs[-1]]
    if ignored:
        report(
            f"ignoring --cache-dir {', '.join(ignored)}: a job has only one cache directory,"
            " so the last --cache-dir counts"
        )
