"""The layout and the id of a group, on which all nodes must agree."""

from hypothesis import given, settings
from hypothesis import strategies as st

from swarmcache.chunks import CHUNK_SIZE_MAX_BYTES, ChunkLayout, FileVersion, full_mask
from swarmcache.engine.logic.groups import (
    MEMBER_CHUNK_BYTES,
    MEMBER_MAX_BYTES,
    Group,
    digests_of_files,
    groupable,
    layout_of_files,
)

KIB, MIB = 1 << 10, 1 << 20
sizes = st.one_of(st.integers(1, 10), st.integers(1, 600 * KIB), st.integers(1, MEMBER_MAX_BYTES))


def files(*sizes_bytes):
    return [FileVersion(b"/nfs/%03d" % at, size, 7) for at, size in enumerate(sizes_bytes)]


@given(st.lists(sizes, min_size=2, max_size=192))
def test_the_chunks_are_whole_files_and_the_tracker_counts_as_many(sizes_bytes):
    layout = layout_of_files(sizes_bytes)
    chunks = range(ChunkLayout(layout.size_bytes, layout.chunk_size_bytes).chunk_count)

    assert [at for chunk in chunks for at in layout.members(chunk)] == [*range(len(sizes_bytes))]
    assert layout.mask_bytes(full_mask(len(chunks))) == sum(sizes_bytes)
    for chunk in chunks:
        members = layout.members(chunk)
        assert layout.length_bytes(chunk) == sum(sizes_bytes[at] for at in members)
        assert layout.length_bytes(chunk) <= CHUNK_SIZE_MAX_BYTES
        assert layout.member_at(layout.offset_bytes(chunk)) == members[0]


@settings(max_examples=20)
@given(st.lists(sizes, min_size=2, max_size=12))
def test_a_part_of_a_file_is_a_chunk_by_itself_and_fits_the_manifest(sizes_bytes):
    layout = layout_of_files(sizes_bytes, split=True)

    for chunk in range(layout.chunk_count):
        fragments = layout.fragments(chunk)
        assert (
            0
            < sum(fragment.size_bytes for fragment in fragments)
            == layout.length_bytes(chunk)
            <= 2 * MIB
        )
        assert len(fragments) == 1 or all(fragment.whole for fragment in fragments)
        assert fragments[0].start_bytes % MEMBER_CHUNK_BYTES == 0


def test_ids_chunks_and_digests_are_those_that_other_releases_compute():
    group = Group.of(files(100 * KIB, 200 * KIB, 1, MIB, 5))

    assert group.version_id.hex()[:16] == "48774c4800eac4ff"
    assert [group.layout.members(chunk).stop for chunk in range(4)] == [2, 3, 4, 5]
    fragments = zip(group.layout.fragments(0), [b"a" * 32, b"b" * 32], strict=True)
    assert digests_of_files(group.layout, fragments)[0].hex()[:16] == "7f73de639aefb6cf"


def test_the_order_of_a_request_does_not_matter():
    versions = files(1, 2, 3)

    assert groupable(versions[::-1]) == versions


def test_a_large_file_is_grouped_only_among_many():
    assert len(groupable(files(*[8 * MIB] * 16))) == 16
    assert groupable(files(MIB, MIB, *[8 * MIB] * 15)) == files(MIB, MIB)
    assert not groupable(files(*[MEMBER_MAX_BYTES + 1] * 100))


def test_empty_and_sparse_files_are_not_grouped():
    assert not groupable([*files(0), FileVersion(b"/nfs/sparse", MIB, 7, data_bytes=4096)])
