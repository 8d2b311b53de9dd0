"""Makes the plan that ``run`` and ``start`` send to the job's nodes.

It settles once, on the coordinator's host, what the inputs of the job are.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, MutableMapping, Sequence
from contextlib import suppress

from msgspec.structs import replace

from swarmcache.engine.client.files.source import (
    LOCAL_PATH_WINS,
    LOST_SLASH,
    URL_REFUSED,
    is_bucket_url,
    is_mangled_url,
    is_unsupported_url,
)
from swarmcache.engine.client.names import SELECTION_ADVICE, has_bucket_scheme, is_hub_name
from swarmcache.engine.wire.status import Encryption
from swarmcache.errors import SourceUnreadable
from swarmcache.inputs.buckets.bucket_settings import bucket_variables, with_absolute_paths
from swarmcache.run.coordinator import background, slurm
from swarmcache.run.coordinator.hosts import find_launchers
from swarmcache.run.coordinator.invocation import variables_with_originals
from swarmcache.run.coordinator.launcher import Launcher
from swarmcache.run.coordinator.share import advice_to_array, shared
from swarmcache.run.logic.coordinator import Coordinator
from swarmcache.run.logic.phases import PhaseTimes
from swarmcache.run.logic.protocol import Input, InputKind, Options, Plan
from swarmcache.run.running_daemon import (
    configured_encryption,
    has_permanent_daemon,
    protocol_mismatch,
)
from swarmcache.system.console import report
from swarmcache.values.locations import job_of, sockets_meant_by, swarm_owner, swarm_prefix

_RECENT_WORK_SEARCH_MAX_S = 20.0


def prepare(hosts: str | None, options: Options) -> tuple[Plan, list[Launcher]]:
    """The plan and its launchers, of which there are none if there is nothing to do."""
    uid = os.geteuid()
    drop_other_jobs_socket(os.environ)
    daemons = not _has_daemon()
    if not daemons and (mismatch := protocol_mismatch()):
        report(f"this job starts daemons of its own, because {mismatch}")
        daemons = True
    configured = configured_encryption()
    if daemons and configured == "require" and options.encrypt is None:
        options = replace(options, encrypt=True)

    stays = daemons or options.hands_over or options.no_wait
    needed = daemons or bool(options.inputs) or options.encrypt  # each node checks its daemon
    # Invalid hosts are an error in any case.
    launchers = (
        find_launchers(hosts, os.environ, daemons=daemons, stays=stays)
        if needed or hosts is not None
        else []
    )

    is_alone = sum(len(launcher.nodes) for launcher in launchers) == 1
    if not is_alone:  # each node may have another earlier state
        options = replace(options, trusts_site_list=False)

    inputs = _resolved(options.inputs)
    has_urls = any(each.is_url for each in inputs)
    for_buckets = with_absolute_paths(bucket_variables(os.environb), working_directory())
    plan = Plan(
        name=f"{swarm_prefix(uid)}{swarm_owner(os.environ, os.getsid(0))}-{os.urandom(4).hex()}",
        job=job_of(os.environ),
        secret=os.urandom(32).hex().encode(),
        options=replace(options, inputs=inputs, recent_work=_recent_work(options)),
        alone=is_alone,
        environ=[
            (variable, value)
            for variable, value in os.environb.items()
            if variable.startswith(b"SWARMCACHE_") or variable in (b"TMPDIR", b"SLURM_TMPDIR")
        ],
        memory_bytes=slurm.memory_bytes(os.environ),
        swarms_per_node=slurm.swarms_per_node(os.environ),
        daemons=daemons,
        working_directory=working_directory(),
        bucket_environ=list(for_buckets.items()) if has_urls else None,
        encryption=_encryption(options, configured, is_alone=is_alone),
        has_reader=_has_reader(),
    )
    return plan, launchers if needed else []


def _has_reader() -> bool:
    """Whether what the job writes to stderr can be read."""
    try:
        return not os.path.samestat(os.fstat(2), os.stat(os.devnull))
    except OSError:
        return False


def _encryption(options: Options, configured: Encryption | None, *, is_alone: bool) -> Encryption:
    """The mode of the job's own daemons. It is chosen here, as the nodes' settings may differ."""
    if options.encrypt is not None:
        return "require" if options.encrypt else "off"
    if configured is not None:
        return configured
    stays_on_loopback = is_alone and options.share is None
    return "off" if stays_on_loopback else "require"


def coordinator_for(
    plan: Plan, start_timeout_s: float, times: PhaseTimes | None = None
) -> Coordinator:
    """Create the state machine, with a plan for the shared swarm if ``--share`` applies.

    A daemon that is running already shares with all its peers, with or without ``--share``.
    """
    if plan.options.share is None:
        return Coordinator(plan, start_timeout_s, advice_to_array(os.environ), times)
    if plan.daemons:
        plan = shared(plan, plan.options.share, os.environ, start_timeout_s)
    return Coordinator(plan, start_timeout_s, times=times)


def working_directory() -> bytes:
    """The path of the working directory, or nothing if that has been removed."""
    with suppress(OSError):
        return os.getcwdb()
    return b""


def drop_other_jobs_socket(environ: MutableMapping[str, str]) -> None:
    """Remove ``SWARMCACHE_SOCKET`` if it is inherited from the swarm of another job."""
    if not sockets_meant_by(environ.get("SWARMCACHE_SOCKET", ""), environ, os.geteuid()):
        del environ["SWARMCACHE_SOCKET"]


def _has_daemon() -> bool:
    """Whether a daemon outlasts this command: the site's, the user's, or that of ``start``."""
    if (coordinator := background.connect()) is not None:
        coordinator.close()
        return True
    return has_permanent_daemon()


def _resolved(inputs: Sequence[Input]) -> list[Input]:
    """Recognise packed environments, and pin each ``hf://`` name to a commit.

    An unreadable ``hf://`` input or an unsupported URL is reported and dropped, unless it has a
    NAME that the job uses. Raises SourceUnreadable, LocalError.
    """
    result = [
        replace(given, kind=InputKind.PACKED_ENVIRONMENT)
        if given.kind is InputKind.ENVIRONMENT and os.path.isfile(given.path)
        else given
        for given in _with_supported_urls(inputs)
    ]
    if not any(is_hub_name(given.path) for given in result):
        return result
    from swarmcache.run.hub import pinned

    # The job's environment may set HF_HOME or a token when it is activated.
    environ = variables_with_originals([e for e in result if not is_hub_name(e.path)], os.environ)
    usable = []
    for given in result:
        try:
            usable.append(pinned(given, environ) if is_hub_name(given.path) else given)
        except SourceUnreadable as error:
            if given.name:
                raise
            report(f"{given.option}: {error}")
    return usable


def _with_supported_urls(inputs: Sequence[Input]) -> Iterator[Input]:
    """Give each ``s3://`` input its URL as the path, and report and drop other URLs.

    Raises SourceUnreadable for one with a NAME.
    """
    for given in inputs:
        if has_bucket_scheme(given.typed) and given.kind in (InputKind.DATA, InputKind.ARCHIVE):
            if is_bucket_url(given.typed):
                yield replace(given, path=given.typed)
                continue
            report(f"{given.option}: {os.fsdecode(given.typed)!r}: {LOCAL_PATH_WINS}")

        problem = _problem_of_url(given)
        if not problem:
            yield given
            continue

        refusal = f"{given.option}: {os.fsdecode(given.typed)!r}: {problem}"
        if given.name:
            raise SourceUnreadable(refusal)
        report(refusal)


def _problem_of_url(given: Input) -> str:
    """Why an input is a URL that cannot be used. Empty for a path."""
    if is_mangled_url(given.typed):
        return LOST_SLASH
    if not is_unsupported_url(given.typed):
        return ""
    if given.kind is InputKind.MOUNT and has_bucket_scheme(given.typed):
        return f"{URL_REFUSED}; with --data, {SELECTION_ADVICE}"
    return URL_REFUSED


def _recent_work(options: Options) -> list[bytes]:
    """Find the recently changed entries of mounted projects, which the nodes need not copy.

    A project is a mounted directory that contains the working directory. After
    ``_RECENT_WORK_SEARCH_MAX_S``, the entries found so far are returned.
    """
    mounts = [given.path for given in options.inputs if given.kind is InputKind.MOUNT]
    if not mounts:
        return []

    from swarmcache.engine.client.threads import TimedOut, call, side_by_side
    from swarmcache.run.mounts.recent_work import RecentWork

    found: list[bytes] = []

    def search(_: object) -> None:
        named = set(side_by_side(os.path.realpath, filter(os.path.isabs, mounts)))
        for root in sorted(filter(options.is_project, named)):
            found.extend(RecentWork(options.working_directory).at_source(root, named))

    with suppress(TimedOut):
        call(search, mounts, _RECENT_WORK_SEARCH_MAX_S)
    return found.copy()  # the abandoned thread may still add to it
