"""A request's eviction beside the periodic one."""

from contextlib import closing

from swarmcache.store.room.space import UNCOUNTED_MAX_BYTES
from tests.support.disk_helpers import CHUNK_BYTES, a_file, open_cache, publish


def test_a_request_gets_the_room_that_another_pass_has_just_freed(root, monkeypatch):
    limit_bytes = UNCOUNTED_MAX_BYTES + 60 * CHUNK_BYTES
    with closing(open_cache(root, max_usage=lambda _: limit_bytes, min_age_s=0)) as cache:
        publish(cache, *a_file(40 * CHUNK_BYTES, b"/nfs/old"))
        make_room = cache.evictor.make_room

        def after_another_pass(*arguments):
            make_room(CHUNK_BYTES)
            make_room(*arguments)

        monkeypatch.setattr(cache.evictor, "make_room", after_another_pass)
        version, data = a_file(40 * CHUNK_BYTES, b"/nfs/new")

        assert publish(cache, version, data)
