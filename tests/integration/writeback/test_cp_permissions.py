"""``cp`` never opens a destination to more users, and spares a write-protected one."""

import errno
import os
import stat
import struct
import tempfile
from contextlib import chdir, nullcontext
from pathlib import Path
from types import SimpleNamespace

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from swarmcache.engine.layout.user_tree import acl_for
from swarmcache.writeback.file import FileCopy
from swarmcache.writeback.target import WRITE_PROTECTED
from tests.support.disk_helpers import as_stranger
from tests.support.writeback.copies import cp, errors

each_form = pytest.mark.parametrize("source", ["out/file", "out/."])


@pytest.fixture(autouse=True)
def directories():
    """Not in ``tmp_path``, which other users cannot reach."""
    with tempfile.TemporaryDirectory() as top, chdir(top):
        for name in (".", "out", "results"):
            Path(name).mkdir(exist_ok=True)
            Path(name).chmod(0o777)
        yield


@pytest.fixture
def without_root():
    """No file is write-protected for root."""
    cp("out/.", "results")  # imports all modules, which another user may be unable to read
    with as_stranger() if os.geteuid() == 0 else nullcontext():
        yield


def put(path, text, mode):
    (file := Path(path)).unlink(missing_ok=True)
    file.write_text(text)
    file.chmod(mode)
    return file


def mode_of(path):
    return stat.S_IMODE(os.stat(path).st_mode)


@each_form
@settings(max_examples=25, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(new=st.integers(0, 0o77), former=st.integers(0, 0o77), text=st.sampled_from(["a", "bb"]))
def test_a_result_keeps_the_former_rights_that_its_source_allows(source, new, former, text):
    put("out/file", "a", 0o600 | new)
    result = put("results/file", text, 0o600 | former)

    assert errors(cp(source, "results")) == {}

    writers = (new & former & 0o044) >> 1
    assert (result.read_text(), mode_of(result)) == ("a", 0o600 | (new | writers) & former)


@each_form
def test_a_read_only_source_does_not_protect_its_destination(without_root, source):
    result = put("results/file", "first", 0o644)
    for text, mode in (("base", 0o444), ("trained", 0o644)):
        put("out/file", text, mode)

        assert errors(cp(source, "results")) == {}
        assert result.read_text() == text


def team_acl(of_group, team=4242, of_team=6):
    """A POSIX ACL with entries for the owner, the group, a named team, the mask and others."""
    entries = [(1, 6, -1), (4, of_group, -1), (8, of_team, team), (16, 6, -1), (32, 0, -1)]
    return struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *each) for each in entries)


@pytest.mark.as_root
@pytest.mark.parametrize(("group", "of_group"), [(0, 6), (4243, 0)])
def test_a_teammates_file_keeps_the_acl_that_the_directory_gives(group, of_group):
    os.setxattr("results", "system.posix_acl_default", team_acl(6))
    os.chown(put("results/file", "older", 0o660), 4001, group)
    put("out/file", "new", 0o640)

    assert errors(cp("out/file", "results")) == {}

    assert os.getxattr("results/file", "system.posix_acl_access") == team_acl(of_group)


@pytest.mark.as_root
def test_an_inherited_acl_admits_nobody_whom_a_teammates_file_kept_out():
    os.setxattr("results", "system.posix_acl_default", team_acl(6))
    os.chown(put("results/file", "older", 0o660), 4001, -1)
    os.setxattr("results/file", "system.posix_acl_access", team_acl(6, of_team=0))
    put("out/file", "new", 0o660)

    cp("out/file", "results")

    assert mode_of("results/file") == 0o600


def test_a_file_that_replaces_a_link_is_as_private_as_what_that_led_to():
    put("out/file", "new", 0o644)
    Path("results/file").symlink_to(put("private", "old", 0o600).absolute())

    cp("out/.", "results")

    assert mode_of("results/file") == 0o600


def test_a_result_inherits_no_acl_that_the_replaced_file_lacked():
    put("out/file", "new", 0o640)
    put("results/file", "older", 0o640)
    os.setxattr("results", "system.posix_acl_default", acl_for(4001))

    cp("out/file", "results")

    assert "system.posix_acl_access" not in os.listxattr("results/file")
    assert mode_of("results/file") == 0o640


@pytest.mark.as_root
def test_another_group_gets_no_rights_if_the_former_cannot_be_kept(monkeypatch):
    def refuse(*_):
        raise OSError(errno.EPERM, os.strerror(errno.EPERM))

    put("out/file", "new", 0o664)
    os.chown(put("results/file", "older", 0o660), -1, 4242)
    monkeypatch.setattr(os, "fchown", refuse)

    cp("out/file", "results")

    assert mode_of("results/file") == 0o600


@each_form
@pytest.mark.parametrize("text", ["old", "published"])
def test_a_write_protected_destination_stays(without_root, source, text):
    result = put("results/file", text, 0o444)
    put("out/file", "new", 0o644)

    assert errors(cp(source, "results")) == {"file": WRITE_PROTECTED}

    assert (result.read_text(), os.listdir("results")) == (text, ["file"])


@pytest.mark.parametrize("exists", [False, True])
def test_a_destination_that_is_protected_during_the_copy_stays(without_root, monkeypatch, exists):
    put("out/file", "new", 0o644)
    if exists:
        put("results/file", "older", 0o644)
    finish = FileCopy._finish

    def publish_and_finish(*arguments):
        put("results/file", "published", 0o444)
        finish(*arguments)

    monkeypatch.setattr(FileCopy, "_finish", publish_and_finish)

    assert errors(cp("out/file", "results")) == {"file": WRITE_PROTECTED}

    assert (Path("results/file").read_text(), os.listdir("results")) == ("published", ["file"])


@each_form
def test_an_identical_write_protected_destination_is_no_error(without_root, source):
    result = put("results/file", "same", 0o444)
    put("out/file", "same", 0o640)

    assert errors(cp(source, "results")) == {}

    assert mode_of(result) == 0o444


@each_form
def test_a_read_only_source_can_be_copied_again(without_root, source):
    for text in ("first", "second"):
        put("out/file", text, 0o444)

        assert errors(cp(source, "results")) == {}
        assert Path("results/file").read_text() == text


@each_form
def test_a_read_only_source_excuses_only_the_users_own_file(without_root, monkeypatch, source):
    put("out/file", "new", 0o444)
    result = put("results/file", "older", 0o444)
    as_another = SimpleNamespace(**vars(os) | {"geteuid": lambda: os.geteuid() + 1})
    monkeypatch.setattr("swarmcache.writeback.file.os", as_another)

    assert errors(cp(source, "results")) == {"file": WRITE_PROTECTED}

    assert result.read_text() == "older"


@pytest.mark.as_root
def test_a_read_only_source_does_not_replace_another_users_file():
    put("out/file", "new", 0o444)
    put("results/file", "older", 0o644)
    cp("out/.", "imports")

    with as_stranger():
        assert errors(cp("out/file", "results")) == {"file": WRITE_PROTECTED}
