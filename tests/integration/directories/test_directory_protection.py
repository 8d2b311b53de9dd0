"""What keeps a cached directory from being evicted. ``forget`` evicts whatever it may."""

import os
import shutil
import subprocess
import sys
import time
from contextlib import contextmanager
from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from swarmcache import Client
from swarmcache.store.files.open_paths import UsedPaths
from testbed.box import wait_until
from tests.support.local_daemons import LocalDaemons

pytestmark = pytest.mark.slow

ODD_NAMES = ["my data", "lr=0.1,bs=32", "2026-12-26T10:00", "it's", 'a"b;c', "a\nb", "a\rb"]


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with LocalDaemons(tmp_path_factory.mktemp("protection")) as local:
        local.start_tracker()
        yield local.start_daemon("a", "[cache]\nmax_usage = '90%'\nmin_free = 0\n")


@pytest.fixture
def client(node):
    """A client without claims, which would hide the other protections."""
    with Client(node.socket) as client:
        client.connections.claims = False
        yield client


def put(path, content="x"):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(content)
    return path


def evict(node, path):
    node.wait_until_idle()
    return node.run("forget", "--unused-for", "0", path)


def job(*paths):
    """A process that only names paths, in one variable."""
    environment = {"PATH": os.defpath, "DATA": ":".join(paths)}
    return subprocess.Popen(["cat"], stdin=subprocess.PIPE, env=environment)


def test_a_named_copy_stays_whatever_characters_its_path_has(node, client, tmp_path):
    copies = [client.get(put(tmp_path / name / "f").parent, strict=True) for name in ODD_NAMES]
    unused = client.get(put(tmp_path / "plain/f").parent, strict=True)

    with job(*copies, f"{unused}2"):
        evict(node, tmp_path)

    assert [each for each in copies if not Path(each, "f").exists()] == []
    assert not Path(unused).exists()


@pytest.mark.parametrize("rest", ["", "/file", ":/other", " --flag", "'", ", b", ". Next"])
def test_a_path_is_named_unless_another_name_only_begins_like_it(rest):
    assert b"/cache/data" in UsedPaths({}, {b"X=/cache/data2:/cache/data" + rest.encode(): 1})
    assert b"/cache/data" not in UsedPaths({}, {b"/cache/data2 /cache/data.old /cache/data-b": 1})


def test_a_mapped_file_keeps_a_copy_with_a_line_break_in_its_path(node, client, tmp_path):
    copy = client.get(put(tmp_path / "a\nb\rc/f").parent, strict=True)
    script = "import mmap, os, sys; f = open(os.read(0, 9999), 'rb')\n"
    script += "m = mmap.mmap(f.fileno(), 0, prot=mmap.PROT_READ); os.closerange(3, 99)\n"
    script += "print(flush=True); sys.stdin.read(); os._exit(0)"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 0}

    with subprocess.Popen([sys.executable, "-c", script], **pipes) as process:
        process.stdin.write(os.fsencode(f"{copy}/f"))
        process.stdout.readline()
        evict(node, tmp_path)

    assert Path(copy, "f").exists()


def test_what_a_job_added_goes_with_the_last_copy_that_covers_it(node, client, tmp_path):
    inner = put(tmp_path / "outer/inner/f").parent
    added = put(Path(client.get(inner, strict=True), "added"))
    wait_until(lambda: time.time() > added.stat().st_ctime + 1.1, 10, "a clearly later time")
    client.get(inner.parent, strict=True)

    assert node.run("rm", inner.parent).returncode == 0
    assert not added.exists()


@contextmanager
def pinned(node, path):
    assert node.run("pin", path).returncode == 0
    yield
    assert node.run("unpin", path).returncode == 0


@pytest.mark.parametrize(
    ("how", "kind"),
    [*product(["pin", "hold", "use"], ["plain", "conda"]), ("pin", "packed"), ("use", "packed")],
)
def test_an_environment_keeps_its_base_python(node, client, tmp_path, how, kind):
    python = put(tmp_path / "base/bin/python3.11")
    put(tmp_path / "base/lib/python3.11/os.py")
    if kind == "conda":
        (tmp_path / "base/conda-meta").mkdir()
    venv = put(tmp_path / "venv/pyvenv.cfg", f"home = {python.parent}\n").parent
    (venv / "bin").mkdir()
    (venv / "bin/python").symlink_to(python)
    if kind == "packed":
        venv = Path(shutil.make_archive(venv, "tar", venv))
    layer = client.env(venv, strict=True)
    library = (Path(layer, "bin/python").resolve().parents[1] / "lib/python3.11/os.py").resolve()
    assert library.is_relative_to(node.cache_dir)
    protect = {
        "pin": lambda: pinned(node, venv),
        "hold": lambda: client.hold(venv, strict=True),
        "use": lambda: job(layer),
    }

    with protect[how]():
        evict(node, tmp_path)
        assert library.exists()

    evict(node, tmp_path)
    assert not library.exists()


def test_a_copy_keeps_the_copy_that_a_link_of_its_source_leads_to(node, client, tmp_path):
    data = client.get(put(tmp_path / "data/f").parent, strict=True)
    # A link is kept as it is only if it leads to another file system.
    with TemporaryDirectory(dir="/dev/shm") as project:
        Path(project, "data").symlink_to(data)
        copy = client.get(project, strict=True)
    if not Path(copy, "data").is_symlink():
        pytest.skip("the cache is in memory too")

    with job(copy):
        evict(node, tmp_path)

    assert Path(copy, "data/f").exists()


def test_the_path_that_env_prints_can_be_pinned(node, tmp_path):
    put(tmp_path / "env/conda-meta/history", "")
    printed = node.run("env", "--strict", tmp_path / "env").stdout.decode().strip()

    assert [node.run(command, printed).returncode for command in ("pin", "unpin")] == [0, 0]
