"""The mode, group and owner of copies."""

import stat
from itertools import product

import pytest

from swarmcache.system.logic.copy_modes import (
    NO_ID,
    Account,
    CopyAttributes,
    CopyModes,
    Rights,
    needs_own_version,
    source_mode,
)

TEAM, OTHER_TEAM = 50, 51
ROOT, ANN, BEN = Account(0), Account(1000, [TEAM]), Account(1001, [OTHER_TEAM])


def rights(mode, group=TEAM, kind=stat.S_IFREG):
    return Rights(source_mode(kind | mode), group)


@pytest.mark.parametrize(
    ("original", "shared", "editable", "in_another_group"),
    [
        (0o600, 0o400, 0o600, 0o600),
        (0o660, 0o440, 0o660, 0o600),
        (0o664, 0o444, 0o664, 0o644),
        (0o604, 0o404, 0o604, 0o600),
        (0o444, 0o444, 0o444, 0o444),
        (0o000, 0o400, 0o400, 0o400),
        (0o050, 0o550, 0o550, 0o500),
        (0o6755, 0o555, 0o755, 0o755),
    ],
)
def test_a_file_has_the_mode_and_group_of_its_original(
    original, shared, editable, in_another_group
):
    file = (rights(original), bool(original & 0o111))

    assert CopyModes(ANN).of_file(*file) == CopyAttributes(shared, TEAM)
    assert CopyModes(ANN, editable=True).of_file(*file) == CopyAttributes(editable, TEAM)
    assert CopyModes(BEN, editable=True).of_file(*file) == CopyAttributes(in_another_group)


def test_a_scan_without_modes_gives_readable_copies():
    assert CopyModes(ROOT).of_file(Rights(), executable=False) == CopyAttributes(0o444)
    assert CopyModes(ROOT).owner_for(Rights(), BEN) == NO_ID


def test_a_writable_file_belongs_to_its_reader():
    found = CopyModes(ROOT).of_writable_file(rights(0o440), False, ANN)

    assert found == CopyAttributes(0o640, TEAM, ANN.uid)


@pytest.mark.parametrize(
    ("daemon", "reader", "expected"),
    [
        (ANN, ANN, CopyAttributes(0o2775, TEAM)),
        (BEN, BEN, CopyAttributes(0o755)),
        (ROOT, ANN, CopyAttributes(0o2775, TEAM, ANN.uid)),
        (ROOT, BEN, CopyAttributes(0o775, TEAM, BEN.uid)),
    ],
)
def test_a_directory_is_setgid_only_for_a_member_of_its_group(daemon, reader, expected):
    assert CopyModes(daemon).of_directory(rights(0o2575, kind=stat.S_IFDIR), reader) == expected


def granted(mode, group, account):
    return mode >> 3 & 7 if group in account.groups else mode & 7


def test_no_copy_is_more_open_than_its_original_and_its_reader_can_read_it():
    for mode, daemon, reader in product(range(0o1000), (ROOT, ANN, BEN), (ANN, BEN)):
        modes = CopyModes(daemon, editable=daemon is not ROOT)
        owner = modes.owner_for(rights(mode), reader)
        copy = modes.of_file(rights(mode), bool(mode & 0o111), owner)
        group = OTHER_TEAM if copy.group == NO_ID else copy.group

        assert not granted(copy.mode, group, reader) & ~granted(mode, TEAM, reader)
        if daemon is ROOT:
            assert (owner == NO_ID) == bool(granted(copy.mode, group, reader) & 4)


def test_a_replica_that_belongs_to_a_reader_is_that_of_no_other():
    for mode, owner_uid in product(range(0o1000), (0, ANN.uid, BEN.uid)):
        seen = [(rights(mode).for_reader(each.uid, owner_uid), each) for each in (ROOT, ANN, BEN)]
        sharers = [(its, each) for its, each in seen if not needs_own_version(its, owner_uid, each)]
        owners = {CopyModes(ROOT).owner_for(*sharer) for sharer in sharers}

        assert len(sharers) == 1 or owners == {NO_ID}


@pytest.mark.parametrize(
    ("mode", "apart"), [(0o600, [ROOT, BEN]), (0o640, [BEN]), (0o604, [ANN]), (0o644, [])]
)
def test_only_readers_who_cannot_use_the_common_replica_get_their_own(mode, apart):
    readers = [ROOT, ANN, BEN]

    assert [each for each in readers if needs_own_version(rights(mode), ANN.uid, each)] == apart


def test_an_originals_owner_gets_roots_file_just_if_they_can_read_and_execute_it_as_before():
    for mode, owner in product(range(0o400, 0o1000), (ANN, BEN)):
        needed = mode >> 6 & 0o5
        is_enough = granted(mode, TEAM, owner) & needed == needed
        original = rights(mode).for_reader(owner.uid, owner.uid)

        assert CopyModes(ROOT).owner_for(original, owner) == (NO_ID if is_enough else owner.uid)
