"""The words of a refusal for lack of room, over all causes and readers."""

from collections import Counter
from itertools import product

import pytest
from msgspec.structs import replace

from swarmcache.engine.logic.refusals import (
    InBucket,
    Kept,
    Limit,
    Reader,
    Refusal,
    RefusedRequest,
    words_for_mounts,
)
from swarmcache.values.usage import PHRASES, Use

MIB = 1 << 20
WIDEST_BYTES = 1023 * MIB
PLAIN = Refusal("/data", 24 * MIB, Limit.MAX_USAGE, 16 * MIB, Reader.USER)
SHAPES = [
    {},
    {"is_growing": True},
    {"is_too_large": True},
    {"is_too_large": True, "is_for_small_files": True},
    {"missing_inodes": 999_999_999},
]


def all_refusals():
    for limit, reader, use, own_bytes, shape in product(
        Limit, Reader, [None, *PHRASES], [0, WIDEST_BYTES], SHAPES
    ):
        kept = Kept(Counter({use: WIDEST_BYTES} if use else {}), own_bytes, own_bytes)
        widest = Refusal("", WIDEST_BYTES, limit, WIDEST_BYTES, reader, has_several_disks=True)
        yield replace(widest, kept=kept, **shape)


def test_each_has_a_remedy_and_its_line_is_under_200_characters():
    for error in map(RefusedRequest, all_refusals()):
        assert error.remedy
        assert len(f"swarmcache: '': {error}; using the original path") < 200, error


def test_the_line_of_a_url_is_as_short():
    for refusal, in_bucket in product(all_refusals(), InBucket):
        error = RefusedRequest(replace(refusal, in_bucket=in_bucket))
        assert len(f"swarmcache: '' is not cached: {error}") < 200, error


def test_the_line_of_a_mount_is_as_short_and_never_asks_for_a_release():
    start = "swarmcache: --mount: : cached 1023.0 MiB of 1023.0 MiB; the rest does not fit"
    for words in map(words_for_mounts, all_refusals()):
        assert len(start + words) < 200, words
        assert "release" not in words


def test_a_plain_user_is_never_told_to_change_a_setting_or_to_remove_what_others_have():
    for refusal in all_refusals():
        if refusal.reader is Reader.USER:
            remedy = RefusedRequest(refusal).remedy
            assert not any(word in remedy for word in ("cache.", "$", "--cache-dir"))
            if refusal.limit is not Limit.PER_USER and not refusal.kept.own_claimed_bytes:
                assert remedy in ("try again later", "ask the admin for more room")


def test_only_the_largest_reason_is_named():
    kept = Kept(Counter({Use.PINNED: MIB, Use.CLAIMED: 40 * MIB}))

    assert str(RefusedRequest(replace(PLAIN, kept=kept))) == (
        "not enough free space: /data needs 24.0 MiB, but 40.0 MiB are claimed by running jobs:"
        " try again later"
    )


@pytest.mark.parametrize(
    ("reader", "remedy"),
    [
        (Reader.USER, "ask the admin for more room"),
        (Reader.ADMIN, "raise cache.max_usage"),
        (Reader.JOB, "raise $SWARMCACHE_CACHE__MAX_USAGE"),
    ],
)
def test_a_request_that_alone_exceeds_a_limit_names_it(reader, remedy):
    kept = Kept(Counter({Use.PINNED: MIB}))

    error = RefusedRequest(replace(PLAIN, reader=reader, is_too_large=True, kept=kept))

    assert str(error).endswith(f"but cache.max_usage leaves 16.0 MiB: {remedy}")


@pytest.mark.parametrize(
    ("reader", "own_mib", "size_mib", "remedy"),
    [
        (Reader.USER, 8, 24, "remove pins with 'swarmcache unpin'"),  # enough
        (Reader.USER, 21, 48, "remove pins with 'swarmcache unpin'"),  # most
        (Reader.USER, 7, 24, "ask the admin for more room"),
        (Reader.ADMIN, 0, 24, "raise cache.max_usage"),  # they may be the site list's
    ],
)
def test_unpin_is_named_only_if_the_readers_own_pins_matter(reader, own_mib, size_mib, remedy):
    kept = Kept(Counter({Use.PINNED: 40 * MIB}), own_pinned_bytes=own_mib * MIB)

    error = RefusedRequest(replace(PLAIN, size_bytes=size_mib * MIB, reader=reader, kept=kept))

    assert error.remedy == remedy
