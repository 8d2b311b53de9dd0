"""The current code opens the cache directory, lease journal and small files of each release."""

import json
import os
import re
from contextlib import closing
from pathlib import Path

import pytest

from tests.compat import adapter, processes, stored, wire
from tests.compat.frozen import load, restore


@pytest.fixture
def old_cache(release, root):
    stored.unpack_cache(release / "cache.tar.gz", root)
    return root


def test_stored_copies_are_hits(old_cache):
    with stored.open_cache(old_cache) as cache:
        for name in stored.COMPLETE:
            path = cache.lookup(stored.version(name), stored.user())
            assert path == f"{old_cache}/{stored.USER}{stored.SOURCES}/{name}"
            assert Path(path).read_bytes() == stored.content(name)


def test_small_files_share_one_manifest_file(old_cache):
    links = sorted(path.stat().st_nlink for path in old_cache.rglob("*.manifest"))

    assert links == [1, 1, 1, 3, 3, 3]


def test_the_partial_file_is_resumed(old_cache):
    with stored.open_cache(old_cache) as cache:
        partial = cache.begin(stored.version("partial"), stored.CHUNK_BYTES)
        assert [chunk for chunk, _ in partial.recover()] == stored.PARTIAL_CHUNKS
        stored.write_chunks(partial, "partial", [1, 3])
        (path,) = partial.publish([stored.user()]).values()

    assert Path(path).read_bytes() == stored.content("partial")


@pytest.mark.slow
@pytest.mark.parametrize("index", ["kept", "deleted"])
def test_a_daemon_lists_and_verifies_the_copies(old_cache, index):
    """Without the index the daemon rebuilds it from the manifests, and the pin is lost."""
    if index == "deleted":
        for path in old_cache.glob(".swarmcache/index.sqlite*"):
            path.unlink()
    expected = {f"{stored.SOURCES}/{name}": size for name, size in stored.COMPLETE.items()}
    with processes.cluster() as cluster:
        daemon = cluster.daemon("a", CACHE__DIR=old_cache)
        assert daemon.address

        def listing():
            files = json.loads(daemon.run("ls", "--json").stdout)
            return len(files) >= len(expected) and all(f["verified"] for f in files) and files

        files = processes.wait_for(listing, "all stored copies")
        verified = daemon.run("verify")

    assert {file["path"]: file["size_bytes"] for file in files} == expected
    pinned = [os.path.basename(file["path"]) for file in files if file["pinned_by"]]
    assert pinned == (["pinned"] if index == "kept" else [])
    assert sorted(verified.stdout.splitlines()) == sorted(f"{path}: ok" for path in expected)


def test_the_index_still_tells_who_has_prefetched_and_written(release_since_0_17, root):
    stored.unpack_cache(release_since_0_17 / "cache.tar.gz", root)
    large_id, user = stored.version("large").version_id, stored.MARKING_USER

    with stored.open_cache(root) as cache:
        marks = adapter.read_marks(cache, large_id, user, stored.SOURCES.encode())

    assert marks == ([user.name], stored.WRITTEN_S)


def test_a_rejected_daemon_stays_rejected(release_since_0_4, tmp_path):
    restore(load(release_since_0_4, "rejection"), tmp_path)

    with stored.open_rejection_file(tmp_path) as file:
        assert file.rejected


def test_running_jobs_keep_their_claims(release_since_0_15, root):
    link = stored.restore_claims(load(release_since_0_15, "claims"), root)
    paths = stored.version("pinned").path, stored.KEPT_FOR_JOB, stored.KEPT_FOR_SESSION

    with stored.open_cache(root) as cache:
        assert [adapter.claimants(cache, adapter.own_user(), path) for path in paths] == [
            [adapter.job_id(stored.JOB)],
            [adapter.job_id(stored.JOB)],
            [stored.SESSION],
        ]
    assert link is None or link.is_symlink()


def test_the_link_in_place_of_an_evicted_copy_goes_with_its_job(release_since_0_15, root):
    link = stored.restore_claims(load(release_since_0_15, "claims"), root)

    with stored.open_cache(root) as cache:
        adapter.tidy(cache)

    assert link is None or not link.is_symlink()


def test_a_private_secret_gives_the_same_key(release_since_0_15, tmp_path):
    old = load(release_since_0_15, "private_secret")
    (directory := tmp_path / "private").mkdir(0o700)
    for name, content in old["files"].items():
        (directory / name).touch(0o600)
        (directory / name).write_bytes(bytes.fromhex(content))

    assert stored.write_private_secret(directory) == old


def test_the_old_journal_yields_its_open_leases(release, tmp_path):
    text = (release / "leases").read_text()
    (tmp_path / "leases").write_text(text.replace("@BOOT_ID@", stored.boot_id()))

    with closing(adapter.open_journal(tmp_path)) as journal:
        assert journal.earlier == {11: "node1:7381", 13: "[fd00::3]:7381", 14: "a name%:7381"}


def test_the_journal_is_written_in_the_old_format(release, tmp_path):
    texts = (release / "leases").read_text(), stored.write_journal(tmp_path)
    old, new = (re.sub(r"present \d+\.\d+", "present", text) for text in texts)

    assert new == old


def test_the_old_journal_yields_its_roster(release_since_0_6, tmp_path):
    text = (release_since_0_6 / "roster").read_text()
    (tmp_path / "leases").write_text(text.replace("@BOOT_ID@", stored.boot_id()))

    with closing(adapter.open_journal(tmp_path)) as journal:
        assert journal.roster == {"node1:7381", "a name%:7381"}


def test_replicas_have_the_same_ids_and_digests(release):
    old, new = load(release, "encodings"), wire.stored_ids()

    assert {key: old[key] for key in new} == new
