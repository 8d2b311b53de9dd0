"""Starts `run` on this machine, with its own daemon or the node's."""

import os
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from tests.support.local_daemons import LocalDaemons

SWARMCACHE = Path(sys.executable).with_name("swarmcache")


@pytest.fixture
def node(tmp_path_factory):
    with LocalDaemons(tmp_path_factory.mktemp("node")) as local:
        local.start_tracker()
        yield local.start_daemon()


def run(directory, *words, socket=None, program=(SWARMCACHE,), **variables):
    environ = {"PATH": os.defpath, "HF_HUB_CACHE": f"{directory}/hub", "HF_HUB_OFFLINE": "1"}
    environ["SWARMCACHE_SOCKET"] = str(socket or directory / "no-daemon")
    command = [*program, "run", f"--cache-dir={directory}/cache", *words]
    return subprocess.run(
        command, env=environ | variables, cwd=directory, capture_output=True, text=True, check=False
    )


def pack(directory):
    (directory / "image").write_text("pixels")
    with tarfile.open(directory / "images.tar", "w") as tar:
        tar.add(directory / "image", "image")


def saved_below(directory):
    """The content of each file that `run` has saved, by its input's name and its own."""
    return {
        path.relative_to(node).as_posix(): os.readlink(path)
        if path.is_symlink()
        else path.read_text()
        for node in directory.glob("swarmcache-saved-*/*")
        for path in node.rglob("*")
        if path.is_symlink() or path.is_file()
    }


@pytest.fixture(params=["own daemon", "permanent daemon"])
def socket(request):
    return request.getfixturevalue("node").socket if request.param == "permanent daemon" else None


LARGE = "x" * (2 << 20)
