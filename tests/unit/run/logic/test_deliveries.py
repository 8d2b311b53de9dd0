"""Which writes to a mounted path go through."""

from random import Random

import pytest
from msgspec.structs import replace

from swarmcache.engine.wire.deliveries import Manner
from swarmcache.run.logic import watch
from swarmcache.run.logic.deliveries import Original, Refusal, WriteFate, judge
from swarmcache.run.logic.protocol import Mount
from swarmcache.system.logic.time_passed import TimePassed

MOUNT = Mount(b"/nfs/a", b"/nfs/a", b"/cache/nfs/a", b"/cache", size_bytes=5, mtime_ns=7)
AS_MOUNTED = Original(exists=True, is_writable=True, is_replaceable=True, state=(5, 7))
PROTECTED = AS_MOUNTED._replace(is_writable=False)
IN_CLOSED_DIRECTORY = AS_MOUNTED._replace(is_replaceable=False)
MISSING = Original(exists=False, is_writable=False, is_replaceable=True)
LINKED = AS_MOUNTED._replace(link_count=2)


@pytest.mark.parametrize(
    ("manner", "mount", "original", "expected"),
    [
        (Manner.IN_PLACE, MOUNT, AS_MOUNTED, WriteFate.RELEASE),
        (Manner.IN_PLACE, MOUNT, IN_CLOSED_DIRECTORY, WriteFate.RELEASE),
        (Manner.IN_PLACE, MOUNT, PROTECTED, WriteFate.DENIED),
        (Manner.FORCED, MOUNT, PROTECTED, WriteFate.RELEASE),
        (Manner.FORCED, MOUNT, IN_CLOSED_DIRECTORY, WriteFate.RELEASE),
        (Manner.REPLACING, MOUNT, PROTECTED, WriteFate.RELEASE),
        (Manner.REPLACING, MOUNT, IN_CLOSED_DIRECTORY, WriteFate.DENIED),
        (Manner.IN_PLACE, MOUNT, AS_MOUNTED._replace(state=(5, 8)), Refusal.CHANGED),
        (Manner.IN_PLACE, MOUNT, AS_MOUNTED._replace(state=(6, 7)), Refusal.CHANGED),
        (Manner.IN_PLACE, MOUNT, MISSING, Refusal.CHANGED),
        (Manner.IN_PLACE, MOUNT, LINKED, Refusal.HARD_LINKED),
        (Manner.FORCED, MOUNT, LINKED, Refusal.HARD_LINKED),
        (Manner.REPLACING, MOUNT, LINKED, WriteFate.RELEASE),
        (Manner.IN_PLACE, None, MISSING, Refusal.CLOSED),
        (Manner.IN_PLACE, None, MISSING._replace(is_replaceable=False), WriteFate.DENIED),
        (Manner.IN_PLACE, replace(MOUNT, is_whole=True), AS_MOUNTED, Refusal.CLOSED),
        (Manner.WITH_DIRECTORY, MOUNT, AS_MOUNTED, Refusal.DIRECTORY),
    ],
)
def test_the_verdict_on_a_write(manner, mount, original, expected):
    assert judge(manner, mount, original, is_kept=False) is expected


def test_a_file_that_the_job_has_tried_to_keep_is_not_overwritten():
    assert judge(Manner.REPLACING, MOUNT, AS_MOUNTED, is_kept=True) is Refusal.KEPT


@pytest.mark.parametrize("is_early", [False, True])
def test_a_released_file_is_uncovered_once_and_never_mounted_again(is_early):
    state = watch.Watch(Random(0))
    events = [watch.Added([MOUNT]), watch.AboutToWrite([MOUNT.point])]

    effects = [it for event in events[:: -1 if is_early else 1] for it in state.handle(event, 0)]

    assert effects == [watch.Uncover([MOUNT.point])]
    state.handle(watch.MountsListed(set()), 1)
    state.handle(TimePassed(), 1000)
    assert state.handle(TimePassed(), 1000) == []
    state.check()
