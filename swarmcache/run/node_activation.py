"""Activates a packed environment on a node, if the coordinator's host is not one of the nodes.

Only the nodes have unpacked the archive, and its scripts may call its programs. One agent runs them
in a child process, with the coordinator's variables, and sends the result in several ``Reply``.
"""

from __future__ import annotations

import os
import resource
import signal
import sys
import tempfile
from collections.abc import Callable
from contextlib import suppress

import msgspec

from swarmcache.errors import LocalError
from swarmcache.run.activation import activated
from swarmcache.run.job import Context
from swarmcache.run.processes import die_with
from swarmcache.run.reports import send_reply
from swarmcache.values.fs_encoding import fsdecoded, fsencoded

_OUTPUT_MAX_BYTES = 1 << 16


class _Request(msgspec.Struct):
    """The environment's path, the job's program, and what the scripts inherit.

    ``descriptors`` has the soft and the hard limit on open files.
    """

    prefix: bytes
    program: bytes
    environ: dict[bytes, bytes]
    descriptors: tuple[int, int]
    umask: int


class _Result(msgspec.Struct):
    """What the activation scripts have printed and set, or else the error.

    ``limits`` has only the changed limits. ``has_program``: the job's program is in the archive.
    """

    output: bytes = b""
    error: bytes = b""
    environ: dict[bytes, bytes] = {}
    limits: dict[int, tuple[int, int]] = {}
    umask: int | None = None
    has_program: bool = False


def activated_on_node(
    ask: Callable[[bytes], bytes], program: str, prefix: str, context: Context
) -> Context:
    """What ``program`` inherits in the environment at ``prefix``. Raises LocalError.

    ``ask`` sends an ``Activate`` request to a node, and returns its reply.
    """
    # The umask can only be read by setting it.
    os.umask(umask := os.umask(0o077))
    descriptors = context.limits[resource.RLIMIT_NOFILE]
    environ = fsencoded(context.environ)
    request = _Request(os.fsencode(prefix), os.fsencode(program), environ, descriptors, umask)
    result = msgspec.msgpack.decode(ask(msgspec.msgpack.encode(request)), type=_Result)

    if sys.stderr is not None:
        sys.stderr.buffer.write(result.output)
        sys.stderr.flush()
    if result.error:
        raise LocalError(os.fsdecode(result.error))
    if result.has_program:  # this host would run another one of that name
        raise LocalError(
            f"--env: {program} is in the archive, which is unpacked only on the job's nodes, and"
            f" this host is not one of them: put srun or ssh in front of {program}"
        )
    limits = {kind: _allowed(kind, each) for kind, each in result.limits.items()}
    return context._replace(
        environ=fsdecoded(result.environ), limits={**context.limits, **limits}, umask=result.umask
    )


def start_activation(request: bytes, directory: bytes) -> None:
    """In an agent: answer from a child, since the scripts may take any time.

    ``directory``: the job's working directory.
    """
    agent = os.getpid()
    if os.fork():
        return
    try:
        die_with(agent)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})
        with suppress(OSError):
            os.chdir(directory)
        try:
            result = _activate(msgspec.msgpack.decode(request, type=_Request))
        except Exception as error:  # the coordinator waits for a reply
            result = _Result(error=os.fsencode(f"--env: cannot activate it on a node: {error}"))
        send_reply(msgspec.msgpack.encode(result))
    finally:
        os._exit(0)


def _activate(request: _Request) -> _Result:
    """In the agent's child: run the activation scripts, and capture their output."""
    os.umask(request.umask)
    kind, prefix = resource.RLIMIT_NOFILE, os.fsdecode(request.prefix)
    resource.setrlimit(kind, _allowed(kind, request.descriptors))
    with tempfile.TemporaryFile() as output:
        os.dup2(output.fileno(), 2)
        try:
            context = activated(prefix, Context(fsdecoded(request.environ), {}))
        except LocalError as error:
            result = _Result(error=os.fsencode(str(error)))
        else:
            limits = {
                k: each for k, each in context.limits.items() if each != resource.getrlimit(k)
            }
            program = os.path.join(request.prefix, b"bin", request.program)
            has_program = b"/" not in request.program and os.access(program, os.X_OK)
            result = _Result(
                b"", b"", fsencoded(context.environ), limits, context.umask, has_program
            )
        result.output = os.pread(output.fileno(), _OUTPUT_MAX_BYTES, 0)
    return result


def _allowed(kind: int, limits: tuple[int, int]) -> tuple[int, int]:
    """The limits of another host, within this one's hard limit."""
    if (most := resource.getrlimit(kind)[1]) == resource.RLIM_INFINITY:
        return limits
    soft, hard = (most if each == resource.RLIM_INFINITY else min(each, most) for each in limits)
    return soft, hard
