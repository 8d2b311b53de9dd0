"""The partial files that an earlier run has left."""

import os
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.disk_helpers import CHUNK_BYTES, ME, a_file, fill, open_cache


@pytest.mark.parametrize("has_further_name", [False, True])
def test_a_former_replica_among_the_partial_files_loses_its_links(root, has_further_name):
    """Releases up to 0.15.0 moved a replica there for its check."""
    version, data = a_file(2 * CHUNK_BYTES)
    former = root / ".swarmcache" / "partial" / version.version_id.hex()
    with closing(open_cache(root)) as cache:
        fill(cache.downloads.begin(version, CHUNK_BYTES), data).close()
        cache.editor.make_directories(version.path, ME)
        link = Path(cache.lookups.user_path(version, ME))
    (root / ".swarmcache" / "form-2").unlink()
    former.chmod(0o444)
    os.link(former, link)
    if has_further_name:
        os.link(former, root / ME.name / "of a job")

    with closing(open_cache(root)) as cache:
        assert not link.exists()
        partial = cache.downloads.begin(version, CHUNK_BYTES)
        assert len(list(partial.recover())) == (0 if has_further_name else 2)
        assert fill(partial, data).publish([ME]) == {ME.uid: str(link)}

    assert link.read_bytes() == data
