"""Which keys get the plain path of a bucket, and which one of their own."""

import os

import pytest

from swarmcache.errors import SourceUnreadable
from swarmcache.inputs.buckets.connection import Connection
from swarmcache.inputs.buckets.urls import BucketUrl
from tests.support.inputs.buckets import server

__all__ = ["server"]  # fixture


@pytest.fixture
def path_with(server, monkeypatch):
    """Gives the path of the prefix for a key, after a look-up unless it is only to be named."""

    def path(key, *, looks_up=True):
        monkeypatch.setenv("AWS_ACCESS_KEY_ID", key)
        url = BucketUrl(b"s3://data/set")
        if looks_up:
            url.look_up(pytest.fail)
        return url.source_path.split(b"/", 3)[3]

    return path


def test_the_first_keys_keep_the_plain_path_and_others_get_their_own(path_with):
    paths = [path_with(key) for key in ("first", "second", "third")]

    assert paths[0] == b"data/set"
    assert len(set(paths)) == 3
    assert [path_with(key) for key in ("third", "second", "first")] == paths[::-1]
    assert path_with("second", looks_up=False) == paths[1]


def test_keys_that_have_read_nothing_do_not_take_the_plain_path(server, path_with):
    server.access_keys = {"right"}
    assert path_with("listing", looks_up=False) == b"data/set"
    with pytest.raises(SourceUnreadable):
        path_with("mistyped")

    assert path_with("right") == b"data/set"


def test_without_a_place_for_the_record_nobody_gets_the_plain_path(path_with, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", os.devnull)

    assert len({b"data/set", path_with("first"), path_with("second")}) == 3


def test_with_a_read_only_home_a_url_names_the_copy_that_get_has_made(path_with, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", "/proc/sys/state")  # not even root may write there

    named = path_with("first", looks_up=False)

    assert named == path_with("first") != b"data/set"


@pytest.mark.parametrize(("token", "count"), [("", 3), ("aws_session_token = made-up", 2)])
def test_a_profile_keeps_its_identity_only_if_its_keys_are_temporary(
    server, monkeypatch, tmp_path, token, count
):
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(tmp_path / "keys"))
    identities = set()

    for profile, key in [("one", "old"), ("one", "new"), ("two", "other")]:
        keys = f"aws_access_key_id = {key}\naws_secret_access_key = made-up\n{token}"
        (tmp_path / "keys").write_text(f"[{profile}]\n{keys}\n")
        monkeypatch.setenv("AWS_PROFILE", profile)
        identities.add(Connection("data").identity)

    assert len(identities) == count
