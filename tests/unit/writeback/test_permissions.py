"""What a copy allows where it replaces another user's or group's file. It needs no root."""

import errno
import os
import struct
from types import SimpleNamespace

import pytest

from swarmcache.writeback.permissions import POSIX, Permissions


def acl_of(mode, group):
    """An ACL whose mask is in the group bits of ``mode``. Its named user may do anything."""
    entries = [(1, mode >> 6, -1), (2, 7, os.geteuid()), (4, group, -1)]
    entries += [(16, mode >> 3 & 7, -1), (32, mode & 7, -1)]
    return struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)


@pytest.fixture
def replace(tmp_path, monkeypatch):
    """Returns the copy's mode, its ACL and the notes."""

    def replace(source, former, *, owner="own", group="same", acl=None, inherits=False, link=False):
        old, new, notes = tmp_path / "old", tmp_path / "new", []
        for path in (old, new):
            path.unlink(missing_ok=True)
            path.touch(0o600 if path == old else 0o700)
        try:
            for path in [old] * (acl is not None) + [new] * inherits:
                os.setxattr(path, POSIX, acl_of(former, acl))
        except OSError as error:
            pytest.skip(f"no ACLs: {error}")

        def fchown(*_):
            if group != "settable":
                raise PermissionError(1, "not permitted")

        monkeypatch.setattr(os, "fchown", fchown)
        uid, gid = new.stat().st_uid + (owner != "own"), new.stat().st_gid + (group != "same")
        status = SimpleNamespace(st_mode=former, st_uid=uid, st_gid=gid)
        with new.open() as file:
            place = SimpleNamespace(path=bytes(old), former=None if link else status)
            place.behind_link = lambda: status
            Permissions(place, file.fileno(), notes.append).apply(source)
        has_acl = POSIX in os.listxattr(new)
        return new.stat().st_mode & 0o777, has_acl and os.getxattr(new, POSIX), len(notes)

    return replace


@pytest.mark.parametrize(
    ("source", "former", "owner", "group", "expected", "notes"),
    [
        (0o664, 0o640, "own", "same", 0o640, 0),
        (0o640, 0o660, "other", "same", 0o660, 0),
        (0o640, 0o640, "own", "settable", 0o640, 0),
        (0o640, 0o660, "other", "settable", 0o600, 0),
        (0o754, 0o775, "other", "settable", 0o764, 0),
        (0o666, 0o664, "own", "foreign", 0o644, 1),
        (0o777, 0o713, "own", "foreign", 0o711, 1),
        (0o666, 0o604, "other", "foreign", 0o600, 1),
    ],
)
def test_the_mode_of_a_replacement(replace, source, former, owner, group, expected, notes):
    assert replace(source, former, owner=owner, group=group) == (expected, False, notes)


def test_ones_own_acl_stays_with_its_group_only(replace):
    assert replace(0o644, 0o660, acl=0) == (0o660, acl_of(0o660, 0), 0)
    assert replace(0o666, 0o660, acl=6, group="foreign") == (0o600, False, 1)


def test_another_users_acl_is_dropped_unless_the_directory_gives_it(replace):
    assert replace(0o666, 0o660, acl=0, owner="other") == (0o600, False, 1)

    inherited = {"owner": "other", "inherits": True}
    assert replace(0o644, 0o664, acl=6, **inherited) == (0o664, acl_of(0o664, 6), 0)
    assert replace(0o666, 0o664, acl=0, group="foreign", **inherited) == (
        0o660,
        acl_of(0o660, 0),
        1,
    )


def test_a_copy_in_place_of_a_link_opens_no_more_than_the_links_target(replace):
    assert replace(0o666, 0o660, link=True)[0] == 0o660
    assert replace(0o666, 0o664, link=True, group="foreign")[0] == 0o644
    assert replace(0o666, 0o660, link=True, acl=0)[0] == 0o600


def test_an_acl_that_cannot_be_read_closes_the_copy(replace, monkeypatch):
    def fail(*_, **__):
        raise OSError(errno.EIO, "I/O error")

    monkeypatch.setattr(os, "getxattr", fail)

    assert replace(0o666, 0o660) == (0o600, False, 1)
