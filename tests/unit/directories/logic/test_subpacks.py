"""How the files that a copy lacks are divided into packs."""

import random

import pytest

from swarmcache.directories.logic.subpacks import Division, with_data
from swarmcache.engine.wire.snapshot import Entry, Kind, Segment

FILES = [Entry(b"%d" % number, Kind.FILE, 100) for number in range(10)]
WHOLE = Segment.of(FILES)


def packs_of(division, is_rest_held=False, is_whole_held=False):
    return division.packs(is_rest_held=is_rest_held, is_whole_held=is_whole_held)


@pytest.mark.parametrize("seed", range(100))
def test_each_lacking_file_is_in_exactly_one_pack(seed):
    rng = random.Random(seed)
    files = [Entry(b"%02d" % n, Kind.FILE, rng.choice([0, 1, 500])) for n in range(20)]
    lacking = [file for file in files if rng.random() < seed / 40]
    on_node = {file.name for file in lacking if seed % 2 and rng.random() < 0.3}
    division = Division.of(Segment.of(files), lacking, lacking, on_node)
    for _ in range(rng.randrange(3)):
        division = division.with_offer(rng.getrandbits(len(with_data(division.rest))))

    packs = packs_of(division, rng.random() < 0.5, rng.random() < 0.5)

    unpacked = sorted((file for pack in packs for file in pack.entries()), key=files.index)
    assert packs and unpacked in (lacking, files)


def test_a_new_node_with_a_donor_fetches_the_same_subpack_as_an_old_one():
    (of_old,) = packs_of(Division.of(WHOLE, FILES[:2], FILES[:2], ()))
    rest, offered = packs_of(Division(WHOLE, WHOLE).with_offer(0b1111111100))

    assert rest.pack_digest == of_old.pack_digest
    assert offered.entries() == FILES[2:]


@pytest.mark.parametrize(("lacking", "expected"), [(5, 5), (6, 10)])
def test_a_node_that_lacks_most_of_a_pack_shares_the_whole_one(lacking, expected):
    (pack,) = packs_of(Division.of(WHOLE, FILES[:lacking], FILES[:lacking], ()))

    assert pack.pack_files == expected


@pytest.mark.parametrize(("is_rest_held", "expected"), [(True, 1), (False, 10)])
def test_a_peers_whole_pack_is_preferred_to_the_file_server(is_rest_held, expected):
    (pack,) = packs_of(
        Division.of(WHOLE, FILES[:1], FILES[:1], ()), is_rest_held, is_whole_held=True
    )

    assert pack.pack_files == expected


def test_nodes_that_have_got_different_files_by_name_want_the_same_pack():
    changed = FILES[:4]
    divisions = [
        Division.of(WHOLE, changed, changed, {b"0", b"1"}),
        Division.of(WHOLE, changed, changed[:1], ()),
    ]

    assert [[pack.entries() for pack in packs_of(each)] for each in divisions] == [[changed]] * 2


def test_a_node_that_has_all_files_elsewhere_wants_none():
    division = Division.of(WHOLE, FILES, FILES[:2], {b"0", b"1"})

    assert packs_of(division) == [division.local] and division.local.entries() == FILES[:2]
