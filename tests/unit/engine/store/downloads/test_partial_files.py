"""The removal of partial files."""

from contextlib import closing
from pathlib import Path

from swarmcache.engine.store.downloads import partial_files
from tests.support.disk_helpers import (
    CHUNK_BYTES,
    ME,
    a_file,
    left_in_partial,
    object_of,
    open_cache,
    publish,
)


def test_the_links_to_a_former_replica_are_removed_before_its_files(root, monkeypatch):
    version, data = a_file(2 * CHUNK_BYTES)
    with closing(open_cache(root)) as cache:
        link = Path(publish(cache, version, data)[ME.uid])
        object_of(root, version).touch()
        cache.downloads.begin(version, CHUNK_BYTES).close()
    assert link.exists()

    unlink = partial_files.unlink_if_there

    def unlink_after_the_link(name, fd):
        assert not link.exists()
        unlink(name, fd)

    with closing(open_cache(root)) as cache:
        monkeypatch.setattr(partial_files, "unlink_if_there", unlink_after_the_link)
        assert cache.partials.remove_if_closed(version.version_id)
        monkeypatch.undo()

        assert left_in_partial(root) == []
        assert Path(publish(cache, version, data)[ME.uid]).read_bytes() == data
