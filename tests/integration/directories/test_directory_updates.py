"""An update takes its unchanged small files from the copy, and the server sends only the others.

The model: after each change of the source, every node's copy equals it, and the server has sent the
changed files once. A job's edit costs at most the edited file, or its segment if several nodes
update at once, since those may then want different subpacks.
"""

import os
import random
import shutil
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest

from swarmcache import Client
from swarmcache.engine.wire.snapshot import PACKED_FILE_MAX_BYTES
from swarmcache.system.files.mount_table import MountTable, find_mount
from tests.support.directories.snapshots import segments_of, some_names
from tests.support.local_daemons import LocalDaemons
from tests.support.trees import contents, put

SIZE = 3000


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    directory = tmp_path_factory.mktemp("updates")
    settings = f'[file_servers.nfs]\npaths = ["{directory}/sources"]\n'
    with LocalDaemons(directory) as daemons:
        daemons.start_tracker()
        sockets = [daemons.start_daemon(name, settings).socket for name in "abc"]
        with Client(sockets[0]) as a, Client(sockets[1]) as b, Client(sockets[2]) as c:
            yield SimpleNamespace(sources=directory / "sources", clients=[a, b, c])


@pytest.fixture
def tree(cluster, request):
    return cluster.sources / request.node.name


def sent_for(client, tree):
    """Get a directory, and return the bytes from the server."""
    copy = client.get(tree, strict=True)
    assert contents(copy) == contents(tree)
    return copy.from_file_server_bytes


def edit(path, how):
    """What a job may do to a file of its copy."""
    before, began_ns = path.stat(), time.time_ns()
    if how == "remove":
        path.unlink()
        return

    path.chmod(0o600)
    path.write_bytes(bytes(byte ^ 1 for byte in path.read_bytes()))
    path.chmod(before.st_mode)
    if how == "hide":
        os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
    while path.stat().st_ctime_ns <= began_ns:  # the kernel's clock for files lags by a tick
        path.chmod(before.st_mode)


class Source:
    """A directory that changes at random. Many of its names end a segment, so that segments split
    and merge. ``changed``: the names that were written since it was last cleared."""

    def __init__(self, tree, rng):
        self.tree, self.rng = tree, rng
        runs = some_names(boundaries=12, between=8)
        self.boundaries = [run[-1] for run in runs]
        self.others = [name for run in runs for name in run[:-1]]
        self.changed = set()
        for name in self.boundaries[::2] + rng.sample(self.others, 70):
            self.write(name)

    def names(self):
        return sorted(os.listdir(self.tree))

    def write(self, name):
        path = put(self.tree / name, self.rng.choice([0, 1, SIZE, SIZE, 20 * SIZE]))
        mtime_ns = self.rng.randrange(10**18)  # differs even within one tick of the clock
        os.utime(path, ns=(mtime_ns, mtime_ns))
        self.changed.add(name)

    def change(self):
        rng, present = self.rng, self.names()
        pool = rng.choice([self.boundaries, self.others])
        old = rng.choice([name for name in pool if name in present] or present)
        new = rng.choice([name for name in pool if name not in present] or present)

        match rng.choice(["rewrite", "rewrite", "add", "remove", "rename"]):
            case "rewrite":
                self.write(old)
            case "add":
                self.write(new)
            case "remove":
                (self.tree / old).unlink()
            case "rename":
                (self.tree / old).rename(self.tree / new)
                self.changed.add(new)

    def size_of(self, names):
        return sum((self.tree / name).stat().st_size for name in set(self.names()) & names)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(int(os.environ.get("UPDATE_SEEDS", "4"))))
def test_the_server_sends_only_what_has_changed(cluster, tree, seed):
    rng = random.Random(seed)
    source = Source(tree, rng)
    copies = {client: Path(client.get(tree, strict=True)) for client in cluster.clients}

    for _ in range(5):
        clients = rng.sample(cluster.clients, 3)
        edited = segment = set()
        if how := rng.choice([None, None, "overwrite", "hide", "remove"]):
            name = rng.choice([name for name in source.names() if source.size_of({name})])
            edit(copies[clients[0]] / name, how)
            edited = {name}
            segment = next(set(each) for each in segments_of(source.names()) if name in each)

        source.changed.clear()
        for _ in range(rng.randint(1, 8)):
            source.change()

        at_once = rng.randint(1, 3)
        with ThreadPoolExecutor() as threads:
            sent = sum(threads.map(sent_for, clients[:at_once], [tree] * at_once))
        assert sent <= source.size_of(source.changed | (edited if at_once == 1 else segment))
        assert not any([sent_for(client, tree) for client in clients[at_once:]])


@pytest.mark.slow
def test_a_node_without_a_copy_gets_an_updated_one_from_its_peer(cluster, tree):
    holder, new, _ = cluster.clients
    files = [put(tree / f"{number:02}", SIZE) for number in range(10)]
    holder.get(tree, strict=True)

    put(files[3], SIZE + 1)
    assert sent_for(holder, tree) == SIZE + 1
    files[5].unlink()
    assert sent_for(holder, tree) == 0

    assert sent_for(new, tree) == 0


@pytest.mark.slow
def test_a_file_that_grows_out_of_its_pack_costs_only_itself(cluster, tree):
    client = cluster.clients[0]
    files = [put(tree / f"{number:02}", SIZE) for number in range(10)]
    client.get(tree, strict=True)

    put(files[3], PACKED_FILE_MAX_BYTES + 1), put(files[4], SIZE + 1)

    assert sent_for(client, tree) == PACKED_FILE_MAX_BYTES + 1 + SIZE + 1


@pytest.mark.slow
def test_a_pack_with_a_former_single_file_is_served_after_an_update(cluster, tree):
    holder, new, _ = cluster.clients
    files = [put(tree / f"{number:02}", SIZE) for number in range(10)]
    holder.get(files[3], strict=True)
    holder.get(tree, strict=True)

    put(files[3], SIZE + 1)

    assert sent_for(holder, tree) == SIZE + 1
    assert sent_for(new, tree) == 0


@pytest.mark.slow
@pytest.mark.parametrize("order", [("a", ""), ("", "a")])
def test_an_update_takes_what_that_of_an_overlapping_copy_has_brought(cluster, tree, order):
    client = cluster.clients[0]
    files = [put(tree / part / f"{number:02}", SIZE) for part in "ab" for number in range(10)]
    for part in order:
        client.get(tree / part, strict=True)

    put(files[3], SIZE + 1)

    assert [sent_for(client, tree / part) for part in order] == [SIZE + 1, 0]


@pytest.mark.slow
@pytest.mark.parametrize("holder_takes_part", [False, True])
def test_new_nodes_get_the_unchanged_files_from_a_node_with_the_old_copy(
    cluster, tree, holder_takes_part
):
    holder, *others = cluster.clients
    runs = some_names(boundaries=4, between=5)
    files = [put(tree / name, SIZE) for run in runs for name in run]
    holder.get(tree, strict=True)
    for path in files[::6]:
        put(path, SIZE + 1)

    clients = cluster.clients if holder_takes_part else others
    with ThreadPoolExecutor() as threads:
        sent = sum(threads.map(sent_for, clients, [tree] * len(clients)))

    assert (sent, sent_for(holder, tree)) == (4 * (SIZE + 1), 0)


@pytest.mark.slow
def test_a_donors_rotten_file_reaches_no_other_node(cluster, tree):
    holder, new, _ = cluster.clients
    files = [put(tree / f"{number:02}", SIZE) for number in range(10)]
    edit(Path(holder.get(tree, strict=True)) / "05", "hide")
    put(files[3], SIZE + 1)

    assert sent_for(new, tree) == 10 * SIZE + 1


@pytest.mark.slow
@pytest.mark.parametrize("how", ["rename", "link"])
def test_files_under_another_name_are_not_fetched(cluster, tree, how):
    with closing(MountTable()) as mounts:
        if not find_mount(mounts.current(), bytes(tree)).volume:
            pytest.skip("this file system may repeat inode numbers")
    client, first, second = cluster.clients[0], tree / "v1", tree / "v2"
    sizes = [SIZE, SIZE, PACKED_FILE_MAX_BYTES + 1, PACKED_FILE_MAX_BYTES + 1]
    for number, size in enumerate(sizes):
        put(first / str(number), size)
    if how == "link":
        shutil.copytree(first, second, copy_function=os.link)
    client.get(first, strict=True)

    if how == "rename":
        first.rename(second)
    put(second / "new", 7)

    assert sent_for(client, second) == 7


@pytest.mark.slow
def test_a_file_with_the_size_and_mtime_of_another_is_fetched(cluster, tree):
    client = cluster.clients[0]
    for version in ("v1", "v2"):
        for size in (SIZE, PACKED_FILE_MAX_BYTES + 1):
            os.utime(put(tree / version / str(size), size), ns=(1, 1))
    client.get(tree / "v1", strict=True)

    assert sent_for(client, tree / "v2") == SIZE + PACKED_FILE_MAX_BYTES + 1


@pytest.mark.slow
def test_a_stopped_donor_is_asked_only_once(tmp_path):
    settings = f'[file_servers.nfs]\npaths = ["{tmp_path}/set"]\n'
    put(tmp_path / "set/old/file", SIZE)
    with LocalDaemons(tmp_path) as daemons:
        daemons.start_tracker()
        donor, node = (daemons.start_daemon(name, settings) for name in "ab")
        donor.get(tmp_path / "set")
        donor.process.send_signal(signal.SIGSTOP)

        for name in ("first", "second"):
            node.get(put(tmp_path / "set" / name / "file", SIZE).parent)

        assert node.said().count("offers none of its cached files") == 1


@pytest.mark.slow
def test_a_damaged_file_is_restored_from_a_peer_in_an_update(cluster, tree):
    first, second, _ = cluster.clients
    files = [put(tree / f"{number:02}", SIZE) for number in range(10)]
    first.get(tree, strict=True)
    edit(Path(second.get(tree, strict=True)) / "05", "hide")
    files[3].unlink()

    assert (sent_for(first, tree), sent_for(second, tree)) == (0, 0)
