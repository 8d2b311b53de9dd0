"""What a job is told about its copied directories."""

import json

import pytest

from swarmcache.run.fetcher.copied_directories import CopiedDirectories


def test_a_late_mount_is_named_without_repeating_the_order(capfd):
    directories = CopiedDirectories()
    directories.add_data()
    directories.report()

    directories.add_data()
    directories.add_closed(b"/nfs/late")
    directories.report()
    directories.report()

    said = capfd.readouterr().out
    assert said.count("sort your listings") == said.count("create files in /nfs/late") == 1


@pytest.mark.parametrize(
    ("closed", "advice"),
    [
        ({"a b": True}, "; to allow that, add --mount '{}/a b/*'"),
        ({"a b": False}, ""),
        ({"missing": True}, ""),
        ({"a": False, "a b": True}, "; to allow that in one, add for example --mount '{}/a b/*'"),
    ],
)
def test_the_advice_names_only_a_directory_that_would_take_files(tmp_path, capfd, closed, advice):
    (tmp_path / "a").mkdir()
    (tmp_path / "a b").mkdir()
    directories = CopiedDirectories()
    for name, can_open in closed.items():
        path = bytes(tmp_path / name)
        directories.add_closed(path, path + b"/*" if can_open else b"")

    directories.report()

    text = json.loads(capfd.readouterr().out)["text"]
    assert text.endswith(f"{tmp_path}/{max(closed)}{advice.format(tmp_path)}")
