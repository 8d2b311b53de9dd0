"""Which parts of a venv's base Python `--mount` copies."""

import tempfile
from pathlib import Path

import pytest

from swarmcache.directories.client.root import FileSystemTypes
from swarmcache.engine.wire.directories import UNNEEDED_MAX
from swarmcache.run.mounts.sources import left_out_of, parts_to_copy


@pytest.fixture
def other_disk(tmp_path):
    if Path("/dev/shm").stat().st_dev == tmp_path.stat().st_dev:
        pytest.skip("needs a second file system")
    with tempfile.TemporaryDirectory(dir="/dev/shm") as directory:
        yield Path(directory).resolve()


def touch(top, *names):
    for name in names:
        (top / name).parent.mkdir(parents=True, exist_ok=True)
        (top / name).touch()


def venv_of(base, directory):
    touch(base, "bin/python3", "lib/python3.11/os.py")
    (directory / "venv/bin").mkdir(parents=True)
    (directory / "venv/bin/python").symlink_to(base / "bin/python3")
    (directory / "venv/pyvenv.cfg").write_text(f"home = {base}/bin")
    return bytes(directory / "venv")


def all_parts(base):
    return [bytes(base / "bin/python3")], {bytes(base / "lib"): []}


def test_a_base_on_the_file_system_of_its_venv_is_copied(tmp_path):
    assert parts_to_copy(venv_of(tmp_path, tmp_path)) == all_parts(tmp_path)


@pytest.mark.parametrize(("fs_type", "is_copied"), [("xfs", False), ("", False), ("nfs4", True)])
def test_a_base_on_another_file_system_is_copied_unless_that_is_local(
    tmp_path, other_disk, monkeypatch, fs_type, is_copied
):
    monkeypatch.setattr(FileSystemTypes, "of", lambda self, device: fs_type)

    parts = parts_to_copy(venv_of(other_disk, tmp_path))

    assert parts == (all_parts(other_disk) if is_copied else ([], {}))


def test_the_library_of_a_local_interpreter_is_copied_if_it_lies_beside_the_venv(
    tmp_path, other_disk
):
    (tmp_path / "lib").mkdir()
    (other_disk / "lib").symlink_to(tmp_path / "lib")

    assert parts_to_copy(venv_of(other_disk, tmp_path)) == ([], {bytes(tmp_path / "lib"): []})


@pytest.mark.parametrize("uses_packages", [False, True])
def test_a_local_library_is_copied_if_the_venv_uses_its_packages_on_the_server(
    tmp_path, other_disk, uses_packages
):
    venv = venv_of(other_disk, tmp_path)
    with open(tmp_path / "venv/pyvenv.cfg", "a") as settings:
        settings.write(f"\ninclude-system-site-packages = {uses_packages}")
    (tmp_path / "packages").mkdir()
    (other_disk / "lib/python3.11/site-packages").symlink_to(tmp_path / "packages")

    assert parts_to_copy(venv) == ([], {bytes(other_disk / "lib"): []} if uses_packages else {})


def test_only_parts_of_a_standard_library_are_left_out(tmp_path):
    touch(tmp_path / "python3.11", "os.py", "test/a", "config-3.11/a", "json/a", "unittest/test/a")
    touch(tmp_path, "pytools/test/a", "python3.11/site-packages/a")
    packages = b"python3.11/site-packages"

    left_out = left_out_of(bytes(tmp_path), [packages])

    assert left_out == [packages, b"python3.11/test", b"python3.11/config-3.11"]


@pytest.mark.parametrize("unneeded", [[], [b"python3.11/site-packages"]])
def test_a_library_whose_packages_are_needed_or_missing_stays_whole(tmp_path, unneeded):
    touch(tmp_path / "python3.11", "os.py", "test/a")

    assert left_out_of(bytes(tmp_path), unneeded) == []


def test_of_many_versions_the_packages_and_the_largest_parts_are_left_out(tmp_path):
    versions = [f"python3.{minor}" for minor in range(8, 14)]
    for version in versions:
        touch(tmp_path / version, "os.py", "test/a", "config-3/a", "idlelib/a", "site-packages/a")
    packages = [f"{version}/site-packages".encode() for version in versions]

    left_out = left_out_of(bytes(tmp_path), packages)

    assert len(left_out) == UNNEEDED_MAX
    assert {*packages, *(f"{version}/test".encode() for version in versions)} <= set(left_out)
