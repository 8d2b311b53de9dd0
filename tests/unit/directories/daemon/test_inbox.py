"""The places of an inbox, and their memory."""

import os

from swarmcache.directories.daemon.inbox import Inbox
from swarmcache.engine.wire.snapshot import PACKS_IN_FLIGHT

SIZE_BYTES = 1 << 16


def test_a_place_is_given_out_once_at_a_time_and_few_free_ones_keep_their_pages():
    inbox = Inbox()
    places = list(iter(inbox.take, None))
    assert len({place.offset for place in places}) == len(places) == PACKS_IN_FLIGHT

    for number in range(PACKS_IN_FLIGHT):
        os.pwrite(inbox.fd, bytes([number]) * SIZE_BYTES, places[number].offset)
    copies = [places.pop(0).copy_out(SIZE_BYTES) for _ in range(PACKS_IN_FLIGHT)]

    assert [set(copy) for copy in copies] == [{number} for number in range(PACKS_IN_FLIGHT)]
    assert 512 * os.fstat(inbox.fd).st_blocks == inbox.warm_max * SIZE_BYTES
    assert len(list(iter(inbox.take, None))) == PACKS_IN_FLIGHT
