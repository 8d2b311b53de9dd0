"""A daemon opens the directory, list, environment and unpacked archive that a release cached."""

import functools
import stat

import pytest

from tests.compat import disk_image
from tests.compat.frozen import differences, load

pytestmark = [pytest.mark.box, pytest.mark.slow]


@functools.cache
def observations(release):
    """What the release saw right after it had filled the disk, and what the current code sees."""
    return load(release, "disk_image"), disk_image.observe(release / "disk.img.xz")


@pytest.fixture
def observed(release_with_directories):
    return observations(release_with_directories)


@pytest.mark.parametrize("kind", ["directory", "list", "environment"])
def test_the_stored_copy_is_a_hit_at_the_same_path(observed, kind):
    old, new = observed

    assert new["answers"][kind] == {"path": old["answers"][kind]["path"], "hit": True}


def test_the_unpacked_archive_is_complete(observed):
    old, new = observed

    assert old["unpacked"]["complete"]
    assert differences(old["unpacked"], new["unpacked"]) == []


def test_no_stored_file_is_lost_or_written_again(observed):
    old, new = observed

    assert differences(_lasting(old["contents"]), _lasting(new["contents"])) == []


def _lasting(contents):
    """Keep only the type and the content of what is made again on purpose.

    A symbolic link gets the source's mtime, which 0.3.0 did not keep. The relocated scripts of an
    environment are written once per boot, and the image may be from another one.
    """
    return {
        name: text.rsplit(" ", 2)[0]
        if text.startswith("120") or "/.swarmcache-env/bin/" in name
        else text
        for name, text in _without_permissions(contents).items()
    }


def _mode(text):
    return int(text.split()[0], 8)


def _without_permissions(contents):
    """Releases up to 0.14.0 gave their copies other permissions, which a request corrects."""
    return {
        name: f"{stat.S_IFMT(_mode(text)):o} {text.partition(' ')[2]}"
        for name, text in contents.items()
    }


def test_the_stored_directory_gets_the_modes_of_its_originals(observed):
    _, new = observed
    top = (disk_image.SOURCES / "data").relative_to("/")

    for name, text in new["originals"].items():
        original, copy = _mode(text), _mode(new["contents"][f"{top}/{name}"])
        if stat.S_ISDIR(original) or name in ("lock.mdb", "builder.lock"):
            assert copy == original, name
        elif stat.S_ISREG(original):
            assert copy == original & ~0o222, name


def test_the_copies_are_listed_with_their_pin_and_pass_verification(observed):
    old, new = observed

    assert (new["ls"], new["verify"]) == (old["ls"], 0)


def test_a_peer_gets_the_stored_directory_without_reading_the_source(observed):
    assert observed[1]["read_by_a_peer_bytes"] == 0


def test_the_pin_moves_when_the_archive_is_unpacked_again(release_until_0_14):
    _, new = observations(release_until_0_14)

    assert new["pins"] == {"stored": [], "writable": [], "shared": ["root"]}


def test_a_users_private_files_are_not_written_again(release_since_0_15):
    old, new = observations(release_since_0_15)

    assert new["private"] == old["private"] != {}


def test_an_outdated_copy_keeps_its_mark(release_since_0_15):
    old, new = observations(release_since_0_15)

    assert new["outdated"] == old["outdated"] == [str(disk_image.CHANGED)]


def test_the_stored_digests_tell_which_small_file_is_corrupt(release_since_0_15):
    _, new = observations(release_since_0_15)

    assert new["corrupt"] == [str(disk_image.LISTED[0])]


def test_a_user_keeps_the_files_of_a_site_copy_and_they_count_once(release_since_0_6):
    old, new = observations(release_since_0_6)
    roots_file = new["contents"][f"{disk_image.SOURCES.relative_to('/')}/data/part1/1"]

    assert new["borrowed"]["part1/1"] == roots_file
    assert differences(*(_without_permissions(each["borrowed"]) for each in (old, new))) == []
    assert new["file_count"] == old["file_count"]


def test_the_site_list_keeps_its_pins_while_their_sources_are_unreachable(release_since_0_7):
    old, new = observations(release_since_0_7)

    assert list(old["site_pins"].values()) == [["site.paths"]] * len(disk_image.SITE_PATHS)
    assert new["site_pins"] == old["site_pins"]
