"""A client and a daemon with different local protocol numbers refuse each other."""

import json
import pickle
import socket
import subprocess
import sys
from pathlib import Path

import pytest

import swarmcache
from swarmcache import aio
from swarmcache.engine.client import slot
from swarmcache.errors import LocalProtocolMismatch
from swarmcache.system.version import software_version
from swarmcache.values.protocol_numbers import LOCAL_PROTOCOL
from tests.support.inputs.mock_bucket import MockBucket
from tests.support.local_daemons import COMMAND, PATIENCE_S, LocalDaemons
from tests.support.scripted_daemon import HANG_UP, ScriptedDaemon

pytestmark = pytest.mark.slow

OWN = f"swarmcache {software_version()} (protocol {LOCAL_PROTOCOL})"
CAUSE = f"the daemon is swarmcache 9.1.0 (protocol 99), but the client is {OWN}: install one"
AS_LATER_RELEASE = (
    "import swarmcache.values.protocol_numbers as numbers; numbers.LOCAL_PROTOCOL = 99\n"
    "import swarmcache.system.version as version; version.software_version = lambda: '9.1.0'\n"
)


@pytest.fixture(scope="module")
def later(tmp_path_factory):
    """A real daemon of a later release."""
    with LocalDaemons(tmp_path_factory.mktemp("later")) as daemons:
        yield daemons.start_daemon(command=[*COMMAND[:2], AS_LATER_RELEASE + COMMAND[2]])


@pytest.fixture
def files(tmp_path):
    (tmp_path / "tree").mkdir()
    paths = [tmp_path / "tree" / name for name in "abc"]
    for path in paths:
        path.write_text(path.name)
    return paths


def run(node, *words):
    command = [Path(sys.executable).with_name("swarmcache"), *words]
    env = {"SWARMCACHE_SOCKET": str(node.socket), "PATH": "/usr/bin:/bin"}
    return subprocess.run(command, env=env, capture_output=True, text=True, check=False)


@pytest.mark.parametrize(
    "first_line", [b'{"op":"status"}', b'{"op":"hello","protocol":1000,"new":[]}', b"\xff"]
)
def test_the_refusal_keeps_its_form(later, first_line):
    """All releases must be able to read it, so never change these keys."""
    with socket.socket(socket.AF_UNIX) as sock, sock.makefile("rb") as replies:
        sock.settimeout(PATIENCE_S)
        sock.connect(str(later.socket))
        sock.sendall(first_line + b'\n{"op":"status"}\n')
        (refusal,) = map(json.loads, replies)

    assert (refusal["answer"], refusal["protocol"], refusal["version"]) == ("failed", 99, "9.1.0")
    assert ("0.14.0 or older" in refusal["reason"]) == (b"hello" not in first_line)


def test_a_daemon_without_a_number_is_recognized_by_its_refusal(tmp_path, files):
    refusal = b'{"answer":"failed","reason":"not a request"}\n'
    with (
        ScriptedDaemon(tmp_path, lambda _: [refusal, HANG_UP]) as daemon,
        swarmcache.Client(daemon.path) as client,
    ):
        answer = client.get(files[0])

    assert (answer, answer.reason_code) == (str(files[0]), "protocol_mismatch")
    assert "the daemon is swarmcache 0.14.0 or older" in answer.reason


def test_get_prints_the_originals_and_the_cause_once(later, files, tmp_path):
    (bundle := tmp_path / "list.bundle").write_text("".join(f"{file}\n" for file in files))
    asked = [*files, files[0].parent, bundle]

    done = run(later, "get", *asked)

    assert (done.returncode, done.stdout.split()) == (0, list(map(str, asked)))
    assert done.stderr.count(CAUSE) == 1


def test_a_program_gets_the_originals_and_one_warning(later, files):
    program = (
        "import sys, fsspec, swarmcache\n"
        "paths = sys.argv[2:]\n"
        "with swarmcache.Client(sys.argv[1]) as client, client.hold(paths[0]) as held:\n"
        "    assert [held, *client.iter_files(paths[1:])] == paths\n"
        "    answers = client.get_many(paths * 100)\n"
        "assert answers == paths * 100\n"
        "assert {each.reason_code for each in answers} == {'protocol_mismatch'}\n"
        "assert fsspec.filesystem('swarmcache').cat(paths[0]) == b'a'\n"
    )
    command = [sys.executable, "-c", program, later.socket, *files, files[0].parent]
    env = {"SWARMCACHE_SOCKET": str(later.socket)}

    done = subprocess.run(command, env=env, capture_output=True, text=True, check=False)

    assert done.returncode == 0, done.stderr
    (line,) = done.stderr.splitlines()
    assert CAUSE in line


async def test_the_asyncio_client_gets_the_originals(later, files):
    asked = [*files, files[0].parent]
    async with aio.Client(later.socket) as client:
        answers = await client.get_many(asked)

    assert answers == list(map(str, asked))
    assert {each.reason_code for each in answers} == {"protocol_mismatch"}


def test_the_error_names_both_releases_and_survives_pickling(later):
    with swarmcache.Client(later.socket) as client, pytest.raises(LocalProtocolMismatch) as raised:
        client.status()

    error = pickle.loads(pickle.dumps(raised.value))
    assert (error.client_release, error.daemon_release) == (OWN, "swarmcache 9.1.0 (protocol 99)")


def test_a_url_fails_with_the_cause(later, monkeypatch):
    with MockBucket() as bucket, swarmcache.Client(later.socket) as client:
        for name, value in bucket.environ().items():
            monkeypatch.setenv(name, value)
        bucket.put("set/object", b"content")

        for key in ("set/object", "set/"):
            with pytest.raises(swarmcache.NotCached, match="protocol 99") as raised:
                client.get(bucket.url(key))
            assert raised.value.reason_code == "protocol_mismatch"


def test_cp_copies_without_waiting_for_a_restart(later, files, tmp_path, monkeypatch):
    monkeypatch.setattr(slot, "RESTART_WAIT_S", 3600.0)

    with swarmcache.Client(later.socket) as client:
        client.cp(files[0], tmp_path / "copy")

    assert (tmp_path / "copy").read_text() == "a"


@pytest.mark.parametrize("words", ["status", "ls", "doctor", "cf --ping"])
def test_other_commands_fail_with_the_cause(later, words):
    done = run(later, *words.split())

    assert done.returncode != 0
    assert "the daemon is swarmcache 9.1.0 (protocol 99)" in done.stdout + done.stderr
    assert "install one release for both" in done.stdout + done.stderr


def test_start_warns_and_lets_the_job_go_on(later):
    done = run(later, "start")

    assert done.returncode == 0
    assert f"read the originals, unless it uses 'swarmcache run': {CAUSE}" in done.stderr


def test_the_admin_learns_of_refused_clients(tmp_path):
    with LocalDaemons(tmp_path) as daemons:
        node = daemons.start_daemon()
        for _ in range(3):
            with socket.socket(socket.AF_UNIX) as sock:
                sock.connect(str(node.socket))
                sock.sendall(b'{"op":"status"}\n')
                assert sock.recv(1000)

        assert node.status()["node"]["fallbacks"]["protocol_mismatch"] == 3
        assert node.said().count("refusing a client of") == 1


def test_run_starts_daemons_of_its_own(later, files, tmp_path):
    get = [Path(sys.executable).with_name("swarmcache"), "get", "--strict", files[0]]

    done = run(later, "run", "--interface=lo", "--cache-dir", tmp_path / "cache", "--", *get)

    assert done.returncode == 0, done.stderr
    assert done.stdout.startswith(f"{tmp_path}/cache/")
    assert done.stderr.count(CAUSE) == 1
