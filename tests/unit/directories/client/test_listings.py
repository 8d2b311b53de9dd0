"""Listings where every entry has a type, as on a local disk. Proofs are tested on real NFS."""

import os
import random
from contextlib import closing

import pytest

from swarmcache.directories.client import listings
from swarmcache.directories.client.listings import Listed, Listings
from swarmcache.directories.client.root import DIRECTORY


def read(lister, directory, entries_max=10_000):
    fd = os.open(directory, DIRECTORY)
    try:
        with closing(lister.read(fd, 1, entries_max)) as entries:
            return [listed for batch in entries for listed in batch]
    finally:
        os.close(fd)


def fill(directory, count):
    rng, letters = random.Random(count), bytes(set(range(1, 256)) - set(b"/"))
    names = {b"%d" % n + bytes(rng.choices(letters, k=rng.randrange(252))) for n in range(count)}
    for name in names:
        os.mknod(os.path.join(os.fsencode(directory), name))
    return names


@pytest.mark.parametrize("count", [0, 1, 2, 3, 8, 400])
def test_types_in_every_listing_prove_nothing_and_no_name_is_lost(tmp_path, count):
    names = fill(tmp_path, count)

    assert sorted(read(Listings(lambda: None), tmp_path)) == sorted(map(Listed, names))


def test_a_listing_ends_after_its_limit(tmp_path):
    fill(tmp_path, 20)

    assert len(read(Listings(lambda: None), tmp_path, entries_max=5)) == 6


def test_a_mount_that_gives_no_proof_is_soon_listed_plainly(tmp_path, monkeypatch):
    monkeypatch.setattr(listings, "nfs_options", lambda _: [b"vers=4.2"])
    fill(tmp_path, 8)
    lister, tried = Listings(lambda: None), 0

    while lister.may_refresh(1) and tried < 100:
        read(lister, tmp_path)
        tried += 1

    assert tried == listings.FAILURES_MAX
    assert lister.may_refresh(2)


def test_a_directory_that_was_removed_after_its_open_is_empty(tmp_path):
    fd = os.open(tmp_path, DIRECTORY)
    tmp_path.rmdir()
    try:
        assert list(Listings(lambda: None).read(fd, 1, 10)) == []
    finally:
        os.close(fd)
