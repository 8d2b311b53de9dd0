"""A user at the limit makes room only among the user's own files."""

from contextlib import ExitStack

from tests.support.disk_helpers import CHUNK_BYTES, write
from tests.support.store.shares import ANN, BEN, Node, file


def test_the_unfinished_download_of_another_user_stays(tmp_path):
    version, data = file(9)
    with ExitStack() as stack:
        node = Node(tmp_path, stack)
        node.open(6, limit=2)
        write(node.cache.begin(version, CHUNK_BYTES, BEN.name), data, 0)

        node.cache.disks.hold(file(2)[0].version_id)  # only an awaited file evicts a download
        node.get(ANN, 0, 1, 2)

        assert node.cached() == [1, 2]
        assert node.cache.disks.all[0].partials.knows(version.version_id)
