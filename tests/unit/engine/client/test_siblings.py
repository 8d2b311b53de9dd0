"""Which copies count as named like a file."""

import pytest

from swarmcache.engine.client.files.siblings import SIDECARS_MAX, Sidecars, prefix_of


@pytest.mark.parametrize(
    ("name", "prefix"),
    [
        (b"s1.bam", b"s1."),
        (b"s1", b"s1."),
        (b"ref.fa.gz", b"ref."),
        (b"train.01.tar", b"train.01."),
        (b"part.7", b"part.7."),
        (b".hidden", b".hidden."),
    ],
)
def test_only_the_suffix_of_the_type_is_dropped(name, prefix):
    assert prefix_of(name) == prefix


def test_a_files_own_indexes_are_found_among_too_many_sidecars(tmp_path):
    shards = [f"s1.a{number}" for number in range(SIDECARS_MAX)]
    for name in ("s1.bam", "s1.bam.bai", "s1", "s1-b.bai", "s10.bai", *shards):
        (tmp_path / name).touch()

    found = Sidecars().of(bytes(tmp_path / "s1.bam"))

    assert found[0] == b"s1.bam.bai" and len(found) == SIDECARS_MAX
    assert all(name.startswith(b"s1.a") for name in found[1:])
