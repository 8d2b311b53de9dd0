"""The layout of a group of packs, its reassembly and its memory."""

from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from swarmcache.chunks import ChunkLayout, chunks_in, full_mask
from swarmcache.directories.logic.pack_groups import pack_group, reads_of, segment_of_read
from swarmcache.engine.logic.groups import READ_MAX_BYTES, GroupLayout, nominal_size_bytes
from swarmcache.engine.logic.node.torrenting.open_members import OpenMembers
from swarmcache.engine.wire.snapshot import DirectorySource, Entry, Kind, Segment
from swarmcache.store.downloads.group_files import MemberBuffers

KIB = 1 << 10
file_sizes = st.one_of(st.integers(0, 3), st.integers(200 * KIB, 1024 * KIB))
packs = st.lists(st.lists(file_sizes, max_size=8).filter(any), min_size=2, max_size=8)
parts = st.lists(st.lists(st.integers(1, 9), min_size=1, max_size=4), min_size=1, max_size=8)


def group_of(sizes_by_pack):
    segments = [
        Segment.of([Entry(b"%d-%d" % (pack, at), Kind.FILE, size) for at, size in enumerate(sizes)])
        for pack, sizes in enumerate(sizes_by_pack)
    ]
    versions = list(map(DirectorySource(b"/nfs", 1).pack_version, segments))
    return pack_group(versions, segments, split=True), segments


def test_the_parts_are_those_that_other_releases_compute():
    group, _ = group_of([[110 * KIB] * 14, [KIB]])

    assert [start // KIB for start in group.layout.starts] == [0, 550, 990, 1540, 1541]


@settings(max_examples=30)
@given(packs)
def test_each_chunk_is_whole_files_of_one_pack_and_the_tracker_counts_as_many(sizes_by_pack):
    group, segments = group_of(sizes_by_pack)
    layout = group.layout
    at_tracker = ChunkLayout(nominal_size_bytes(layout), layout.chunk_size_bytes)

    files = []
    for chunk in range(at_tracker.chunk_count):
        (fragment,) = layout.fragments(chunk)
        part = segment_of_read(segments, [fragment])
        assert part.pack_bytes == layout.length_bytes(chunk)
        files += part.files_by_offset().values()

    assert files == [file for segment in segments for file in segment.files_by_offset().values()]


@pytest.mark.parametrize("seed", range(20))
def test_the_reads_of_a_range_have_all_its_files_and_each_fits_a_segment_and_a_buffer(seed):
    rng = Random(seed)
    shapes = [[1024 * KIB] * 7, [0, 110 * KIB] * 20, [200] * 700, [200] * 50, [5]]
    group, segments = group_of(rng.choices(shapes, k=12))
    first = rng.randrange(group.layout.chunk_count // 2)
    fragments = group.layout.fragments(first, group.layout.chunk_count - first)

    reads = [segment_of_read(segments, read) for read in reads_of(segments, fragments)]

    def files(segments):
        return [file for segment in segments for file in segment.files_by_offset().values()]

    assert files(reads) == files(segment_of_read(segments, [fragment]) for fragment in fragments)
    assert max(read.pack_bytes for read in reads) <= READ_MAX_BYTES
    assert len(reads) < len(fragments)


@settings(max_examples=30)
@given(parts, st.integers(1, 40), st.integers())
def test_parts_in_any_allowed_order_give_the_members_in_bounded_memory(sizes, limit_bytes, seed):
    rng = Random(seed)
    contents = [rng.randbytes(sum(of_member)) for of_member in sizes]
    chunks_bytes = [size for of_member in sizes for size in of_member]
    layout = GroupLayout.of(list(map(len, contents)), chunks_bytes)
    buffers = MemberBuffers(layout)
    members = OpenMembers(layout, unpacks=False)
    members.limit_bytes = limit_bytes

    held = 0
    complete = {}
    begun = set()
    while missing := full_mask(layout.chunk_count) & ~held:
        chunk = rng.choice(chunks_in(members.allowed(missing)))
        (fragment,) = layout.fragments(chunk)
        members.begin(1 << chunk)
        if rng.random() < 0.3:
            members.cancel(1 << chunk)
            continue

        assert buffers.find(fragment) is None
        whole = buffers.put(fragment, memoryview(contents[fragment.member])[fragment.in_member])
        if whole is not None:
            complete[fragment.member] = bytes(whole)
        held |= 1 << chunk
        members.arrived(1 << chunk, held)
        members.check()

        begun.add(fragment.member)
        open_bytes = sum(len(contents[member]) for member in begun - complete.keys())
        assert open_bytes < limit_bytes + max(map(len, contents))

    assert complete == dict(enumerate(contents))
