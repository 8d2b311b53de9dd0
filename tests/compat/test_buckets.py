"""A release's client can read a bucket for the current daemon, and its copies are still hits."""

import pytest

from tests.compat import buckets
from tests.compat.frozen import differences, load


@pytest.fixture
def old(release_since_0_13):
    return load(release_since_0_13, "buckets")


def test_old_claims_name_the_same_copies(old):
    claims = [bytes.fromhex(old["claims"][name]) for name in ("object", "prefix")]

    assert differences(old["stored_names"], buckets.stored_names(*claims)) == []


@pytest.mark.parametrize("part", ["claims", "entries", "reads"])
def test_a_client_sends_the_same_bytes(old, part):
    assert differences(old[part], buckets.samples()[part]) == []


def test_selections_and_tenants_name_the_same_copies(release_since_0_14):
    old_paths = load(release_since_0_14, "buckets")["source_paths"]

    assert differences(old_paths, buckets.samples()["source_paths"]) == []
