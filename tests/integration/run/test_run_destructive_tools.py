"""A tool that decides from a mounted copy what to destroy cannot destroy the original.

The copy may be outdated, or on another device. So these jobs would lose data if a write to a mount
ever reached the original; see docs/internals/rejected-designs.md.
"""

import os
import subprocess
import tarfile

import pytest

from tests.support.run.mounts import crowd, put, started
from tests.support.tools import installed

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("user_namespaces")]


def files_below(top):
    return {str(path.relative_to(top.parent)) for path in top.rglob("*") if path.is_file()}


def test_git_checkout_keeps_an_edit_that_the_mount_does_not_show(tmp_path):
    git, model = installed("git"), tmp_path / "code/model.py"
    history = f"""
        git() {{ {git} -c user.name=a -c user.email=a@example.org "$@"; }}
        git init -q; echo one >model.py; git add .; git commit -qm one; git branch first
        echo two >model.py; git commit -qam two
    """
    model.parent.mkdir()
    subprocess.run(["sh", "-ec", history], cwd=model.parent, env={"PATH": os.defpath}, check=True)

    with started(tmp_path, "--mount=code") as job:
        assert job.ask(f"{git} -C code status --short; echo clean") == "clean"
        with model.open("a") as original:
            original.write("edit\n")
        assert job.ask(f"{git} -C code status --short; echo clean") == "clean"

        job.ask(f"{git} -C code checkout -q first")
        job.end()

    assert model.read_text() == "two\nedit\n"


def test_rm_after_tar_with_one_file_system_loses_no_file(tmp_path):
    crowd(tmp_path / "set/frames")
    put(tmp_path / "set", "notes")
    before = files_below(tmp_path / "set")

    with started(tmp_path, "--mount=set") as job:
        assert job.ask("stat -c %d set") != job.ask("stat -c %d set/frames")

        assert job.ask("tar --one-file-system -cf set.tar set; echo $?") == "0"
        job.ask("rm -rf set 2>/dev/null")
        job.end()

    with tarfile.open(tmp_path / "set.tar") as archive:
        archived = set(archive.getnames())
    assert before - archived - files_below(tmp_path / "set") == set()
