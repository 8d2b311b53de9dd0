"""What ``run`` and ``start`` warn of or refuse before the job begins."""

from __future__ import annotations

import os
from collections.abc import Sequence
from itertools import compress

from swarmcache.engine.client.names import may_be_bundle
from swarmcache.run.coordinator.swarm import Swarm
from swarmcache.run.inputs import bypassed
from swarmcache.run.logic import handover
from swarmcache.run.logic.protocol import Input, InputKind, Options, Plan
from swarmcache.run.originals import can_write, members_of
from swarmcache.run.running_daemon import (
    configured_encryption,
    inability_to_encrypt,
    refusal_to_encrypt,
)
from swarmcache.system.console import report


def warn_of_options(command: list[str], options: Options, plan: Plan) -> None:
    """Warn of options that may not do what the user expects."""
    for line in bypassed(command, options.inputs, os.fsdecode(plan.working_directory)):
        report(line)

    has_data = any(each.kind is InputKind.DATA and each.name for each in options.inputs)
    if options.no_wait and has_data:
        report("--no-wait does not apply to --data: the command waits for those copies")

    has_prefetch = any(each.kind is InputKind.DATA and not each.name for each in options.inputs)
    is_shared = has_prefetch or any(each.kind is InputKind.ENVIRONMENT for each in options.inputs)
    if options.writable and is_shared and not plan.daemons:
        report(
            "--writable: with a permanent daemon your jobs on a node share the files of --prefetch"
            " and --env, and one without this option discards the changes"
        )


def encrypts_if_asked(plan: Plan) -> bool:
    """False if ``--encrypt`` is given, but this host or its running daemon cannot meet it.

    The cause is reported. If only the settings require encryption, the job still starts: while a
    cluster converts, the file is ahead of the daemons.
    """
    if not plan.options.encrypt and (plan.daemons or configured_encryption() != "require"):
        return True
    if refusal := inability_to_encrypt() if plan.daemons else refusal_to_encrypt():
        asked = "--encrypt" if plan.options.encrypt else 'cluster.encryption = "require" is not met'
        report(f"{asked}: {refusal}")
    return not (refusal and plan.options.encrypt)


def may_start(inputs: Sequence[Input], nodes: handover.Nodes, *if_not: str) -> bool:
    """Report the inputs' problems, and return whether the job may start.

    ``if_not`` are further lines to print after a refusal.
    """
    refusals = handover.refusals(inputs, nodes)
    for line in [*refusals, *if_not] if refusals else handover.warnings(inputs, nodes):
        report(line)
    return not refusals


def protect_originals(options: Options, swarm: Swarm) -> handover.Protection:
    """Have the nodes mount read-only the writable originals of ``--data`` inputs that they lack.

    A job takes such a path for a copy, which it may edit or remove.
    """
    uncached = handover.uncached_inputs(options, swarm.state.inputs)
    if not uncached:
        return handover.Protection()

    with swarm.served_in_thread():  # the file server may be slow
        indexes = list(compress(uncached, (can_write(options.inputs[it].path) for it in uncached)))
        edited = [index for index in indexes if _may_be_edited(options.inputs[index], options)]

    refusals = handover.refusals_before_mounts(options, swarm.state.inputs, indexes, edited)
    if refusals or not indexes:
        return handover.Protection(refusals)

    swarm.protect(indexes)
    return handover.result_of_mounts(options, swarm.state.inputs, indexes)


def _may_be_edited(given: Input, options: Options) -> bool:
    """Whether ``--writable`` may match an input. A directory is not listed."""
    from swarmcache.run.exclusions import Exclusions  # few jobs get here

    if not options.writable:
        return False
    if os.path.isdir(given.path):
        return Exclusions(options).may_be_writable_in(given.path)
    if may_be_bundle(given.path, None):
        return True
    files = [given.path] if os.path.lexists(given.path) else members_of(given.path)
    return any(map(Exclusions(options).is_writable_file, files))
