"""Keys become the entries of a directory, or fail it by name."""

import random
import re

import pytest

from swarmcache.engine.wire.snapshot import Kind, Snapshot, encode_snapshot
from swarmcache.errors import SourceUnreadable
from swarmcache.inputs.buckets.objects import Listed, entries_of, version_in, version_of


def listing(*keys, size=1):
    return [Listed(key, version_of(size, 1000, f'"{key}"')) for key in keys]


def test_a_listing_and_a_head_give_the_same_version():
    assert (
        version_of(5, 1000.75, '"abc"')
        == version_of(5, 1000, "abc")
        == version_of(5, 1000, 'W/"abc"')
    )


def test_a_replacement_within_one_second_has_another_mtime():
    first, second = version_of(5, 1000, "a"), version_of(5, 1000, "b")

    assert first.mtime_ns != second.mtime_ns
    assert first.mtime_ns // 10**9 == second.mtime_ns // 10**9 == 1000


@pytest.mark.parametrize("etag", [None, ""])
def test_an_object_without_an_etag_is_refused(etag):
    with pytest.raises(SourceUnreadable, match="no ETag"):
        version_of(5, 1000, etag)


def test_folder_markers_are_skipped_and_empty_objects_are_not():
    entries = entries_of("p/", listing("p/", "p/empty/", "p/d/", "p/d/e/f", size=0))

    assert [(entry.name, entry.kind) for entry in entries] == [
        (b"d", Kind.DIRECTORY),
        (b"d/e", Kind.DIRECTORY),
        (b"d/e/f", Kind.FILE),
    ]


@pytest.mark.parametrize(
    "key", ["p/../up", "p/a//b", "p//a", "p/./a", "p/a/" + "ü" * 128, "p/full/", "p/a\0", "other/a"]
)
def test_a_key_that_cannot_be_a_file_name_is_named(key):
    with pytest.raises(SourceUnreadable, match=re.escape(repr(key))):
        entries_of("p/", listing("p/fine", "p/" + "n" * 255, key))


@pytest.mark.parametrize("keys", [("p/a", "p/a/b/c"), ("p/a/b/c", "p/a")])
def test_a_file_cannot_be_a_directory_too(keys):
    with pytest.raises(SourceUnreadable, match="'p/a' and 'p/a/b/c'"):
        entries_of("p/", listing(*keys))


@pytest.mark.parametrize("order", [1, -1])
def test_an_empty_object_gives_way_to_a_directory_of_its_name(order):
    objects = listing("p/a", "p/a/b", size=0) + listing("p/a/b/c")

    kinds = {entry.name: entry.kind for entry in entries_of("p/", objects[::order])}

    assert kinds == {b"a": Kind.DIRECTORY, b"a/b": Kind.DIRECTORY, b"a/b/c": Kind.FILE}


@pytest.mark.parametrize("seed", range(200))
def test_any_listing_is_refused_or_gives_a_valid_snapshot_of_all_its_objects(seed):
    draw = random.Random(seed)
    parts = ["a", "b", "a.b", "a-", "a b", "é", "\n"] * 8 + ["", ".", ".."]
    keys = {"/".join(draw.choices(parts, k=draw.randint(1, 3))) for _ in range(draw.randint(0, 5))}
    objects = listing(*sorted(keys))

    has_bad_part = any({"", ".", ".."} & {*key.split("/")} for key in keys)
    if has_bad_part or any(key.startswith(other + "/") for key in keys for other in keys):
        with pytest.raises(SourceUnreadable):
            entries_of("", objects)
        return

    entries = Snapshot(encode_snapshot(entries_of("", objects))).entries()
    files = [entry for entry in entries if entry.kind is Kind.FILE]
    assert {(entry.name.decode(), version_in(entry)) for entry in files} == set(objects)
