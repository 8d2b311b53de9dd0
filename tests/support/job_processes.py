"""Jobs as forked processes that run functions for a test, possibly as another user.

job = Job(socket, uid)
job.start(request, "get", [path], None)     # calls request(client, "get", [path], None)
answers = job.result()
"""

from __future__ import annotations

import functools
import importlib
import multiprocessing
import os
import pkgutil
import select
import signal
import traceback
import warnings

import swarmcache.engine.client
from swarmcache.api import Client
from swarmcache.errors import SwarmcacheError
from tests.support.directories.edited_tree import look, look_below

TIMEOUT_S = 40.0
JOB_MARK = b"written by a job"


class Job:
    def __init__(self, socket, uid=None):
        _import_client()
        self._pipe, theirs = multiprocessing.Pipe()
        with warnings.catch_warnings():  # pytest-xdist has a thread, which the child does not use
            warnings.simplefilter("ignore", DeprecationWarning)
            self._pid = os.fork()
        if not self._pid:
            try:
                self._pipe.close()
                _serve(theirs, socket, uid)
            finally:
                os._exit(1)
        theirs.close()

    def start(self, function, *arguments):
        self._pipe.send((function, arguments))

    def result(self):
        assert self._pipe.poll(2 * TIMEOUT_S), "a job does not answer"
        failure, result = self._pipe.recv()
        assert not failure, failure
        return result

    def call(self, function, *arguments):
        self.start(function, *arguments)
        return self.result()

    def interrupt(self):
        """End ``read_throughout``, and return its result."""
        self._pipe.send(None)
        return self.result()

    def kill(self):
        if not self._pipe.closed:
            os.kill(self._pid, signal.SIGKILL)
            os.waitpid(self._pid, 0)
            self._pipe.close()


@functools.cache
def _import_client():
    """Another user may be unable to read this checkout or this Python."""
    modules = pkgutil.walk_packages(swarmcache.engine.client.__path__, "swarmcache.engine.client.")
    for name in (*(module.name for module in modules), "bz2", "gzip", "lzma", "encodings.idna"):
        importlib.import_module(name)


def _serve(pipe, socket, uid):
    if uid is not None:
        os.setgroups([])
        os.setgid(uid)
        os.setuid(uid)
    os.chdir("/")
    client = Client(socket)
    client.connections.claims = False  # or nothing could be evicted while the test runs
    client.pipe, client.kept = pipe, []
    while True:
        function, arguments = pipe.recv()
        try:
            pipe.send(("", function(client, *arguments)))
        except Exception:
            pipe.send((traceback.format_exc(), None))


# --- what jobs do -----------------------------------------------------------------------------


def request(client, how, paths, max_stale_s):
    """For each path, the path of its copy and "", or else None and the reason."""
    try:
        if how == "extract":
            answers = [client.extract(paths[0], TIMEOUT_S)]
        elif how == "env":
            answers = [client.env(paths[0], TIMEOUT_S, max_stale_s=max_stale_s)]
        else:
            answers = client.get_many(paths, TIMEOUT_S, max_stale_s=max_stale_s)
    except SwarmcacheError as error:
        return [(None, str(error))] * len(paths)
    return [(each.path, "") if each.cached else (None, each.reason) for each in answers]


def hold(client, path):
    """Hold a copy until the job ends; False if there is none."""
    try:
        client.kept.append(client.hold(path, TIMEOUT_S, strict=True))
    except SwarmcacheError:
        return False
    return True


def read(_, top, follow=False):
    return look_below(top, follow)


def read_throughout(client, tops, paths, pause_s):
    """Open the paths, and all that is listed below ``tops``, again and again until interrupted.

    Returns each pair of a path and a content that was seen.
    """
    seen = set()
    while True:
        last = select.select([client.pipe], [], [], pause_s)[0]
        listed = {
            f"{directory}/{name}"
            for top in tops
            for directory, _, names in os.walk(top)
            for name in names
        }
        seen.update((path, look(path).content) for path in listed.union(paths))
        if last:
            client.pipe.recv()
            return seen


def edit(_, path, how):
    """Change a file as a careless job would; False if that is not permitted."""
    try:
        if how == "delete":
            os.unlink(path)
        elif how == "chmod":
            os.chmod(path, os.stat(path).st_mode ^ 0o111)
        elif how in ("add", "replace"):
            with open(f"{path}.job", "wb") as file:
                file.write(JOB_MARK)
            try:
                os.rename(f"{path}.job", path)
            except OSError:
                os.unlink(f"{path}.job")
                raise
        else:
            mode = os.stat(path).st_mode
            os.chmod(path, mode | 0o200)
            with open(path, "ab" if how == "append" else "r+b") as file:
                file.write(JOB_MARK)
            os.chmod(path, mode)
    except OSError:
        return False
    return True
