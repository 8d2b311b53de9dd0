"""A path digest matches the path and everything below it."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarmcache.engine.wire import path_digests
from swarmcache.engine.wire.path_digests import PathMatcher, path_digest

paths = st.lists(st.sampled_from([b"a", b"b", b"ab", b"\xff"]), min_size=1, max_size=4).map(
    lambda names: b"/" + b"/".join(names)
)


@given(st.lists(paths, min_size=1, max_size=3), st.lists(paths, max_size=20))
def test_path_matches_itself_and_everything_below(wanted: list[bytes], files: list[bytes]) -> None:
    matcher = PathMatcher([path_digest(path) for path in wanted])

    for file in files:
        expected = any((file + b"/").startswith(path + b"/") for path in wanted)
        assert matcher.matches(file) is expected


@pytest.mark.parametrize("digests", [[], [path_digest(b"/")]])
def test_empty_set_and_root_match_everything(digests: list[bytes]) -> None:
    assert PathMatcher(digests).matches(b"/nfs/corpus/train.hdf")


def test_trailing_slash_is_ignored() -> None:
    assert PathMatcher([path_digest(b"/nfs/corpus/")]).matches(b"/nfs/corpus/train.hdf")


def test_directory_cache_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(path_digests, "DIRECTORIES_MAX", 3)
    matcher = PathMatcher([path_digest(b"/x/4")])

    found = [matcher.matches(b"/x/%d/file" % number) for number in range(9)]

    assert found == [number == 4 for number in range(9)]
    assert len(matcher._below) <= 3
