"""Which limits of a process rule out further requests."""

import resource

import pytest

from swarmcache.inputs.buckets import limits
from swarmcache.system import procfs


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


@pytest.mark.parametrize(
    ("requests", "hard", "relays", "soft"),
    [(48, 4096, 264, 1312), (48, 1024, 192, 1024), (8, 4096, 44, 1024), (0, 4096, 0, 1024)],
)
def test_open_objects_fit_the_limit_of_descriptors(monkeypatch, requests, hard, relays, soft):
    present = {resource.RLIMIT_NOFILE: (1024, hard)}
    monkeypatch.setattr(limits, "affordable_requests", lambda: requests)
    monkeypatch.setattr(resource, "getrlimit", present.get)
    monkeypatch.setattr(resource, "setrlimit", present.__setitem__)

    assert limits.affordable_relays(daemon_requests=48) == relays
    assert present == {resource.RLIMIT_NOFILE: (soft, hard)}
