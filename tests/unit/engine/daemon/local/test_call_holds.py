"""When the hold of a call begins and ends."""

import pytest

from swarmcache.disk import Cache
from swarmcache.engine.daemon.local import call_holds
from swarmcache.engine.daemon.local.call_holds import CallHolds
from tests.support.engine.daemon.call_holds import CALL, FIRST, SECOND, THIRD, Connection


@pytest.fixture
def whole(cache):
    return Cache([cache])


@pytest.fixture
def holds(whole):
    return CallHolds(whole)


def test_a_hold_lasts_until_the_last_connection_of_its_call_closes(holds, whole):
    one, other = Connection(), Connection()
    holds.join(one, CALL).add([FIRST])
    holds.join(other, CALL).add([FIRST, SECOND])

    other.close()
    assert FIRST in whole.disks.held and SECOND in whole.disks.held

    one.close()
    assert FIRST not in whole.disks.held and SECOND not in whole.disks.held


def test_a_release_ends_the_hold_for_all_connections_and_for_late_lookups(holds, whole):
    one, other = Connection(), Connection()
    holds.join(one, CALL).add([FIRST])
    hold = holds.join(other, CALL)

    holds.release(one, CALL)
    hold.add([SECOND])

    assert not one.carries_call
    assert FIRST not in whole.disks.held and SECOND not in whole.disks.held


def test_another_user_cannot_release_a_hold(holds, whole):
    holds.join(Connection(), CALL).add([FIRST])

    holds.release(Connection(uid=1001), CALL)

    assert FIRST in whole.disks.held


def test_a_connection_keeps_only_its_latest_call_alive(holds, whole):
    connection = Connection()
    holds.join(connection, CALL).add([FIRST])

    holds.join(connection, CALL + 1).add([SECOND])

    assert FIRST not in whole.disks.held and SECOND in whole.disks.held


def test_the_limit_is_for_all_running_calls_of_one_user(holds, whole, monkeypatch):
    monkeypatch.setattr(call_holds, "COPIES_PER_USER_MAX", 1)
    first = Connection()
    holds.join(first, CALL).add([FIRST])
    second_hold = holds.join(Connection(), CALL + 1)

    second_hold.add([SECOND])
    holds.join(Connection(uid=1001), CALL).add([THIRD])
    assert SECOND not in whole.disks.held and THIRD in whole.disks.held

    first.close()
    second_hold.add([SECOND])
    assert SECOND in whole.disks.held


def test_each_copy_counts_towards_the_limit(holds, whole, monkeypatch):
    monkeypatch.setattr(call_holds, "COPIES_PER_USER_MAX", 2)

    holds.join(Connection(), CALL).add([FIRST, SECOND, THIRD])

    assert SECOND in whole.disks.held and THIRD not in whole.disks.held


@pytest.mark.parametrize("returns", [True, False])
def test_min_age_begins_when_a_long_call_returns(holds, cache, returns):
    connection = Connection()
    hold = holds.join(connection, CALL)
    hold.add([FIRST])
    hold.began_s -= 3600

    if returns:
        holds.release(connection, CALL)
    connection.close()

    assert cache.evictor.is_protected(FIRST) == returns


def test_the_files_of_a_long_call_count_as_given_at_its_end(holds, whole, monkeypatch):
    monkeypatch.setattr(call_holds, "RENEW_AFTER_S", 0.0)
    connection = Connection()
    holds.join(connection, CALL).add([FIRST])
    whole.trees.holds.build_only.update([FIRST, SECOND])  # as a build does meanwhile

    holds.release(connection, CALL)

    assert whole.trees.holds.build_only == {SECOND}
