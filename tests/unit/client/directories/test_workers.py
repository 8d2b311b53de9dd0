"""The division of a scan or a pack into tasks."""

import pytest

from swarmcache.client.directories.workers import Workers


@pytest.mark.parametrize(
    ("threads", "count", "size"), [(32, 1024, 8), (2, 1001, 125), (2, 10_000, 256), (2, 3, 3)]
)
def test_tasks_grow_only_while_each_thread_gets_several(threads, count, size):
    items = list(range(count))

    batches = list(Workers(threads).batches(items, 8))

    assert [item for batch in batches for item in batch] == items
    assert max(map(len, batches)) == size
