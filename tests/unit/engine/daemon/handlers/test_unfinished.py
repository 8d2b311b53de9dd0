"""Who may remove the chunks that a download has left."""

import os
from random import Random

import pytest

from swarmcache.chunks import CHUNK_SIZE_MIN_BYTES, FileVersion
from swarmcache.disk import Cache
from swarmcache.engine.daemon.transfers.files import FileTransfers
from swarmcache.engine.logic.node.state import NodeState
from swarmcache.engine.wire.control import NodeAddress
from swarmcache.tools.cache.unfinished import UnfinishedFiles
from tests.support.daemon_context import a_context
from tests.support.disk_helpers import open_cache

FILE = FileVersion(b"/nfs/model", 1000, 7)


@pytest.fixture
async def unfinished(cache, tmp_path):
    """Ada's download of the file has ended, after another of hers, on the second of two disks."""
    first = open_cache(tmp_path / "first")
    state = NodeState(NodeAddress("m:1", 2), Random(1))
    context = a_context(lambda _: None, cache=Cache([first, cache]), state=state)
    for file in (FileVersion(b"/other", 1000, 7), FILE):
        cache.downloads.begin(file, CHUNK_SIZE_MIN_BYTES, "ada").close()
    yield UnfinishedFiles(context, FileTransfers(context, io=None), even_pinned=False)
    context.threads.close()
    first.close()


@pytest.mark.parametrize(
    ("path", "user", "goes"),
    [
        ("/nfs", "ada", True),
        ("/nfs/model", None, True),
        ("/nfs/mod", None, False),
        ("/nfs", "bob", False),
        ("{cache}/ada/nfs", "ada", True),
        ("{cache}/ada/nfs", "bob", False),
        ("{cache}/bob/nfs", None, False),
    ],
)
async def test_chunks_are_removed_for_their_user_or_an_admin(unfinished, cache, path, user, goes):
    removed = await unfinished.remove_at(os.fsencode(path.format(cache=cache.path)), user)

    assert removed == [FILE] * goes
    assert cache.partials.knows(FILE.version_id) != goes


async def test_chunks_that_are_recent_or_pinned_stay(unfinished, cache):
    assert not await unfinished.remove(lambda _: True, None, unused_s=3600)

    cache.listing.pin(FILE.version_id, 1000)
    assert not await unfinished.remove_at(b"/nfs", None)


@pytest.mark.parametrize(("user", "is_listed"), [("ada", True), (None, True), ("bob", False)])
async def test_chunks_are_listed_for_their_user_or_an_admin(unfinished, user, is_listed):
    listed = await unfinished.listed_at(b"/nfs", user)

    assert [partial.version for partial in listed] == [FILE] * is_listed
