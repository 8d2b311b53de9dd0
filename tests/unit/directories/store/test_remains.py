"""What takes the place of an evicted copy in which jobs have claims."""

import os
from pathlib import Path

import pytest

from swarmcache.directories.store import remains
from swarmcache.directories.store.remains import DirectoryRemains, replace_replica
from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.logic.claims import Job
from swarmcache.values.locations import BUCKETS_ROOT
from tests.support.directories.cached_trees import ME, Link, Tree, open_cache
from tests.support.disk_helpers import a_file, publish

__all__ = ["open_cache"]  # fixture

JOB = Job(ME.uid, "7")
PATH = b"/nfs/file"
USERS = [User(ME.uid, "first"), User(ME.uid, "second")]


def cached_for_both(cache, path=PATH):
    """The replica of a file that both ``USERS`` have, and their copies."""
    version, data = a_file(10, path)
    publish(cache, version, data, USERS[0])
    copies = [Path(cache.lookups.lookup(version, user)) for user in USERS]
    return cache.index.find(version.version_id), copies


@pytest.mark.parametrize("is_claimed", [False, True])
def test_only_a_claimed_file_becomes_a_link_for_each_of_its_users(cache, is_claimed):
    replica, copies = cached_for_both(cache)
    cache.registry.claims.claim(JOB, ME, [PATH if is_claimed else b"/nfs/other"])

    assert replace_replica(cache.registry, replica, USERS) == []

    assert [copy.is_symlink() for copy in copies] == [is_claimed] * 2


def test_an_object_never_becomes_a_link(cache):
    replica, copies = cached_for_both(cache, BUCKETS_ROOT + b"/bucket/key")
    cache.registry.claims.claim(JOB, ME, [b""])

    replace_replica(cache.registry, replica, USERS)

    assert not any(copy.is_symlink() for copy in copies)


@pytest.mark.parametrize("is_replaced", [False, True])
def test_no_link_takes_the_place_of_a_jobs_own_file_or_of_none(cache, is_replaced):
    replica, (first, second) = cached_for_both(cache)
    cache.registry.claims.claim(JOB, ME, [PATH])
    first.unlink()
    if is_replaced:
        first.write_text("a result")

    replace_replica(cache.registry, replica, USERS)

    assert not first.is_symlink() and first.exists() == is_replaced
    assert os.readlink(bytes(second)) == PATH


def test_the_users_whose_links_found_no_room_are_returned(cache, monkeypatch):
    replica, _ = cached_for_both(cache)
    cache.registry.claims.claim(JOB, ME, [PATH])
    monkeypatch.setattr(remains, "_put_link", lambda *_: False)

    assert replace_replica(cache.registry, replica, USERS) == USERS


def links_after_eviction(cache, files, claimed):
    """The text of each link in the copy of ``/nfs/set``, once its files have been replaced."""
    top = Tree("/nfs/set", files).get(cache)
    (disk,) = cache.trees.disks()
    disk.claims.claim(JOB, ME, claimed)

    DirectoryRemains(disk, *disk.all()).replace_files()

    return {name: os.readlink(top / name) for name in files if (top / name).is_symlink()}


def test_of_a_directory_only_the_claimed_part_becomes_links(open_cache):
    files = {"in/a": b"a", "in/near": Link(b"a"), "in/far": Link(b"../b"), "b": b"b"}

    assert links_after_eviction(open_cache(), files, [b"/nfs/set/in"]) == {
        "in/a": "/nfs/set/in/a",
        "in/near": "a",
        "in/far": "/nfs/set/in/far",  # its target goes
    }


def test_a_link_keeps_an_absolute_target_unless_that_is_in_the_cache(open_cache, tmp_path):
    in_cache = tmp_path / "cache" / ME.name / "nfs/other"
    files = {"out": Link(b"/nfs/other"), "in": Link(bytes(in_cache))}

    links = links_after_eviction(open_cache(), files, [b"/nfs/set"])

    assert links == {"out": "/nfs/other", "in": "/nfs/set/in"}


def test_a_link_that_leaves_the_directory_leads_to_its_original(open_cache):
    links = links_after_eviction(open_cache(), {"up": Link(b"../other")}, [b"/nfs"])

    assert links == {"up": "/nfs/set/up"}
