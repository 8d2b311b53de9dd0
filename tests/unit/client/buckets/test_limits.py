"""Which limits of a process rule out further requests."""

import resource

import pytest

from swarmcache.base import procfs
from swarmcache.client.buckets import limits


@pytest.mark.parametrize(
    ("memory_gib", "limited", "count"),
    [
        (8, {}, 16),
        (2, {}, 0),
        (8, {resource.RLIMIT_NOFILE: 1024, resource.RLIMIT_NPROC: 1024}, 16),
        (8, {resource.RLIMIT_NOFILE: 256}, 0),
        (8, {resource.RLIMIT_NPROC: 256}, 0),
        (8, {resource.RLIMIT_AS: 8 << 30}, 0),
        (8, {resource.RLIMIT_DATA: 8 << 30}, 0),
    ],
)
def test_a_process_with_tight_limits_affords_none(monkeypatch, memory_gib, limited, count):
    unlimited = resource.RLIM_INFINITY
    monkeypatch.setattr(limits, "is_own_process", lambda: True)
    monkeypatch.setattr(limits, "_memory_bytes", lambda: memory_gib << 30)
    monkeypatch.setattr(
        resource, "getrlimit", lambda kind: (limited.get(kind, unlimited), unlimited)
    )

    assert limits.affordable_requests() == count
    monkeypatch.setattr(limits, "is_own_process", lambda: False)
    assert limits.affordable_requests() == 0


def test_a_limit_that_no_cgroup_shows_counts_too(monkeypatch):
    monkeypatch.setattr(procfs, "_declared_limits", [])

    procfs.declare_memory_limit(1 << 20)

    assert procfs.memory_limit_bytes() == 1 << 20
