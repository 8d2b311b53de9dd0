"""The scan of ``partial/`` when a cache directory is opened."""

from contextlib import closing
from pathlib import Path

from swarmcache.storage.downloads import partial_files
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
    files = [a_file(2 * CHUNK_BYTES, path) for path in (b"/nfs/a", b"/nfs/b")]
    with closing(open_cache(root)) as cache:
        links = [Path(publish(cache, *file)[ME.uid]) for file in files]
        for version, _ in files:
            object_of(root, version).touch()
            cache.begin(version, CHUNK_BYTES).close()
    assert all(map(Path.exists, links))

    unlink = partial_files.unlink_if_there

    def unlink_after_the_links(name, fd):
        assert not any(map(Path.exists, links))
        unlink(name, fd)

    monkeypatch.setattr(partial_files, "unlink_if_there", unlink_after_the_links)
    monkeypatch.setattr(partial_files, "PARTIAL_AGE_MAX_S", -3600.0)
    open_cache(root).close()
    monkeypatch.undo()

    with closing(open_cache(root)) as cache:
        assert left_in_partial(root) == []
        for version, data in files:
            assert Path(publish(cache, version, data)[ME.uid]).read_bytes() == data
