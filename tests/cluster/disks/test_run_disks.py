"""`run` with a daemon that has several disks, or one that fails."""

import pytest

from testbed.box import wait_until
from tests.support.run.mounts import crowd, originals_under, put, started
from tests.support.store.real_disks import MIB, PATIENCE_S, setting

pytestmark = [pytest.mark.box, pytest.mark.slow]


def test_mounts_and_links_return_to_the_originals_when_their_disk_fails(tmp_path):
    put(tmp_path, "nfs/file", "nfs/whole/.singularity.d/file", "linked/file")
    put(tmp_path, "linked/conda-meta/history")
    read = "cat nfs/file nfs/whole/.singularity.d/file $CONDA_PREFIX/file | cksum"
    with setting(tmp_path, ["ext4"]) as site:
        node = site.node("a", site.roots)
        with started(tmp_path, "--mount=nfs", "--env=linked", socket=node.socket) as job:
            assert job.ask("[ $CONDA_PREFIX -ef linked -o -w nfs/file ] || echo copies")
            expected = job.ask(read)

            site.disks[0].shut_down()

            wait_until(
                lambda: job.ask("[ $CONDA_PREFIX -ef linked ] && echo 1"), PATIENCE_S, "links"
            )
            assert job.ask(read) == expected
            assert any("the job uses the originals" in line for line in job.process.stderr)


def test_a_writable_original_does_not_replace_the_copy_of_data_on_a_failed_disk(tmp_path):
    put(tmp_path, "linked/file")
    with setting(tmp_path, ["ext4"]) as site:
        node = site.node("a", site.roots)
        with started(tmp_path, "--data=D=linked", socket=node.socket) as job:
            assert job.ask("ls $D") == "file"
            site.disks[0].shut_down()

            assert any("except for --data D" in line for line in job.process.stderr)
            job.ask("rm -f $D/file 2>&-")

    assert (tmp_path / "linked/file").exists()


def test_a_tree_has_its_own_links_to_the_files_on_another_disk(tmp_path):
    put(tmp_path / "nfs", *(f"large{number}" for number in range(8)), size=2 * MIB)
    with setting(tmp_path, ["ext4", "ext4"]) as site:
        node = site.node("a", site.roots, "SWARMCACHE_CACHE__MAX_USAGE=24MiB")
        with started(tmp_path, "--data=D=nfs", socket=node.socket) as job:
            places = job.ask("realpath $D/* | xargs").split()
            assert "wrote" not in job.end()

    assert len(places) == 8 and all("/swarmcache-view-" in place for place in places)
    assert all(any(place.startswith(str(root)) for place in places) for root in site.roots)


def test_a_crowded_directory_shows_the_files_that_are_on_another_disk(tmp_path):
    crowd(tmp_path / "nfs")
    put(tmp_path / "nfs", *(f"large{number}" for number in range(8)), size=2 * MIB)
    with setting(tmp_path, ["ext4", "ext4"]) as site:
        node = site.node("a", site.roots, "SWARMCACHE_CACHE__MAX_USAGE=24MiB")

        originals, said = originals_under(tmp_path, "--mount=nfs", socket=node.socket)

        assert originals == set(), said
        assert all(any(root.rglob("large?")) for root in site.roots)
