"""``swarmcache get --extract --writable``."""

import os
import tarfile
from pathlib import Path

import pytest

from tests.support.local_daemons import LocalDaemons

pytestmark = pytest.mark.slow


def test_a_writable_extraction_belongs_to_one_call(tmp_path):
    (tmp_path / "tree/bin").mkdir(parents=True)
    for name, mode in {"bin/tool": 0o755, "bin/a.cfg": 0o644, "data": 0o644}.items():
        (tmp_path / "tree" / name).write_text("packed")
        (tmp_path / "tree" / name).chmod(mode)
    (tmp_path / "tree/link.cfg").symlink_to("data")
    with tarfile.open(tmp_path / "tree.tar", "w") as archive:
        archive.add(tmp_path / "tree", ".")

    def extract(*options):
        done = node.run("get", "--extract", *options, tmp_path / "tree.tar")
        assert (done.returncode, done.stderr) == (0, b"")
        return Path(os.fsdecode(done.stdout).removesuffix("\n"))

    with LocalDaemons(tmp_path) as local:
        local.start_tracker()
        node = local.start_daemon("a", "[cache]\nmax_usage = '90%'\nmin_free = 0\n")
        shared = extract()
        first, second = (extract("--writable=bin/t*", "--writable=*.cfg") for _ in range(2))
        (first / "bin/tool").write_text("edited")

        assert extract() == shared
        modes = [(second / n).stat().st_mode & 0o700 for n in ("bin/tool", "bin/a.cfg", "data")]
        assert modes == [0o700, 0o600, 0o400]
        assert [(top / "bin/tool").read_text() for top in (shared, second)] == ["packed"] * 2
