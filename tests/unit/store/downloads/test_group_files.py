"""The writer of a group installs each file once, when all of its chunks have arrived."""

import threading
from concurrent.futures import ThreadPoolExecutor
from random import Random
from types import SimpleNamespace

from swarmcache.chunks import TinyFile, chunk_digests
from swarmcache.engine.logic.groups import MEMBER_CHUNK_BYTES, GroupLayout
from swarmcache.store.downloads.group_files import GroupFiles, GroupWriter, HashedFragment
from tests.support.disk_helpers import ME

DEADLINE_S = 10.0
IDS = [b"a", b"b", b"c"]
FILE_BYTES = 2 * MEMBER_CHUNK_BYTES
CONTENTS = [memoryview(Random(seed).randbytes(FILE_BYTES)) for seed in IDS]
LAYOUT = GroupLayout.of([FILE_BYTES] * 3, [MEMBER_CHUNK_BYTES] * 6)
FILES = [
    TinyFile(version_id, chunk_digests(MEMBER_CHUNK_BYTES, data), data)
    for version_id, data in zip(IDS, CONTENTS, strict=True)
]


def a_writer(files, *installers):
    """A writer with one disk for each function, which gets the complete files."""
    batches = [SimpleNamespace(install=lambda new, _, it=it: it(new)) for it in installers]
    return GroupWriter(files, batches, ME)


def store(writer, first, count):
    hashed = []
    for fragment in LAYOUT.fragments(first, count):
        data = CONTENTS[fragment.member][fragment.in_member]
        hashed.append(HashedFragment(fragment, data, chunk_digests(MEMBER_CHUNK_BYTES, data)))
    return writer.store(dict.fromkeys(range(first, first + count), b"digest"), hashed, read=True)


def test_each_disk_is_offered_a_complete_file_once():
    files, first_disk, second_disk = GroupFiles(IDS, LAYOUT), [], []
    writer = a_writer(files, first_disk.append, second_disk.append)

    assert store(writer, 1, 2) == {}
    assert list(files.digests) == [1, 2]
    assert store(writer, 0, 6) == dict.fromkeys(IDS, FILE_BYTES)
    assert store(writer, 0, 6) == {}

    assert first_disk == second_disk == [FILES]
    assert not any(map(files.buffers.find, LAYOUT.fragments(1, 2)))


def test_a_file_behind_a_duplicate_is_stored():
    writer = a_writer(GroupFiles(IDS, LAYOUT))
    store(writer, 0, 2)

    assert list(store(writer, 0, 6)) == IDS[1:]


def test_only_a_duplicate_waits_for_a_file_that_is_being_installed(monkeypatch):
    installed, duplicates = [], []
    is_waiting = threading.Event()

    def install(files):
        installed.extend(file.version_id for file in files)
        if installed == IDS[:2]:
            store(writer, 4, 2)
            duplicates.append(threads.submit(store, writer, 2, 2))
            duplicates[0].add_done_callback(lambda _: is_waiting.set())
            assert is_waiting.wait(DEADLINE_S)

    def wait(_timeout_s):
        is_waiting.set()
        assert threading.Condition.wait(writer._changed, DEADLINE_S)

    writer = a_writer(GroupFiles(IDS, LAYOUT), install)
    monkeypatch.setattr(writer._changed, "wait", wait)
    with ThreadPoolExecutor(1) as threads:
        store(writer, 0, 4)

    assert duplicates[0].result() == {}
    assert installed == IDS
