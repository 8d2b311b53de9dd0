"""Each kind of reservation counts fully against each limit, on a disk that nothing else uses."""

import os
from types import SimpleNamespace

import pytest

from swarmcache.chunks import FileVersion
from swarmcache.engine.layout.object_files import INODES_PER_COPY
from swarmcache.errors import NoSpace, ReasonCode
from swarmcache.store.room.space import (
    OVERHEAD_BYTES,
    UNCOUNTED_INODES,
    UNCOUNTED_MAX_BYTES,
    Demand,
    Reservation,
    SpaceAccount,
    SpaceLimits,
    UserLimits,
    inodes_needed,
)

MIB = 1 << 20
WANTED = FileVersion(b"/nfs/wanted", 0, 0)


def a_disk(**changes):
    """A disk of 1000 MiB and 1000 inodes, with 800 of each free."""
    figures = {"f_frsize": MIB, "f_blocks": 1000, "f_bavail": 800, "f_files": 1000, "f_favail": 800}
    return SimpleNamespace(**figures | changes)


def limits(min_free_percent=0, max_usage_percent=100, user_max_bytes=1000 * MIB):
    return SpaceLimits(
        lambda whole: whole * min_free_percent // 100,
        lambda whole: whole * max_usage_percent // 100,
        min_age_s=0,
        users=UserLimits(lambda _: user_max_bytes, unlimited="site"),
    )


@pytest.fixture
def account(tmp_path, monkeypatch):
    """An account with 10 copies and 127 MiB, all of them Ann's.

    It has 2 replicas, 2 downloads, 2 batches with 5 files, and an eviction for 1 more.
    """
    monkeypatch.setattr(os, "fstatvfs", lambda _: a_disk())
    index = SimpleNamespace(
        complete=True,
        totals=lambda: (2, 3 * MIB),
        usage=lambda: [("ann", 2, 3 * MIB)],
        charges_of=lambda _: [(b"small", MIB), (b"large", 2 * MIB)],
    )
    fd = os.open(tmp_path, os.O_RDONLY)
    account = SpaceAccount(fd, limits(), index)

    for version_id, size_bytes in [(b"a", 4 * MIB), (b"b", 8 * MIB)]:
        (tmp_path / version_id.hex()).touch()
        account.partials[version_id] = account.unallocated[version_id] = size_bytes
        account.requesters[version_id] = "ann"
    account.open_paths = lambda: [b"/nfs/a", b"/nfs/b"]

    account.batches[Reservation({}, inodes=10, user="ann")] = (16 * MIB, 2)
    account.batches[Reservation({}, inodes=20, user="ann")] = (32 * MIB, 3)
    other = FileVersion(b"/nfs/other", 0, 0)
    account.evicting_for = Demand(other, 64 * MIB, inodes=40, files=1, user="ann")
    yield account
    os.close(fd)


def refusal_above(account, field, most, **fields):
    """Check that ``most`` is the largest demand that is admitted. Returns the next one's error."""
    fields = {"version": WANTED, "size_bytes": 0, "files": 1} | fields
    account.check(Demand(**fields | {field: most}))
    with pytest.raises(NoSpace) as refused:
        account.check(Demand(**fields | {field: most + 1}))
    return refused.value


def test_max_usage_counts_all_bytes_that_are_stored_or_reserved(account):
    account.limits = limits(max_usage_percent=50)
    room_bytes = (500 - 127) * MIB - (10 + 1) * OVERHEAD_BYTES - UNCOUNTED_MAX_BYTES

    assert "cache.max_usage leaves" in str(refusal_above(account, "size_bytes", room_bytes))


def test_min_free_counts_all_bytes_that_may_still_be_written(account):
    account.limits = limits(min_free_percent=30)
    room_bytes = (800 - 300 - 124) * MIB - UNCOUNTED_MAX_BYTES

    assert "cache.min_free leaves" in str(refusal_above(account, "size_bytes", room_bytes))


def test_max_usage_counts_the_inodes_of_all_copies(account):
    account.limits = limits(max_usage_percent=60)

    refusal = refusal_above(account, "files", 600 // INODES_PER_COPY - 10)

    assert f"{INODES_PER_COPY} more than cache.max_usage" in str(refusal)


def test_min_free_counts_all_inodes_that_may_still_be_created(account):
    account.limits = limits(min_free_percent=30)
    reserved = 10 + 20 + 40 + inodes_needed(account.open_paths())

    refusal = refusal_above(account, "inodes", 800 - 300 - reserved - UNCOUNTED_INODES)

    assert "needs 1 more than cache.min_free" in str(refusal)


def test_a_demand_has_the_room_of_its_own_eviction(account):
    own = account.evicting_for.version
    reserved = 10 + 20 + inodes_needed(account.open_paths())

    refusal_above(account, "size_bytes", (800 - 60) * MIB - UNCOUNTED_MAX_BYTES, version=own)
    refusal_above(account, "inodes", 800 - reserved - UNCOUNTED_INODES, version=own)


@pytest.mark.parametrize(
    ("user", "listed", "copies", "taken_mib"),
    [("ann", set(), 10, 127), ("ann", {b"large"}, 9, 125), ("ben", set(), 0, 0)],
)
def test_a_users_limit_counts_their_own_unlisted_copies(account, user, listed, copies, taken_mib):
    account.limits = limits(user_max_bytes=200 * MIB)
    account.listed_replicas = lambda: listed
    room_bytes = (200 - taken_mib) * MIB - (copies + 1) * OVERHEAD_BYTES

    refusal = refusal_above(account, "size_bytes", room_bytes, user=user)

    assert refusal.reason_code is ReasonCode.USER_LIMIT


def test_a_users_limit_spares_the_site_and_what_is_exempt(account):
    account.limits = limits(user_max_bytes=1)

    account.check(Demand(WANTED, MIB, user="site"))
    account.check(Demand(WANTED, MIB, user="ann", exempt_bytes=MIB))


def test_a_download_reserves_only_what_it_has_not_written(account, tmp_path):
    (tmp_path / b"discarded".hex()).touch()
    assert account.unallocated_now(b"discarded") == 0

    partial = tmp_path / b"a".hex()
    partial.write_bytes(os.urandom(MIB))
    assert account.unallocated_now(b"a") == 4 * MIB - 512 * partial.stat().st_blocks

    account.unallocated[b"a"] = 1
    assert account.unallocated_now(b"a") == 0

    partial.unlink()
    assert account.unallocated_now(b"a") == 0


@pytest.mark.parametrize(
    "figures",
    [{"f_blocks": 0}, {"f_files": 0, "f_favail": 0}, {"f_favail": -1}, {"f_favail": 1001}],
)
def test_a_disk_without_an_inode_table_has_no_limit_on_inodes(figures):
    assert min(limits().inode_room(a_disk(**figures), copies=10**6, reserved=10**6)) > 0


@pytest.mark.parametrize("free", [0, 1000])
def test_a_full_or_empty_inode_table_keeps_its_limit(free):
    assert min(limits().inode_room(a_disk(f_favail=free), copies=0, reserved=free + 1)) < 0


def test_only_whole_inodes_are_kept_free():
    _, room = limits(min_free_percent=10).inode_room(a_disk(f_files=1005), copies=0, reserved=0)

    assert room == 800 - 100 - UNCOUNTED_INODES


def test_without_an_eviction_the_limits_hold_and_an_excess_shows(account):
    account.evicting_for = None
    account.limits = limits(max_usage_percent=1, user_max_bytes=MIB)

    assert account.excess_files() == 9 - 10 // INODES_PER_COPY
    assert account.over_user_limit(Demand(WANTED, MIB, user="ben")) == OVERHEAD_BYTES
    refusal_above(account, "size_bytes", 0, files=0)


@pytest.mark.parametrize(
    ("percents", "freed_bytes"),
    [((30, 100), 63 * MIB), ((0, 50), 63 * MIB + 9 * OVERHEAD_BYTES)],
)
@pytest.mark.parametrize("taken_bytes", [0, MIB])
def test_a_request_is_too_large_only_if_an_empty_cache_would_refuse_it(
    account, percents, freed_bytes, taken_bytes
):
    account.limits = limits(*percents)

    for excess_bytes in (freed_bytes, freed_bytes + 1):
        more_bytes = account.room_bytes() + excess_bytes - taken_bytes
        with pytest.raises(NoSpace) as refused:
            account.check(Demand(WANTED, more_bytes, taken_bytes=taken_bytes))

        assert refused.value.refusal.is_too_large == (excess_bytes > freed_bytes)
