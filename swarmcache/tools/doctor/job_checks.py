"""Says whether ``run`` works on this node, and with which disk and network. It creates nothing."""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path

from swarmcache.engine.config import Config
from swarmcache.engine.logic.networks import ranked
from swarmcache.engine.net import interfaces
from swarmcache.errors import LocalError
from swarmcache.run.logic.protocol import NCCL_VARIABLE
from swarmcache.run.mounts import namespace
from swarmcache.run.workspace import places
from swarmcache.system.service.process_setup import lack_of_address_space
from swarmcache.tools.doctor.findings import Found, Note, name_list
from swarmcache.values.locations import NO_JOB, job_of
from swarmcache.values.path_expansion import expand_path
from swarmcache.values.units import rounded_size


def check_job(config: Config) -> Found:
    """Inside a job, yield notes on the disk and the network that ``run`` would choose."""
    if (job := job_of(os.environ)) != NO_JOB:
        yield from _check_disk(config.run.cache_dir, job)
        yield from _check_network(config.run.interface)


def check_namespaces() -> Found:
    if obstacle := namespace.obstacle():
        yield Note(f"run --mount has no effect: {obstacle}; use --data and --env", "this node")


def check_run(config: Config, *, can_mount: bool) -> Found:
    """Yield a note on whether ``run`` can start a daemon of its own here, and mount its copies."""
    if obstacle := _obstacle_to_run(config):
        yield Note(f"run will not cache: {obstacle}", "this node")
    elif can_mount:
        yield Note("run will work, also with --mount", "this node")
    else:
        yield Note("run will work with --data and --env, but not with --mount", "this node")


def _obstacle_to_run(config: Config) -> str | None:
    """Why the daemon of a job could not work on this node; None if it could."""
    if lack := lack_of_address_space():
        return lack

    if not places.socket_places():
        return str(places.lack_of_socket_place())

    candidates = _cache_places(config.run.cache_dir, job_of(os.environ))
    if all(each.problem or each.full for each in candidates):
        return "it finds no local directory with free space; name one with --cache-dir"
    return None


def _cache_places(setting: str | None, job: str) -> list[places.Place]:
    """The places that ``run`` considers for its cache, best first, also unusable ones."""
    found = places.ranked(places.cache_candidates(job, os.environ), job, os.environ, keep=False)
    if setting is not None:
        found.insert(0, _place_of(setting, job))
    return found


def _check_disk(setting: str | None, job: str) -> Found:
    found = _cache_places(setting, job)
    if best := next((each for each in found if not each.problem), None):
        what = f"run puts its cache {'in memory' if best.in_memory else 'on a disk'}"
        free = rounded_size(best.free_bytes)
        yield Note(f"without --cache-dir, {what} with {free} free", name_list([str(best.path)]))
    for each in found:
        if each.problem:
            yield Note(f"run cannot cache here: {each.problem}", name_list([str(each.path)]))


def _place_of(setting: str, job: str) -> places.Place:
    """Examine the directory that ``run.cache_dir`` names.

    ``run`` creates a missing directory, so the nearest one above it counts.
    """
    try:
        path = Path("/", expand_path(setting, os.environ, os.geteuid()))
    except ValueError as error:
        return places.Place(Path(setting), f"expected {error}")
    existing = next(filter(os.path.exists, [path, *path.parents]))
    return replace(places.examine(str(existing), job, os.environ), path=path)


def _check_network(setting: str | None) -> Found:
    found = interfaces.running()
    try:
        default = interfaces.of_host_name(found)
    except LocalError as error:
        yield Note(f"run works on one node only: {error.problem}", "the network interfaces")
        return
    best = ranked(default, found, setting, os.environ.get(NCCL_VARIABLE, ""))
    yield Note(
        "without --interface or --share, run uses the first of these that connects all nodes",
        ", ".join(f"{each.name} ({each.address})" for each in best),
    )
