"""The client side of location queries, against a scripted daemon."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest

from swarmcache.engine.client.daemon_client import BaseClient
from swarmcache.engine.wire.local import (
    Answer,
    Cached,
    CopyPath,
    CopyPathOf,
    End,
    Failed,
    Get,
    Location,
    Locations,
    LocationsOf,
    Notice,
    RoomEstimate,
    Working,
)
from swarmcache.errors import BadMessage, DaemonRefused, DaemonUnavailable
from swarmcache.locating.client import (
    FileLocations,
    Replica,
    local_path,
    locate,
    own_path,
    room_for,
)
from swarmcache.locating.command import show_locations, show_paths
from tests.support.disk_helpers import as_stranger, needs_root
from tests.support.scripted_daemon import HANG_UP, Asked, ScriptedDaemon


@pytest.fixture
def file(tmp_path: Path) -> bytes:
    path = tmp_path / "file"
    path.write_bytes(b"12345")
    return bytes(path)


def daemon_that_answers(directory: Path, *answers: Answer | bytes) -> ScriptedDaemon:
    directory.chmod(0o700)
    return ScriptedDaemon(directory, lambda asked: answers)


def test_replies_may_include_notices_and_keepalives(tmp_path: Path, file: bytes) -> None:
    found = Locations(file, 5, [Location("n1", b"/c/\xff", False)], 3, "why")
    answers = (Working(), Notice("n2 is silent"), Working(), found, End())
    notices: list[str] = []
    with (
        daemon_that_answers(tmp_path, *answers) as daemon,
        BaseClient(bytes(daemon.path)) as client,
    ):
        assert list(locate(client.connections, [file], 7, notices.append)) == [
            FileLocations(file, 5, (Replica("n1", b"/c/\xff", 5, False),), 3, "why")
        ]
        list(locate(client.connections, [file]))
        assert [each.request for each in daemon.asked] == [LocationsOf(1, 7), LocationsOf(1)]
        assert daemon.connections == 1, "kept for the next question"
    assert notices == ["n2 is silent"]


def test_an_unreadable_file_keeps_its_position_and_is_not_queried(
    tmp_path: Path, file: bytes
) -> None:
    with (
        daemon_that_answers(tmp_path, Locations(file, 5), End()) as daemon,
        BaseClient(bytes(daemon.path)) as client,
    ):
        missing = file + b"missing"
        answers = list(locate(client.connections, [missing, file, missing]))
        assert [answer.readable for answer in answers] == [False, True, False]
        assert next(locate(client.connections, [missing])).path == missing
        assert [each.request for each in daemon.asked] == [LocationsOf(1)]


@needs_root
def test_inaccessible_entries_are_reported_and_the_rest_is_located(
    root: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """A link to a directory elsewhere does not exclude the other files either."""
    tree, home = root.parent / "tree", root.parent / "home"
    files = [tree / name for name in ("top", "1/f", "2/f", "2/3/f")]
    for file in files:
        file.parent.mkdir(parents=True, exist_ok=True)
        file.touch()
    (tree / "out").symlink_to(root.parent)
    for closed in (home, tree / "2/closed"):
        closed.mkdir(mode=0o700)
    (tree / "link").symlink_to(home / "file")

    def answer(asked: Asked) -> list[Answer]:
        assert isinstance(asked.request, LocationsOf)
        place = Location("n", b"/c", False)
        return [*(Locations(b"/f", 5, [place]) for _ in range(asked.request.count)), End()]

    root.mkdir()
    with ScriptedDaemon(root, answer) as daemon, BaseClient(bytes(daemon.path)) as client:
        daemon.path.chmod(0o666)
        with as_stranger():
            code = show_locations(client, [bytes(tree)], limit=None, bundle=None, as_json=False)

    printed = capsys.readouterr()
    assert (code, printed.out) == (1, "n:/c:5\n" * len(files))
    assert sorted(printed.err.splitlines()) == [
        f"swarmcache: '{tree}/{name}': Permission denied" for name in ("2/closed", "link")
    ]


@needs_root
def test_a_directory_that_may_not_be_listed_is_named_with_the_reason(root: Path) -> None:
    root.mkdir(mode=0o700)
    with as_stranger(), BaseClient(b"/nowhere/daemon.sock") as client:
        assert list(locate(client.connections, [bytes(root)])) == [
            FileLocations(bytes(root), reason="Permission denied", readable=False)
        ]


def test_a_file_rejected_by_the_daemon_is_reported_as_unreadable(
    tmp_path: Path, file: bytes
) -> None:
    with (
        daemon_that_answers(tmp_path, Locations(reason="mounted for you alone"), End()) as daemon,
        BaseClient(bytes(daemon.path)) as client,
    ):
        [found] = locate(client.connections, [file])
    assert found == FileLocations(file, reason="mounted for you alone", readable=False)


@pytest.mark.parametrize(
    ("answers", "error"),
    [
        ([Failed("no")], DaemonRefused),
        ([HANG_UP], DaemonUnavailable),
        ([End()], BadMessage),
        ([Locations(), HANG_UP], DaemonUnavailable),
        ([b"nonsense\n"], BadMessage),
        ([Cached(b"/x", hit=True)], BadMessage),
    ],
)
def test_an_incomplete_reply_is_an_error(
    tmp_path: Path, file: bytes, answers: Iterable[Answer | bytes], error: type[Exception]
) -> None:
    with (
        daemon_that_answers(tmp_path, *answers) as daemon,
        BaseClient(bytes(daemon.path)) as client,
        pytest.raises(error),
    ):
        list(locate(client.connections, [file]))


def test_a_daemon_that_was_restarted_is_asked_again(tmp_path: Path, file: bytes) -> None:
    answer = CopyPath(b"/cache/me" + file)
    with BaseClient(bytes(tmp_path / "daemon.sock")) as client:
        for _ in range(2):
            with daemon_that_answers(tmp_path, answer) as daemon:
                assert local_path(client.connections, file) == answer.path
                assert len(daemon.asked) == 1
            daemon.path.unlink()


def test_a_broken_pooled_connection_is_retried_once(tmp_path: Path, file: bytes) -> None:
    """The client notices that the daemon has exited only when the reply fails to arrive."""
    answer = CopyPath(b"/cache/me" + file)
    tries: Iterator[list[Answer | bytes]] = iter(
        [[answer], [HANG_UP], [answer], [HANG_UP], [HANG_UP]]
    )
    tmp_path.chmod(0o700)
    with (
        ScriptedDaemon(tmp_path, lambda asked: next(tries)) as daemon,
        BaseClient(bytes(daemon.path)) as client,
    ):
        assert (
            local_path(client.connections, file)
            == local_path(client.connections, file)
            == answer.path
        )
        assert list(map(type, (each.request for each in daemon.asked))) == [CopyPathOf] * 3
        with pytest.raises(DaemonUnavailable):
            room_for(client.connections, [0])


def test_a_file_that_the_daemon_refuses_does_not_cost_the_paths_of_the_others(
    tmp_path: Path, file: bytes, capfdbinary: pytest.CaptureFixture[bytes]
) -> None:
    answers: Iterator[list[Answer | bytes]] = iter([[Failed("not this one")], [CopyPath(b"/c")]])
    tmp_path.chmod(0o700)
    with (
        ScriptedDaemon(tmp_path, lambda asked: next(answers)) as daemon,
        BaseClient(bytes(daemon.path)) as client,
    ):
        code = show_paths(client, [file, file], bundle=None, end=b"\n", config_file=None)

    printed = capfdbinary.readouterr()
    assert (code, printed.out) == (1, b"/c\n")
    assert b"file': not this one" in printed.err


@pytest.mark.parametrize(
    "answer", [CopyPath(b"relative"), CopyPath(b""), End(), RoomEstimate(1, 2)]
)
def test_a_reply_without_an_absolute_path_is_rejected(
    tmp_path: Path, file: bytes, answer: Answer
) -> None:
    with (
        daemon_that_answers(tmp_path, answer) as daemon,
        BaseClient(bytes(daemon.path)) as client,
        pytest.raises(BadMessage),
    ):
        own_path(client.connections, file)


def test_the_connection_is_reused_for_other_requests(tmp_path: Path, file: bytes) -> None:
    def answer(asked: Asked) -> list[Answer]:
        if isinstance(asked.request, Get):
            return [Cached(file, hit=True)]
        return [RoomEstimate(1, 2)]

    tmp_path.chmod(0o700)
    with ScriptedDaemon(tmp_path, answer) as daemon, BaseClient(bytes(daemon.path)) as client:
        with open(file, "rb") as source:
            assert room_for(client.connections, [source.fileno()] * 3) == RoomEstimate(1, 2)
        assert client.get(file.decode()).hit
        assert daemon.connections == 1
