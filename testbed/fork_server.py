"""Runs Python programs by forking a process that has already imported swarmcache.

The tests start thousands of servers and commands, and imports are nine tenths of the CPU time of
each start. ``Forked`` and ``run`` replace ``subprocess.Popen`` and ``subprocess.run`` for a command
of the form ``[sys.executable, "-c", CODE, ...]``. The process is a child of the test process, gets
the given streams, environment, directory and user, and runs its exit handlers.

Start a real process where the start-up matters: for what is imported when, for ``PYTHON*`` and
locale variables, for resource limits, and for code that patches a module before others import it.

Run as a program, this file is the fork server. Its standard input is a socket, on which it gets
JSON requests with three descriptors each and replies with process IDs.
"""

import atexit
import contextlib
import ctypes
import functools
import gc
import io
import json
import os
import socket
import subprocess
import sys
import threading
import types
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[1]
# aiohttp loads all CA certificates on import, and no server uses TLS.
NO_CERTIFICATES = {"SSL_CERT_FILE": os.devnull}
PR_SET_CHILD_SUBREAPER = 36  # linux/prctl.h
LENGTH_BYTES = 8
MAIN = "import sys; from swarmcache.cli import main; sys.exit(main())"

_lock = threading.Lock()
_libc = ctypes.CDLL(None, use_errno=True)


class Forked(subprocess.Popen):
    """``user``: also the only group. ``namespaces``: the ``/proc/PID/ns`` of a host in a box."""

    def __init__(
        self,
        command,
        *,
        stdin=None,
        stdout=None,
        stderr=None,
        text=None,
        cwd=None,
        env=None,
        user=None,
        start_new_session=False,
        namespaces=None,
    ):
        from testbed import no_cloud  # the fork server, which runs this file, cannot import it

        python, option, code, *arguments = map(os.fsdecode, command)
        assert (python, option) == (sys.executable, "-c"), command
        status = Path("/proc/self/status").read_text()
        self._request = {
            "code": code,
            "arguments": arguments,
            "environment": no_cloud.completed(os.environ if env is None else env),
            "directory": os.path.abspath(os.fsdecode(cwd or ".")),
            "umask": int(status.partition("Umask:")[2].split()[0], 8),
            "user": user,
            "new_session": start_new_session,
            "namespaces": namespaces,
        }
        super().__init__(command, stdin=stdin, stdout=stdout, stderr=stderr, text=text)

    def _get_handles(self, *streams):
        self._pipes = super()._get_handles(*streams)
        return self._pipes

    def _execute_child(self, *_):
        """Replaces the fork and exec of Popen. The process is orphaned, and adopted by us."""
        stdin, _, _, stdout, _, stderr = self._pipes
        fds = [own if fd == -1 else fd for own, fd in enumerate((stdin, stdout, stderr))]
        request = json.dumps(self._request).encode()
        with _lock:
            server = _fork_server(os.getpid())
            _check(_libc.prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0))
            try:
                socket.send_fds(server, [len(request).to_bytes(LENGTH_BYTES)], fds)
                server.sendall(request)
                reply = server.recv(32)
            except BaseException:  # such as a test's timeout; the next test must not get the reply
                _fork_server.cache_clear()
                raise
            finally:
                _check(_libc.prctl(PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0))
        assert reply.isdigit(), "the fork server has failed; see the captured stderr"
        self.pid, self._child_created = int(reply), True
        self._close_pipe_fds(*self._pipes)


def run(command, *, input=None, capture_output=False, timeout=None, check=False, **options):
    """Like ``subprocess.run``, with the options of ``Forked``."""
    if capture_output:
        options |= {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    if input is not None:
        options["stdin"] = subprocess.PIPE
    with Forked(command, **options) as process:
        try:
            output = process.communicate(input, timeout)
        finally:
            process.kill()
    done = subprocess.CompletedProcess(command, process.returncode, *output)
    if check:
        done.check_returncode()
    return done


@contextlib.contextmanager
def forking_in(module, program):
    """Fork what ``module`` starts as ``[*program, ...]``, for one that cannot import this file."""

    def choosing(real, forked):
        def start(command, **options):
            if command[: len(program)] != program:
                return real(command, **options)
            return forked([sys.executable, "-c", MAIN, *command[len(program) :]], **options)

        return start

    replaced = {"Popen": choosing(subprocess.Popen, Forked), "run": choosing(subprocess.run, run)}
    module.subprocess = types.SimpleNamespace(**vars(subprocess) | replaced)
    try:
        yield
    finally:
        module.subprocess = subprocess


def _check(result):
    if result != 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


@functools.cache
def _fork_server(_pid):
    """One for each process, since only an ancestor can adopt an orphan."""
    ours, theirs = socket.socketpair()
    with theirs:
        server = subprocess.Popen(
            [sys.executable, "-P", __file__],
            stdin=theirs,
            stdout=subprocess.DEVNULL,
            cwd="/",
            env=NO_CERTIFICATES,
        )
    atexit.register(ours.close)
    atexit.register(server.wait)
    atexit.register(server.kill)  # Runs first: a forked test client may hold the socket open.
    return ours


# --- the fork server's own process ----------------------------------------------------------------


def _import_everything():
    """Also what commands import late: another user may be unable to read this checkout."""
    import encodings.idna  # noqa: F401

    import cryptography.hazmat.backends.openssl.backend  # noqa: F401 (the first key imports it)
    import uvloop  # noqa: F401

    import swarmcache.cli
    import swarmcache.directories.client.agent
    import swarmcache.engine.client.by_mount
    import swarmcache.engine.client.directory_options
    import swarmcache.engine.client.parallel_parts
    import swarmcache.engine.config.listing
    import swarmcache.engine.wire.noise
    import swarmcache.inputs.bundle_get
    import swarmcache.peer
    import swarmcache.site_list.driver
    import swarmcache.system.service.logs
    import swarmcache.tools.doctor.checks
    import swarmcache.tracker  # noqa: F401
    from swarmcache.engine.commands import app

    with contextlib.redirect_stdout(io.StringIO()):
        app.run(["--help"])
        app.run(["ls", "--help"])


def _build_decoders():
    """Each is built on its first use, which would otherwise be in every forked process."""
    from swarmcache.engine.wire import control, local
    from swarmcache.errors import BadMessage

    for decode in (
        *(control.decode_to_tracker, control.decode_from_tracker),
        *(local.decode_request, local.decode_cache_answer, local.decode_node_answer),
    ):
        with contextlib.suppress(BadMessage):
            decode(b"")


def _serve():
    """Return a request in the process that is forked for it. The fork server itself exits."""
    with socket.socket(fileno=os.dup(0)) as client:
        while True:
            length, fds, _, _ = socket.recv_fds(client, LENGTH_BYTES, 3)
            if not length:
                sys.exit()
            request = json.loads(client.recv(int.from_bytes(length), socket.MSG_WAITALL))
            reader, writer = os.pipe()
            parent = os.fork()
            if parent == 0:
                os.close(reader)
                _enter(request["namespaces"], "pid_for_children")
                if pid := os.fork():
                    os.write(writer, b"%d" % pid)
                    os._exit(0)
                _set_up(request, fds)
                os.close(writer)
                return request
            for fd in (writer, *fds):
                os.close(fd)
            os.waitpid(parent, 0)  # The test process has now adopted the new process.
            with open(reader, "rb") as pipe:  # It ends when that process is set up.
                client.sendall(pipe.read() or b"fork failed")


def _enter(namespaces, *names):
    for name in names if namespaces else ():
        with open(f"{namespaces}/{name}", "rb") as file:
            _check(_libc.setns(file.fileno(), 0))


def _replace_streams(fds):
    """New file objects too, since the old ones remember whether they can seek."""
    for number, (name, fd) in enumerate(zip(("stdin", "stdout", "stderr"), fds, strict=True)):
        os.dup2(fd, number)
        os.close(fd)
        old = getattr(sys, name)
        buffering = 1 if name == "stderr" or os.isatty(number) else -1
        stream = os.fdopen(number, old.mode, buffering, old.encoding, old.errors, "\n", False)
        setattr(sys, name, stream)
        setattr(sys, f"__{name}__", stream)


def _set_up(request, fds):
    _replace_streams(fds)
    if request["new_session"]:
        os.setsid()
    _enter(request["namespaces"], "net", "uts", "mnt")  # The last one replaces /proc.
    os.chdir(request["directory"])
    os.umask(request["umask"])
    os.environ.clear()
    os.environ.update(request["environment"])
    if (user := request["user"]) is not None:
        os.setgroups([])
        os.setgid(user)
        os.setuid(user)


def _skip_teardown(codes):
    """Freeing all modules takes three times as long as a command. The interpreter still does it if
    there is something to observe: an exception, a thread that runs on, or unwritable output."""
    if codes and isinstance(codes[0], int) and threading.active_count() == 1:
        with contextlib.suppress(OSError, ValueError):
            sys.stdout.flush()
            sys.stderr.flush()
            os._exit(codes[0])


def _main():
    codes = []
    atexit.register(_skip_teardown, codes)  # runs after all other exit handlers
    sys.path.insert(0, str(REPOSITORY))
    gc.disable()
    _import_everything()
    _build_decoders()
    gc.freeze()
    gc.enable()
    request = _serve()
    sys.argv = ["-c", *request["arguments"]]
    try:
        exec(request["code"], {"__name__": "__main__"})
    except SystemExit as end:
        codes.append(end.code)
        raise


if __name__ == "__main__":
    _main()
