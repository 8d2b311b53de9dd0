"""Which published files are offered to the daemon."""

from types import SimpleNamespace

from swarmcache.writeback.replica import _may_offer


def test_a_source_that_cannot_be_examined_again_is_only_not_cached():
    outcome = SimpleNamespace(size_bytes=1, not_registered="")
    file = SimpleNamespace(written=SimpleNamespace(outcome=outcome), source_fd=-1)

    assert not _may_offer(SimpleNamespace(fault=""), file)
    assert outcome.not_registered.startswith("cannot examine the source again")
