"""The copies that a release has made of a bucket's objects are still hits."""

import pytest

from tests.compat import buckets
from tests.compat.frozen import differences, load, restore


@pytest.fixture
def old(release_since_0_13):
    return load(release_since_0_13, "buckets")


@pytest.mark.parametrize("part", ["stored_names", "entries"])
def test_objects_and_prefixes_name_the_same_copies(old, part):
    assert differences(old[part], buckets.stored()[part]) == []


def test_selections_and_tenants_name_the_same_copies(release_since_0_14):
    old_paths = load(release_since_0_14, "buckets")["source_paths"]

    assert differences(old_paths, buckets.stored()["source_paths"]) == []


@pytest.mark.slow
def test_all_keys_keep_their_copies_whichever_come_first_now(release_since_0_15, tmp_path):
    old = load(release_since_0_15, "bucket_owners")
    restore(old["state"], tmp_path / "state")

    assert buckets.paths_by_keys(tmp_path, reversed(buckets.KEYS)) == old["paths"]
    assert len(set(old["paths"].values())) == len(buckets.KEYS)
