"""Which requests give way to the file that an iterator has reached."""

from types import SimpleNamespace

import pytest

from swarmcache.engine.daemon.handlers.read_ahead import ReadAhead
from swarmcache.engine.wire.local import Get
from swarmcache.engine.wire.relay import bucket_path
from swarmcache.errors import ReasonCode

OBJECT = bucket_path("store", b"data", b"a")
EARLY = Get(OBJECT, hold=1, streamed=True)
ANN, BOB = 71001, 71002


class Request:
    """A connection whose request keeps ten bytes."""

    def __init__(self, read_ahead, uid=ANN, get=EARLY, is_open=True):
        self.user = SimpleNamespace(uid=uid)
        self.is_open, self.on_closed = is_open, {}
        self.is_released = False
        read_ahead.note(self, get, SimpleNamespace(path=get.path, size_bytes=10), self.release)

    def release(self):
        self.is_released = True


def released(requests):
    return [index for index, request in enumerate(requests) if request.is_released]


def test_the_latest_requests_give_way_first_and_only_as_many_as_needed():
    read_ahead = ReadAhead()
    requests = [Request(read_ahead, uid) for uid in (ANN, ANN, BOB, ANN)]

    assert read_ahead.give_way(ANN, 20, ReasonCode.NO_SPACE)
    assert released(requests) == [2, 3]
    assert read_ahead.give_way(ANN, 99, ReasonCode.NO_SPACE)
    assert released(requests) == [0, 1, 2, 3]
    assert not read_ahead.give_way(ANN, 1, ReasonCode.NO_SPACE)


def test_a_user_at_the_limit_takes_nothing_from_others():
    read_ahead = ReadAhead()
    requests = [Request(read_ahead, uid) for uid in (ANN, BOB, ANN)]

    assert read_ahead.give_way(ANN, 99, ReasonCode.USER_LIMIT)
    assert not read_ahead.give_way(ANN, 99, ReasonCode.USER_LIMIT)
    assert released(requests) == [0, 2]


def test_a_single_missing_byte_takes_a_further_request():
    read_ahead = ReadAhead()
    requests = [Request(read_ahead) for _ in range(3)]

    read_ahead.give_way(ANN, 11, ReasonCode.NO_SPACE)

    assert released(requests) == [1, 2]


def test_a_connection_that_has_closed_gets_no_entry():
    read_ahead = ReadAhead()
    request = Request(read_ahead, is_open=False)

    assert not read_ahead.give_way(ANN, 1, ReasonCode.NO_SPACE)
    read_ahead.forget(request, request.release)  # as the end of its request does


@pytest.mark.parametrize(
    "get",
    [
        Get(b"/data/file", hold=1, streamed=True),
        Get(OBJECT, hold=1, streamed=True, progress=True),
        Get(OBJECT, hold=1),
        Get(OBJECT, streamed=True),
    ],
)
def test_other_requests_never_give_way(get):
    read_ahead = ReadAhead()
    request = Request(read_ahead, get=get)

    assert not read_ahead.give_way(ANN, 1, ReasonCode.NO_SPACE)
    assert not request.is_released


def test_a_request_is_forgotten_when_it_fails_or_its_connection_closes():
    read_ahead = ReadAhead()
    failed, closed, holding = requests = [Request(read_ahead) for _ in range(3)]

    read_ahead.forget(failed, failed.release)
    closed.on_closed[read_ahead]()
    read_ahead.forget(holding, lambda: None)  # its download has ended, and it holds the copy
    read_ahead.give_way(ANN, 99, ReasonCode.NO_SPACE)

    assert released(requests) == [2]
