"""Which users may remove the chunks that a daemon finds when it starts."""

import pytest

from tests.support.disk_helpers import CHUNK_BYTES, a_file, left_in_partial, open_cache, write
from tests.support.local_daemons import LocalDaemons
from tests.support.users import BEN

pytestmark = [pytest.mark.slow, pytest.mark.as_root]


def test_an_ordinary_user_neither_removes_nor_sees_chunks_from_before_a_restart(root):
    source = root.parent / "private" / "model"
    version, data = a_file(3 * CHUNK_BYTES, bytes(source))
    cache = open_cache(root)
    write(cache.downloads.begin(version, CHUNK_BYTES, "ann"), data, 0)
    cache.close()
    chunks = left_in_partial(root)
    assert chunks

    with LocalDaemons(root.parent) as daemons:
        node = daemons.start_daemon(cache_dir=root)

        refused = node.run("rm", source.parent, uid=BEN)
        assert refused.returncode == 1
        assert bytes(source) not in refused.stdout + refused.stderr
        assert left_in_partial(root) == chunks

        assert node.run("rm", source.parent).returncode == 0
        assert not left_in_partial(root)
