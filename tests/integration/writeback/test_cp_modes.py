"""``cp`` of a cached copy gives the modes that ``cp`` of the original would."""

import os
import shutil
import stat
import tarfile
from pathlib import Path

import pytest

from swarmcache import Client
from swarmcache.writeback.modes import PRIVATE
from tests.support.local_daemons import LocalDaemons
from tests.support.writeback.copies import cp

pytestmark = pytest.mark.slow

DIRECTORIES = {"open": 0o755, "team": 0o750, "team/empty": 0o755, "own": 0o700}
FILES = {"open/a": 0o644, "open/secret": 0o600, "team/tool": 0o750, "own/b": 0o664}


@pytest.fixture(scope="module")
def client(tmp_path_factory):
    with LocalDaemons(tmp_path_factory.mktemp("modes")) as local:
        local.start_tracker()
        with Client(local.start_daemon().socket) as client:
            yield client


@pytest.fixture
def original(tmp_path):
    umask = os.umask(0o022)
    (top := tmp_path / "original").mkdir()
    for name, mode in DIRECTORIES.items():
        (top / name).mkdir(mode)
    for name, mode in FILES.items():
        (top / name).write_text(name)
        (top / name).chmod(mode)
    yield top
    os.umask(umask)


def modes(top):
    paths = [top, *top.rglob("*")]
    return {str(each.relative_to(top)): stat.S_IMODE(each.stat().st_mode) for each in paths}


def test_the_result_has_the_modes_of_the_original_and_of_what_a_job_added(client, original):
    copy, result = Path(client.get(original, strict=True)), original.with_name("result")
    (copy / "out").mkdir(0o750)
    (copy / "out/log").touch(0o640)

    outcomes = cp(copy, result, register=False)
    outcomes += cp(copy / "open/a", result / "single", register=False)

    assert modes(result) == modes(original) | {"out": 0o750, "out/log": 0o640, "single": 0o644}
    assert not [each for each in outcomes if each.error or each.notes]


def test_without_their_originals_the_files_are_private(client, original):
    copy, result = Path(client.get(original, strict=True)), original.with_name("result")
    shutil.rmtree(original / "open")

    outcomes = cp(copy, result, register=False)

    assert modes(result / "open") == {".": 0o755, "a": 0o600, "secret": 0o600}
    assert [each.notes for each in outcomes if each.notes] == [[PRIVATE]] * 2


@pytest.mark.parametrize(("name", "mode"), [("open/secret", 0o600), ("team/tool", 0o700)])
@pytest.mark.parametrize("give_name", [os.rename, os.link, shutil.copy])
def test_a_copy_under_another_name_gives_a_private_result(client, original, give_name, name, mode):
    copy, result = client.get(original / name, strict=True), original.with_name("result")
    give_name(copy, f"{copy}.old")

    [outcome] = cp(f"{copy}.old", result, register=False)

    assert (stat.S_IMODE(result.stat().st_mode), outcome.notes) == (mode, [PRIVATE])


@pytest.mark.parametrize("name", FILES)
def test_a_renamed_writable_copy_gives_the_mode_of_its_original(client, original, name):
    copy = Path(client.get(original, writable=[name], strict=True))
    renamed = (copy / name).rename(copy / "renamed")

    cp(renamed, result := original.with_name("result"), register=False)

    assert stat.S_IMODE(result.stat().st_mode) == FILES[name]


@pytest.mark.as_root
def test_a_writable_copy_of_a_daemon_under_another_account_gives_a_private_result(client, original):
    copy = Path(client.get(original, writable=["secret"], strict=True), "open/secret")
    renamed = copy.rename(copy.with_name("renamed"))
    os.chown(renamed, 60001, -1)
    renamed.chmod(0o666)

    cp(renamed, result := original.with_name("result"), register=False)

    assert stat.S_IMODE(result.stat().st_mode) == 0o600


def test_the_result_of_an_unpacked_archive_is_open(client, original):
    with tarfile.open(archive := original.with_suffix(".tar"), "w") as tar:
        tar.add(original / "open/a", "sub/a")

    cp(client.extract(archive), result := original.with_name("result"), register=False)

    assert modes(result) == {".": 0o755, "sub": 0o755, "sub/a": 0o444}


def test_a_sticky_directory_outside_a_cache_keeps_its_mode(original):
    original.chmod(0o1700)

    cp(original, result := original.with_name("result"), register=False)

    assert modes(result) == modes(original)


def test_what_a_job_has_closed_in_a_copy_stays_closed(client, original):
    copy, result = Path(client.get(original, writable=["*"], strict=True)), original.with_name("r")
    (copy / "open/secret").replace(copy / "open/a")
    (copy / "own/b").chmod(0o660)
    (copy / "team").chmod(0o700)

    cp(copy, result, register=False)

    expected = {"open": 0o755, "open/a": 0o600, "own/b": 0o660, "team": 0o700}
    assert expected.items() <= modes(result).items()
