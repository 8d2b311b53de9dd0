import re

from tests.compat.releases import FIXTURES, LISTED


def test_the_list_names_each_directory_of_fixtures_once():
    assert sorted(release.fixtures for release in LISTED) == sorted(FIXTURES.iterdir())


def test_the_list_has_the_releases_of_the_changelog_in_order(pytestconfig):
    changelog = (pytestconfig.rootpath / "CHANGELOG.md").read_text()
    oldest_first = re.findall(r"^## \[?(\d+\.\d+\.\d+)", changelog, re.MULTILINE)[::-1]
    listed = [release.version for release in LISTED]

    from_the_first_listed = oldest_first[oldest_first.index(listed[0]) :]
    assert listed in (from_the_first_listed, from_the_first_listed[:-1])  # or not frozen yet
