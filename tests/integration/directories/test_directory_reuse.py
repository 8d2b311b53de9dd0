"""Files that a node has are not fetched again for a list, a subdirectory or a parent."""

import os
from types import SimpleNamespace

import pytest

from swarmcache import Client
from swarmcache.engine.client import route
from tests.support.local_daemons import LocalDaemons
from tests.support.trees import contents, put

SIZE = 100
LISTED_MIN = 8


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    directory = tmp_path_factory.mktemp("reuse")
    settings = f'[file_servers.nfs]\npaths = ["{directory}/sources"]\n'
    with LocalDaemons(directory) as daemons:
        daemons.start_tracker()
        nodes = [daemons.start_daemon(name, settings) for name in "ab"]
        with Client(nodes[0].socket) as a, Client(nodes[1].socket) as b:
            yield SimpleNamespace(sources=directory / "sources", a=a, b=b)


@pytest.fixture
def tree(cluster, request):
    return cluster.sources / request.node.name


@pytest.fixture
def files(tree, monkeypatch):
    monkeypatch.setattr(route, "SELECTION_FILES_MIN", LISTED_MIN)
    return [put(tree / part / f"{number:02}", SIZE) for part in "ab" for number in range(10)]


def get_list(client, files):
    """The bytes from the file server and from peers, and whether all were hits."""
    before = client.status()["node"]["read_bytes"]
    copies = list(client.get_many(files, strict=True))
    assert [open_bytes(each) for each in copies] == [each.read_bytes() for each in files]
    read_bytes = sum(each.from_file_server_bytes for each in copies)
    assert read_bytes == client.status()["node"]["read_bytes"] - before
    return read_bytes, sum(e.from_peers_bytes for e in copies), all(e.hit for e in copies)


def open_bytes(path):
    with open(path, "rb") as file:
        return file.read()


def edit(path):
    """Change the content and nothing else that a program can restore."""
    before = os.stat(path)
    os.chmod(path, 0o600)
    with open(path, "r+b") as file:
        file.write(os.urandom(SIZE))
    os.chmod(path, before.st_mode)
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


def test_a_list_in_a_cached_directory_is_a_hit_and_is_served_to_peers(cluster, tree, files):
    os.link(files[0], tree / "b" / "hard")
    listed = [*files[1::2], tree / "b" / "hard", put(tree / "a" / "empty", b"")]
    cluster.a.get(tree, strict=True)

    assert get_list(cluster.a, listed) == (0, 0, True)
    assert get_list(cluster.b, listed) == (0, 11 * SIZE, False)


def test_a_list_is_made_of_other_lists_and_single_files(cluster, files):
    (
        get_list(cluster.a, files[:9]),
        get_list(cluster.a, files[9:18]),
        get_list(cluster.a, files[18:]),
    )

    assert get_list(cluster.a, files) == (0, 0, True)
    assert get_list(cluster.b, files) == (0, 20 * SIZE, False)


def test_a_subdirectory_is_a_hit(cluster, tree, files):
    cluster.a.get(tree, strict=True)

    part = cluster.a.get(tree / "a", strict=True)

    assert (part.hit, part.from_file_server_bytes) == (True, 0)
    assert contents(part) == contents(tree / "a")


def test_a_parent_reads_only_the_missing_files_and_peers_get_all(cluster, tree, files):
    cluster.a.get(tree / "a", strict=True), cluster.a.get(files[13], strict=True)

    ours, theirs = (each.get(tree, strict=True) for each in (cluster.a, cluster.b))

    assert (ours.hit, ours.from_file_server_bytes) == (False, 9 * SIZE)
    assert (theirs.from_file_server_bytes, theirs.from_peers_bytes) == (0, 20 * SIZE)
    assert contents(ours) == contents(theirs) == contents(tree)


@pytest.mark.parametrize("singly", [False, True])
def test_a_source_that_was_rewritten_with_its_mtime_is_read(cluster, tree, files, singly):
    cluster.a.get(files[3] if singly else tree, strict=True)
    edit(files[3])

    copy = cluster.a.get(tree / "a", strict=True)

    assert copy.from_file_server_bytes >= SIZE
    assert contents(copy) == contents(cluster.b.get(tree / "a")) == contents(tree / "a")


@pytest.mark.slow
def test_an_edited_copy_is_not_used(cluster, tree, files):
    edit(os.path.join(cluster.a.get(tree, strict=True), "a", "03"))

    assert get_list(cluster.a, files[:10])[0] > 0


@pytest.mark.slow
def test_a_sparse_list_is_a_hit_and_its_pack_serves_a_peer(cluster, tree, files):
    ballast = [put(tree / f"{number:02}", 1 << 20) for number in range(28)]
    listed = [put(tree / f"{each.name}-small", SIZE) for each in ballast]
    copy = cluster.a.get(tree, strict=True)

    assert get_list(cluster.a, listed) == (0, 0, True)
    assert get_list(cluster.b, listed) == (0, 28 * SIZE, False)

    edit(os.path.join(copy, listed[5].name))
    assert sum(get_list(cluster.a, listed[1:])[:2]) == SIZE
