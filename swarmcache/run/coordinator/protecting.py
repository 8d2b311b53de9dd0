"""Keeps a job from the writable originals of the ``--data`` inputs that a node has not cached.

A job takes such a path for a copy, which it may edit or remove.
"""

from __future__ import annotations

import os
from itertools import compress

from swarmcache.engine.client.calls.names import may_be_bundle
from swarmcache.run.coordinator.swarm import Swarm
from swarmcache.run.logic import protection
from swarmcache.run.logic.protocol import Input, Options
from swarmcache.run.originals import can_write, members_of


def protect_originals(options: Options, swarm: Swarm) -> protection.Result:
    """Have the nodes mount such originals read-only, and return what came of it."""
    uncached = protection.uncached_inputs(options, swarm.state.inputs)
    if not uncached:
        return protection.Result()

    with swarm.served_in_thread():  # the file server may be slow
        indexes = list(compress(uncached, (can_write(options.inputs[it].path) for it in uncached)))
        edited = [index for index in indexes if _may_be_edited(options.inputs[index], options)]

    refusals = protection.refusals_before_mounts(options, swarm.state.inputs, indexes, edited)
    if refusals or not indexes:
        return protection.Result(refusals)

    swarm.protect(indexes)
    return protection.result_of_mounts(options, swarm.state.inputs, indexes)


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
