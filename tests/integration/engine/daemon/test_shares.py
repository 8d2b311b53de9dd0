"""Real users on one node: fair shares, the limit per user, and lost read access."""

from __future__ import annotations

import json
import os
import tarfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from types import SimpleNamespace

import pytest

from swarmcache import Client
from swarmcache.engine.client.cache_client import ask
from swarmcache.engine.daemon.handlers.read_access import DENIED
from swarmcache.engine.wire.local import Pin
from swarmcache.engine.wire.snapshot import PACKED_FILE_MAX_BYTES
from swarmcache.errors import SourceUnreadable
from swarmcache.store.room.space import UNCOUNTED_MAX_BYTES
from testbed.box import wait_until
from tests.support.disk_helpers import needs_root
from tests.support.local_daemons import PATIENCE_S, LocalDaemons, LocalNode
from tests.support.trees import put

pytestmark = [needs_root, pytest.mark.slow]

ANN, BEN = 6001, 6002
MIB = 1 << 20
ROOM_MIB, LIMIT_MIB = 17, 11


@pytest.fixture(scope="module")
def cluster() -> Iterator[SimpleNamespace]:
    """``full`` has room for four files of 4 MiB. On ``limited`` a user may have two."""
    with TemporaryDirectory(dir="/var/tmp") as name, LocalDaemons(Path(name)) as daemons:
        Path(name).chmod(0o755)
        daemons.start_tracker()
        settings = f'[file_servers.nfs]\npaths = ["{name}/sources"]\n[cache]\nmin_free = "0%"\n'
        room = f'max_usage = {UNCOUNTED_MAX_BYTES + ROOM_MIB * MIB}\nmin_age_above_share = "0s"'
        cluster = SimpleNamespace(
            sources=Path(name, "sources"),
            full=daemons.start_daemon("a", settings + room),
            limited=daemons.start_daemon("b", f'{settings}max_usage_per_user = "{LIMIT_MIB}MiB"'),
        )
        # Other users may be unable to read this Python, so root causes all lazy imports.
        top = cluster.sources / "imports"
        with client_of(cluster.limited, 0) as client:
            client.extract(archive_of(put(top / "file", 10)))
            client.get(top, strict=True)
        yield cluster


@pytest.fixture
def sources(cluster: SimpleNamespace, request: pytest.FixtureRequest) -> Path:
    return cluster.sources / request.node.name


@contextmanager
def client_of(node: LocalNode, uid: int) -> Iterator[Client]:
    """This process acts as the user, which is much faster than starting a command."""
    os.seteuid(uid)
    try:
        with Client(node.socket) as client:
            client.connections.claims = False  # as if each call came from a job that has ended
            yield client
    finally:
        os.seteuid(0)


def get(node: LocalNode, uid: int, *paths: Path) -> list[Path]:
    with client_of(node, uid) as client:
        copies = [Path(copy) for copy in client.get_many(paths, strict=True)]
    node.wait_until_idle()
    return copies


def pin(node: LocalNode, uid: int, *paths: Path) -> list[str]:
    """Returns the reasons of the refusals."""
    with client_of(node, uid) as client:
        outcomes = ask(client.connections, Pin([bytes(path) for path in paths]))
        return [each.note for each in outcomes if each.note and not each.done]


def archive_of(file: Path) -> Path:
    with tarfile.open(archive := file.with_suffix(".tar"), "w") as tar:
        tar.add(file, "member")
    return archive


@contextmanager
def mode(path: Path, bits: int) -> Iterator[None]:
    former = path.stat().st_mode
    path.chmod(bits)
    yield
    path.chmod(former)


def test_a_second_user_is_cached_when_the_first_has_filled_the_cache(cluster, sources) -> None:
    node = cluster.full
    files = [put(sources / f"file{number}", 4 * MIB) for number in range(6)]
    put(sources / "model/weights", 3 * MIB), put(sources / "model/config", b"small")
    anns = get(node, ANN, *files[:4])
    with client_of(node, ANN) as client:
        assert "cache.min_age" in client.get(files[4]).reason

    with anns[0].open():
        [bens] = node.get(files[5], uid=BEN)
        get(node, BEN, sources / "model")

    assert Path(os.fsdecode(bens)).read_bytes() == files[5].read_bytes()
    assert anns[0].exists() and sum(map(os.path.lexists, anns)) == 2
    users = sorted(line["cached_by"] for line in node.listed())
    assert users == [[str(ANN)]] * 2 + [[str(BEN)]] * 3
    assert node.status()["node"]["shortage"]["fallbacks"] == {"no_space": 1}
    wait_until(lambda: "1 for lack of room" in node.said(), PATIENCE_S, "a warning")
    assert "raise cache.max_usage" in node.said()


def test_doctor_names_the_user_who_is_at_the_limit(cluster, sources) -> None:
    node, uid = cluster.limited, 6003
    files = [put(sources / str(number), 4 * MIB) for number in range(3)]
    get(node, uid, *files[:2])

    with client_of(node, uid) as client:
        refused = client.get(files[2])
        assert client.status()["node"]["shortage"]["users"] == ""

    assert refused == str(files[2]) and "cache.max_usage_per_user" in refused.reason
    wait_until(lambda: f"{uid} keeps 8.0" in str(node.status()), 3 * PATIENCE_S, "the usage")
    report = json.loads(node.run("doctor", "--json").stdout)
    assert "original paths" not in str(report["wrong"])
    [finding] = [each for each in report["notes"] if "limit of a user" in each["what"]]
    assert f"{uid} keeps 8.0 MiB" in finding["what"]
    assert finding["do"].startswith("the limit works; raise cache.max_usage_per_user")


def test_forget_removes_pinned_copies_only_with_force(cluster, sources) -> None:
    node = cluster.limited
    file, tree = put(sources / "file", 10), put(sources / "tree/small", 10).parent
    copies = get(node, ANN, file, tree)
    assert not pin(node, ANN, sources)
    forget = ("forget", "--unused-for=0", sources)

    assert cluster.full.run(*forget).returncode == 1
    assert all(copy.exists() for copy in copies)
    assert cluster.full.run(*forget, "--force").returncode == 0

    assert not any(copy.exists() for copy in copies)
    get(node, ANN, file)
    assert [line["pinned_by"] for line in node.listed(sources)] == [[]]


def test_lost_access_ends_pins_and_copies(cluster, sources) -> None:
    node = cluster.limited
    file, tree = put(sources / "file", 10), put(sources / "tree/small", 10).parent
    put(tree / "large", PACKED_FILE_MAX_BYTES + 1)
    archive = archive_of(file)
    [bens], anns = get(node, BEN, file), get(node, ANN, file, tree)
    with client_of(node, ANN) as client:
        unpacked = Path(client.extract(archive))
    assert not pin(node, ANN, file)

    with mode(sources, 0o700):
        assert pin(node, ANN, file, tree, unpacked) == [DENIED] * 3
        assert node.run("get", file, tree, uid=ANN).returncode == 1
        with client_of(node, ANN) as client, pytest.raises(SourceUnreadable):
            client.extract(archive)

    assert not any(copy.exists() for copy in (*anns, unpacked))
    assert bens.exists()
    assert [(line["cached_by"], line["pinned_by"]) for line in node.listed(sources)] == [
        ([str(BEN)], [])
    ]


def test_only_what_cannot_be_read_is_lost(cluster, sources) -> None:
    node = cluster.limited
    names = ("listed/file", "single/file", "single/moved", "tree/kept", "tree/secret")
    listed, single, moved, kept, secret = (put(sources / name, 10) for name in names)
    copies = get(node, ANN, listed.parent, single, moved, kept.parent)
    moved.unlink()

    with mode(listed.parent, 0o711), mode(single.parent, 0o711), mode(secret, 0o600):
        with client_of(node, ANN) as client:
            answers = client.get_many([listed.parent, single.parent, moved, secret])
        assert not any(answer.usable for answer in answers)
        assert not pin(node, ANN, single, moved)

    assert [copy.exists() for copy in copies] == [False, True, True, True]
    assert os.listdir(copies[3]) == ["kept"]
