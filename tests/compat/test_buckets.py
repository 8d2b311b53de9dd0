"""The copies that a release has made of a bucket's objects are still hits."""

import pytest

from tests.compat import buckets
from tests.compat.frozen import differences, load


@pytest.fixture
def old(release_since_0_13):
    return load(release_since_0_13, "buckets")


@pytest.mark.parametrize("part", ["stored_names", "entries"])
def test_objects_and_prefixes_name_the_same_copies(old, part):
    assert differences(old[part], buckets.stored()[part]) == []


def test_selections_and_tenants_name_the_same_copies(release_since_0_14):
    old_paths = load(release_since_0_14, "buckets")["source_paths"]

    assert differences(old_paths, buckets.stored()["source_paths"]) == []
