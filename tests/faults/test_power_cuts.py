"""A power cut at any moment: the cache is consistent on whatever the disk has kept.

The same holds if only the disk was lost for a while, without a reboot. See ``crash_states`` for
what a disk may keep.
"""

from __future__ import annotations

import os
import shutil
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from random import Random

import pytest

from swarmcache.chunks import FileVersion
from swarmcache.engine.layout.user_tree import User
from swarmcache.errors import CacheDirUnusable
from swarmcache.store.cache_directory.cache_dir import CacheDir
from swarmcache.store.room.space import UNCOUNTED_MAX_BYTES
from tests.support.cache_checks import assert_right, assert_sound
from tests.support.crash_states import Disk, Mark, Record, Recorder, State, in_order, loose
from tests.support.disk_helpers import (
    CHUNK_BYTES,
    ME,
    a_file,
    fill,
    install_together,
    open_cache,
    publish,
    write,
)
from tests.support.store.fault_sweeps import SEED, STATES, place
from tests.support.watched_disk import watched

__all__ = ["place"]  # fixture


OTHER = User(os.geteuid(), "other")
SIZE_BYTES = CHUNK_BYTES + 1
FILE = a_file(SIZE_BYTES, b"/nfs/file", 1)
NEWER = a_file(SIZE_BYTES, b"/nfs/file", 2)  # another version of the same source
BESIDE = a_file(SIZE_BYTES, b"/nfs/beside", 3)
BELOW = a_file(SIZE_BYTES, b"/nfs/directory/below", 4)
FILES = [FILE, NEWER, BESIDE, BELOW]

Say = Callable[[object], None]
Model = Callable[[Recorder, Random], Iterator[State]]


# --- scenarios ------------------------------------------------------------------------------------


def get(cache: CacheDir, file: tuple[FileVersion, bytes], say: Say, *users: User) -> None:
    version, data = file
    publish(cache, version, data, *users)
    say(("syncing", version.version_id))
    cache.checks.make_durable(version.version_id)
    say(("durable", version.version_id))


def first_life(root: Path, say: Say) -> None:
    cache = open_cache(root)
    list(cache.list_objects())
    get(cache, FILE, say, ME)
    cache.close()


def second_user(root: Path, say: Say) -> None:
    cache = open_cache(root)
    list(cache.list_objects())
    cache.lookups.lookup(FILE[0], OTHER)
    cache.lookups.lookup(FILE[0], ME)
    cache.flush()
    get(cache, BESIDE, say, ME, OTHER)
    cache.close()


def newer_version(root: Path, say: Say) -> None:
    cache = open_cache(root)
    list(cache.list_objects())
    get(cache, NEWER, say, ME)
    cache.close()


def dropped(root: Path, say: Say) -> None:
    cache = open_cache(root)
    list(cache.list_objects())
    say(("dropped", FILE[0].version_id))
    cache.store.drop_if_there(FILE[0].version_id)
    get(cache, FILE, say, ME)
    cache.close()


def resumed(root: Path, say: Say) -> None:
    cache = open_cache(root)
    list(cache.list_objects())
    partial = cache.downloads.begin(BESIDE[0], CHUNK_BYTES)
    write(partial, BESIDE[1], 1)
    partial.close()
    partial = cache.downloads.begin(BESIDE[0], CHUNK_BYTES)
    for chunk, _ in list(partial.recover()):
        assert chunk == 1
    write(partial, BESIDE[1], 0)
    partial.publish([ME])
    say(("syncing", BESIDE[0].version_id))
    cache.checks.make_durable(BESIDE[0].version_id)
    say(("durable", BESIDE[0].version_id))
    cache.close()


def found_corrupt(root: Path, say: Say) -> None:
    """A copy with a flipped bit is quarantined and repaired."""
    version, data = FILE
    name = version.version_id.hex()
    cache = open_cache(root)
    list(cache.list_objects())
    copy = root / ".swarmcache" / "objects" / name[:2] / name
    say(("dropped", version.version_id))
    os.chmod(copy, 0o600)
    cache.checks.verify(version.version_id)
    cache.serving.take_damaged()
    partial = cache.downloads.begin(version, CHUNK_BYTES)
    list(partial.recover())
    fill(partial, data)
    partial.publish([ME])
    say(("syncing", version.version_id))
    cache.checks.make_durable(version.version_id)
    say(("durable", version.version_id))
    cache.close()


def evicted(root: Path, say: Say) -> None:
    """A file is evicted for another one."""
    room_bytes = SIZE_BYTES + 3 * CHUNK_BYTES  # with its manifest and overhead
    limit_bytes = UNCOUNTED_MAX_BYTES + room_bytes
    cache = open_cache(root, max_usage=lambda _: limit_bytes, min_age_s=0.0)
    list(cache.list_objects())
    say(("dropped", FILE[0].version_id))
    get(cache, BESIDE, say, ME)
    assert cache.lookups.lookup(FILE[0], ME) is None
    cache.close()


def together(root: Path, say: Say) -> None:
    """A batch of small files arrives."""
    cache = open_cache(root)
    list(cache.list_objects())
    assert install_together(cache, [BESIDE, BELOW], [ME, OTHER]) != []
    for version, _ in (BESIDE, BELOW):
        say(("syncing", version.version_id))
    cache.checks.make_all_durable([BESIDE[0].version_id, BELOW[0].version_id])
    for version, _ in (BESIDE, BELOW):
        say(("durable", version.version_id))
    cache.close()


SCENARIOS = [
    first_life,
    second_user,
    newer_version,
    dropped,
    resumed,
    found_corrupt,
    evicted,
    together,
]


# --- invariants after the power cut ---------------------------------------------------------------


def check(root: Path, promised: set[object], may_be_trusted: set[object], *, ordered: bool) -> None:
    """Start a daemon's cache after the power cut and check it.

    Unless writes are ``ordered``, a user's link can outlast all records of it. It is then left
    alone, like a user's own file, and the job gets the original path. A good copy can also have
    lost its manifest, which the next verification detects.
    """

    def look_up(version: FileVersion, data: bytes, user: User) -> str | None:
        try:
            path = cache.lookups.lookup(version, user)
        except CacheDirUnusable:
            if ordered:
                raise
            path = None
        assert_right(cache, version.version_id, path, data)
        return path

    cache = open_cache(root)
    try:
        for version, data in FILES:
            path = look_up(version, data, ME)
            assert path is None or version.version_id in may_be_trusted, "trusted unseen"
        list(cache.list_objects())
        list(cache.checks.recover_undurable())
        for version, data in FILES:
            for path in filter(None, [look_up(version, data, user) for user in (ME, OTHER)]):
                assert os.stat(path).st_mtime_ns == version.mtime_ns
                assert os.stat(path).st_mode & 0o777 == 0o444
        assert_sound(cache, root, exact=ordered)
        cache.serving.take_damaged()
        for version, data in FILES:
            if look_up(version, data, ME) is None:
                partial = cache.downloads.begin(version, CHUNK_BYTES)
                list(partial.recover())
                lost = version.version_id in promised and not partial.complete
                assert not lost, f"{version.path!r} was durable"
                path = fill(partial, data).publish([ME]).get(ME.uid)
                assert path is not None or not ordered, "no link"
                assert_right(cache, version.version_id, path, data)
        assert_sound(cache, root, exact=ordered)
    finally:
        cache.close()


def marks(records: list[Record]) -> tuple[set[object], set[object]]:
    """The durability promises made so far, and what may be trusted without hashing."""
    promised: set[object] = set()
    may_be_trusted: set[object] = set()
    for record in records:
        match record:
            case Mark(("syncing", what)):
                may_be_trusted.add(what)
            case Mark(("durable", what)):
                promised.add(what)
            case Mark(("dropped", what)):
                promised.discard(what)
    return promised, may_be_trusted


def record(root: Path, scenario: Callable[[Path, Say], None]) -> Recorder:
    """Carry out a scenario. All but the first find a cache with a durable replica of FILE."""
    if scenario is not first_life:
        first_life(root, lambda _: None)
    recorder = Recorder(root.parent)
    if scenario is not first_life:
        recorder.begin(("syncing", FILE[0].version_id), ("durable", FILE[0].version_id))
    with watched(recorder):
        scenario(root, recorder.mark)
    return recorder


def distinct(recorder: Recorder, states: Iterable[State]) -> list[State]:
    """The states that differ in disk content or in promises."""
    found: dict[tuple[bytes, str], State] = {}
    for state in states:
        digest = Disk.after(recorder.top, recorder.records, state).digest()
        promises = [sorted(map(repr, each)) for each in marks(recorder.records[: state.length])]
        found.setdefault((digest, repr(promises)), state)
    return list(found.values())


def failure_after(recorder: Recorder, state: State, top: Path, *, ordered: bool) -> str | None:
    """The violation, if any, of a cache that starts on this state, built below ``top``."""
    top.mkdir()
    promises = marks(recorder.records[: state.length])
    try:
        with watched(Disk.after(recorder.top, recorder.records, state).build(top)):
            check(top / "cache", *promises, ordered=ordered)
    except Exception as error:
        return f"{type(error).__name__}: {error}".replace(str(top), "")
    finally:
        shutil.rmtree(top)
    return None


@pytest.mark.long
@pytest.mark.slow
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("model", [in_order, loose], ids=lambda each: each.__name__)
@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda each: each.__name__)
def test_the_cache_is_consistent_after_a_power_cut_at_any_moment(
    root: Path,
    place: Path,
    scenario: Callable[[Path, Say], None],
    model: Model,
) -> None:
    random = Random(SEED)
    recorder = record(root, scenario)
    legal = list(model(recorder, random))
    chosen = distinct(recorder, legal if STATES == "all" else random.sample(legal, int(STATES)))

    failures: Counter[str] = Counter()
    for number, state in enumerate(chosen):
        why = failure_after(recorder, state, place / str(number), ordered=model is in_order)
        if why is not None:
            failures[f"{why} ({state.length} records, {len(state.lost)} of them lost)"] += 1
    recorder.close()

    what = f"{len(chosen)} distinct of {len(legal)} states"
    print(f"{scenario.__name__}, {model.__name__}: {len(recorder.records)} records, {what}")
    assert not failures
