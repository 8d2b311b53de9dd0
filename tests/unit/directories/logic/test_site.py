"""Which files of a site copy a user may share, and who pays for them."""

from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from swarmcache.directories.logic import site
from swarmcache.directories.logic.site import SiteAccounts, SiteLinks, SiteSegment, total_of
from swarmcache.engine.wire.snapshot import DirectorySource, Entry, Kind

ROOT = b"/data"
FILE = Entry(b"a/file", Kind.FILE, 10, mtime_ns=1, ctime_ns=2, inode=3, mode=0o640)


def test_the_same_state_at_the_same_real_path_is_shared():
    in_subdirectory = replace(FILE, name=b"file")
    behind_link = replace(FILE, name=b"link", source=b"/data/a/file")

    assert site.may_share(in_subdirectory, b"/data/a", FILE, ROOT)
    assert site.may_share(behind_link, b"/home/split", FILE, ROOT)


def test_another_state_is_not_shared():
    for change in ({"size_bytes": 11}, {"mtime_ns": 9}, {"ctime_ns": 9}, {"inode": 0}):
        assert not site.may_share(replace(FILE, **change), ROOT, FILE, ROOT), change


def test_access_to_a_look_alike_does_not_count_for_the_file_of_the_same_name():
    assert not site.may_share(replace(FILE, source=b"/home/eve/file"), ROOT, FILE, ROOT)


def test_without_inode_numbers_only_public_files_are_shared():
    private = replace(FILE, inode=0)
    public = replace(private, mode=0o644)

    assert site.may_share(public, ROOT, public, ROOT)
    assert not site.may_share(public, ROOT, private, ROOT), "the user's mode must not count"


def test_a_file_that_no_permit_covers_is_not_shared():
    large = replace(FILE, size_bytes=1 << 30)
    on_other_file_system = replace(FILE, inode=0, source=b"/other/file", mode=0o644)

    assert not site.may_share(large, ROOT, large, ROOT)
    assert not site.may_share(on_other_file_system, ROOT, on_other_file_system, ROOT)


def test_a_permit_without_its_key_or_with_another_length_permits_nothing():
    key = site.permit_key([b"a", b"b"])

    assert site.permitted(site.encode_permit(b"", [True, True]), key, [4, 7]) == set()
    assert site.permitted(site.encode_permit(key, [True]), key, [4, 7]) == set()


def test_a_permit_counts_only_for_its_own_packs():
    key, other_key = site.permit_key([b"a", b"b"]), site.permit_key([b"a", b"c"])
    permit = site.encode_permit(key, [False, True])

    assert site.permitted(permit, key, [4, 7]) == {7}
    assert site.permitted(permit, other_key, [4, 7]) == set()


def test_a_client_cannot_publish_a_snapshot_under_the_id_of_a_permit():
    source, content = DirectorySource(ROOT, 1001), (bytes(32), 33)

    assert source.permit_version(*content) != source.snapshot_version(*content)


LENDER = b"site"
FILES_PER_LOT = 6
LOTS = [
    SiteSegment(LENDER, bytes([number]), 100 * FILES_PER_LOT, FILES_PER_LOT) for number in range(2)
]
links_of_a_copy = st.dictionaries(
    st.sampled_from(LOTS), st.sets(st.integers(0, FILES_PER_LOT - 1), min_size=1)
)


@given(st.lists(links_of_a_copy, max_size=4), st.booleans(), st.randoms())
def test_the_charges_cover_the_linked_files_and_no_lot_twice(linking_ids, has_lender, rng):
    links = {bytes([number]): of_copy for number, of_copy in enumerate(linking_ids)}
    if has_lender:
        links[LENDER] = {site_segment: set(range(FILES_PER_LOT)) for site_segment in LOTS}
    site_links = {
        key: [
            SiteLinks(site_segment, 100 * len(files), len(files))
            for site_segment, files in of_copy.items()
        ]
        for key, of_copy in links.items()
    }
    ledger = SiteAccounts()
    for key, of_copy in site_links.items():
        ledger.enter(key, of_copy)
    on_disk = {
        (site_segment, file)
        for held in links.values()
        for site_segment in held
        for file in held[site_segment]
    }
    ranks = {key: rng.random() for key in links}

    for discounts in (ledger.standing_discounts(), ledger.discounts(ranks.__getitem__)):
        charged = sum((total_of(site_links[key]) - discounts[key]).size_bytes for key in discounts)

        assert (
            100 * len(on_disk) <= charged <= sum(site_segment.size_bytes for site_segment in LOTS)
        )

    if has_lender:
        assert ledger.standing_discounts()[LENDER].size_bytes == 0
