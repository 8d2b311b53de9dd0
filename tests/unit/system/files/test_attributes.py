"""The rights that an ACL leaves to a copy."""

import os

import pytest

from swarmcache.system.files import attributes
from swarmcache.system.files.attributes import (
    GROUP,
    GROUP_OBJ,
    MASK,
    OTHER,
    USER,
    USER_OBJ,
    rights_of,
)


@pytest.mark.parametrize(
    ("named", "group", "mask", "other", "expected"),
    [
        ((USER, 6), 0, 6, 0, 0o600),
        ((USER, 6), 4, 6, 4, 0o644),
        ((USER, 4), 6, 6, 4, 0o664),
        ((USER, 4), 6, 4, 0, 0o640),
        ((USER, 0), 6, 6, 4, 0o600),
        ((GROUP, 0), 6, 6, 4, 0o660),
        ((USER, 4), 7, 7, 5, 0o675),
        ((GROUP, 4), 7, 7, 5, 0o675),
        ((USER, 6), 0, 6, 4, 0o604),
    ],
)
def test_a_copy_admits_nobody_whom_the_acl_keeps_out(tmp_path, named, group, mask, other, expected):
    entries = sorted([(USER_OBJ, 6), named, (GROUP_OBJ, group), (MASK, mask), (OTHER, other)])
    acl = b"".join(attributes.ACL_ENTRY.pack(*entry, os.getuid()) for entry in entries)
    (file := tmp_path / "file").touch()
    os.setxattr(file, attributes.ACL_NAME, attributes.ACL_HEADER + acl)
    status = file.stat()

    assert rights_of(status.st_mode, status.st_gid, bytes(file)).mode == expected


def test_a_file_without_an_acl_keeps_the_rights_of_its_group(tmp_path):
    (file := tmp_path / "file").touch()
    file.chmod(0o640)
    status = file.stat()

    assert rights_of(status.st_mode, status.st_gid, bytes(file)).mode == 0o640


@pytest.mark.parametrize("mode", [0o600, 0o644, 0o755])
def test_no_acl_is_read_unless_the_group_has_more_rights_than_others(tmp_path, mode):
    assert rights_of(mode, os.getgid(), bytes(tmp_path / "absent")).mode == mode
