"""The meeting place of ``run --share`` on a real directory, with the quirks of network clients."""

import errno
import os
import stat
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from swarmcache.errors import DirectoryUnusable
from swarmcache.membership import meeting_place
from swarmcache.membership.logic.sharing import VACANT, Term
from swarmcache.membership.meeting_place import UNUSED_S, MeetingPlace
from swarmcache.system.private_secret import read_secret
from swarmcache.values.protocol_numbers import NETWORK_PROTOCOL


@pytest.fixture
def home(tmp_path):
    return tmp_path / "state" / "share"


@pytest.fixture
def place(home):
    return MeetingPlace(str(home), "sweep")


def at_once(function, arguments):
    with ThreadPoolExecutor(16) as threads:
        return list(threads.map(function, arguments))


def test_jobs_that_start_at_once_get_one_private_secret(home):
    secrets = at_once(read_secret, [str(home)] * 16)

    assert len(set(secrets)) == 1 and len(secrets[0]) == 32
    assert os.listdir(home) == ["secret"]
    assert [stat.S_IMODE(each.stat().st_mode) for each in (home, home / "secret")] == [0o700, 0o600]


@pytest.mark.parametrize(("name", "mode"), [(".", 0o750), (".", 0o702), ("secret", 0o640)])
def test_a_secret_that_is_open_to_others_is_not_used(home, name, mode):
    read_secret(str(home))
    (home / name).chmod(mode)

    with pytest.raises(DirectoryUnusable, match=f"has mode 0{mode:o}, so it is open to other"):
        read_secret(str(home))


def test_another_users_place_is_not_used(home, place, monkeypatch):
    place.latest()
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)

    for call in (lambda: read_secret(str(home)), place.latest):
        with pytest.raises(DirectoryUnusable, match="belongs to uid"):
            call()


def test_a_truncated_secret_is_not_used(home):
    read_secret(str(home))
    (home / "secret").write_bytes(b"")

    with pytest.raises(DirectoryUnusable, match="is corrupt"):
        read_secret(str(home))


def test_of_many_bids_one_wins_and_all_learn_which(place):
    assert place.latest() == Term(0, VACANT)

    for number in (1, 2):
        results = at_once(place.bid, [Term(number, f"node{each}:1") for each in range(16)])

        assert set(results) == {place.latest()} and results[0].number == number
        assert os.listdir(place.path) == [str(number)]


def test_a_late_bid_of_a_removed_term_loses(place):
    for number in (1, 2, 3):
        place.bid(Term(number, "a:1"))

    assert place.bid(Term(2, "late:1")) == Term(3, "a:1")
    assert os.listdir(place.path) == ["3"]


def test_a_vacant_term_and_foreign_entries_are_read(place):
    place.bid(Term(1, VACANT))
    os.mkdir(f"{place.path}/notes")
    assert place.latest() == Term(1, VACANT)

    os.mkdir(f"{place.path}/2")

    assert place.latest() == Term(2, "not a link")
    assert place.bid(Term(3, "a:1")) == Term(3, "a:1")


def failing(number, first=lambda *_, **__: None):
    def call(*arguments, **options):
        first(*arguments, **options)
        raise OSError(number, os.strerror(number))

    return call


def test_a_bid_that_nfs_sends_twice_still_wins(place, monkeypatch):
    place.bid(Term(1, "a:1"))
    monkeypatch.setattr(os, "symlink", failing(errno.EEXIST, first=os.symlink))

    assert place.bid(Term(2, "b:1")) == Term(2, "b:1")
    assert os.listdir(place.path) == ["2"]


def test_stale_caches_neither_hide_a_lost_bid_nor_make_it_an_error(place, monkeypatch):
    place.bid(Term(1, "a:1"))
    monkeypatch.setattr(os, "listdir", lambda _: [])
    assert place.bid(Term(1, "b:1")) == Term(1, "a:1")

    monkeypatch.setattr(os, "readlink", failing(errno.ENOENT))

    assert place.bid(Term(1, "b:1")) == Term(1, None)


@pytest.mark.parametrize("number", [errno.EROFS, errno.EDQUOT, errno.EPERM])
def test_a_failed_bid_is_an_error_only_if_no_other_has_won(place, monkeypatch, number):
    place.bid(Term(1, "a:1"))
    monkeypatch.setattr(os, "symlink", failing(number))

    assert place.bid(Term(1, "b:1")) == Term(1, "a:1")
    with pytest.raises(OSError, match=os.strerror(number)):
        place.bid(Term(2, "b:1"))


def test_a_secret_that_a_negative_lookup_cache_hides_is_waited_for(home, monkeypatch):
    secret, real_open, hidden = read_secret(str(home)), os.open, [1, 2]

    def cached_open(path, *arguments, **options):
        if path == "secret" and hidden and hidden.pop():
            raise FileNotFoundError
        return real_open(path, *arguments, **options)

    monkeypatch.setattr(os, "open", cached_open)
    monkeypatch.setattr(meeting_place.time, "sleep", lambda _: None)

    assert read_secret(str(home)) == secret
    assert os.listdir(home) == ["secret"]


def test_a_full_disk_leaves_no_secret(home, monkeypatch):
    monkeypatch.setattr(os, "fsync", failing(errno.ENOSPC))

    with pytest.raises(OSError, match="No space"):
        read_secret(str(home))
    assert os.listdir(home) == []


def test_only_what_is_long_out_of_use_is_pruned(home, place):
    read_secret(str(home))
    for name in ("old", "recent"):
        MeetingPlace(str(home), name).bid(Term(1, "a:1"))
    for name in ("secret.0123456789abcdef", "notes"):
        (home / name).touch()
    for name in set(os.listdir(home)) - {f"recent@{NETWORK_PROTOCOL}.swarm"}:
        os.utime(home / name, (0, time.time() - UNUSED_S - 60))

    place.prune()

    assert sorted(os.listdir(home)) == ["notes", f"recent@{NETWORK_PROTOCOL}.swarm", "secret"]
