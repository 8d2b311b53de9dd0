"""A link in a list needs a request of its own only if its new alias would lie beside an index."""

import pytest

from swarmcache.engine.client.files.link_names import is_due_beside_index


@pytest.mark.parametrize(
    ("entries", "is_due"),
    [
        ({}, False),
        ({"usual.fai": None}, True),
        ({"usual.sa": None, "usual": "other"}, True),
        ({"numbered.fai": None, "usual": None}, True),
        ({"usual.txt": None}, False),
        ({"usual.fai": "other"}, False),
        ({"usual.fai": None, "numbered.fai": None, "usual": "copy"}, False),
    ],
)
def test_an_alias_is_due_beside_a_file_that_is_named_like_its_index(tmp_path, entries, is_due):
    """``entries``: the target of each link, and None for a regular file."""
    for name, target in {"copy": None, "other": None, **entries}.items():
        if target is None:
            (tmp_path / name).touch()
        else:
            (tmp_path / name).symlink_to(target)
    paths = [b"/usual", b"/numbered"]

    assert is_due_beside_index(paths, bytes(tmp_path / "copy"), bytes(tmp_path)) == is_due
