"""``swarmcache doctor``: its findings, its remedies, and that it changes nothing."""

from __future__ import annotations

import json
import os
import shutil
import signal
import socket
import sqlite3
import subprocess
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest

from swarmcache import Client
from swarmcache.disk import Cache
from swarmcache.engine.wire.local import Failed, NodeStatus
from swarmcache.run.workspace.places import Place
from swarmcache.tools.doctor.checks import examine
from swarmcache.tools.doctor.findings import LISTED_MAX, Report
from swarmcache.values.locations import SWARM_SOCKET_NAME, SWARMS_DIRS, swarm_prefix
from testbed.box import wait_until
from tests.support.directories.cached_trees import Tree
from tests.support.disk_helpers import (
    ME,
    a_file,
    change_index,
    needs_root,
    object_of,
    open_cache,
    publish,
)
from tests.support.local_daemons import COMMAND_AS, LocalDaemons
from tests.support.loop_disks import missing
from tests.support.scripted_daemon import HANG_UP, EndingDaemons, ScriptedDaemon

needs_disk = pytest.mark.skipif(bool(missing()), reason="mounting is not possible here")


@pytest.fixture
def settings(root: Path) -> Path:
    """A settings file with this cache directory. No daemon and no tracker run."""
    file = root.parent / "config.toml"
    file.write_text(
        f'[cluster]\ntracker = "127.0.0.1:1"\n[cache]\ndir = "{root}"\nmin_free = 0\n'
        f'[daemon]\nsocket = "{root.parent}/run/daemon.sock"\n'
    )
    return file


@pytest.fixture
def filled(root: Path) -> Iterator[Path]:
    """A cache directory with three files and no running daemon."""
    cache = open_cache(root)
    for number in range(3):
        publish(cache, *a_file(9000, b"/nfs/corpus/%d" % number, number))
    cache.close()
    yield root


def about(report: Report, where: Path) -> list[str]:
    """Return the findings below a directory, each with its remedy."""
    return [
        f"{each.what}: {each.do}" for each in report.findings if each.where.startswith(str(where))
    ]


def notes(report: Report) -> str:
    return "\n".join(f"{note.what} in {note.where}" for note in report.notes)


def test_a_healthy_cache_directory_has_no_findings(settings: Path, filled: Path) -> None:
    before = sorted(filled.rglob("*"))
    report = examine(None, settings)

    assert about(report, filled) == []
    assert str(settings) in notes(report)
    assert "the cache takes 48.0 KiB" in notes(report)
    assert sorted(filled.rglob("*")) == before


def test_the_files_of_nested_directories_count_once(settings: Path, root: Path) -> None:
    cache = Cache.open([root], min_free=lambda _: 0, max_usage=lambda size: size)
    Tree("/d", {"sub/file": bytes(1 << 20)}).get(cache)
    Tree("/d/sub", {"file": bytes(1 << 20)}).get(cache)
    cache.close()

    assert "the cache takes 1.0 MiB" in notes(examine(None, settings))


def test_the_files_of_a_cached_directory_are_no_finding(settings: Path, root: Path) -> None:
    cache = Cache.open([root], min_free=lambda _: 0, max_usage=lambda size: size)
    Tree("/nfs/set", {"sub/small": b"1"}).get(cache)
    cache.close()
    assert about(examine(None, settings), root) == []


def test_without_a_daemon_the_tracker_is_tried(settings: Path) -> None:
    report = examine(None, settings)

    reported = [(each.what, each.do) for each in report.findings]
    assert "no daemon answers" in reported[0][0]
    assert reported[0][1].startswith("start it: swarmcache daemon; without an admin, put")
    assert "the tracker is unreachable" in reported[1][0]
    assert len(reported) == 2
    assert "will be created when the daemon starts" in notes(report)


@pytest.mark.parametrize("in_swarm", [False, True])
def test_without_an_installation_run_is_the_only_advice(tmp_path, monkeypatch, in_swarm):
    monkeypatch.setattr("swarmcache.engine.config.loading.find_config_file", lambda *_: None)
    monkeypatch.setattr("swarmcache.tools.doctor.checks.daemon_traces", lambda _: [])
    swarm = Path(SWARMS_DIRS[0], f"{swarm_prefix(os.geteuid())}ended", SWARM_SOCKET_NAME)
    path = swarm if in_swarm else tmp_path / "none.sock"

    [finding] = examine(path, None).findings

    assert finding.what.startswith("no daemon answers")
    assert ("see the job's output" if in_swarm else "'swarmcache run'") in finding.do
    assert ("'swarmcache run'" in Client(path).get(__file__).reason) != in_swarm


@pytest.fixture
def bare_socket(tmp_path, monkeypatch):
    """The socket's path on a node that allows mounts, and has neither settings nor a daemon."""
    monkeypatch.setattr("swarmcache.engine.config.loading.find_config_file", lambda *_: None)
    monkeypatch.setattr("swarmcache.tools.doctor.checks.daemon_traces", lambda _: [])
    monkeypatch.setattr("swarmcache.run.mounts.namespace.obstacle", lambda: "")
    return tmp_path / "none.sock"


def test_a_node_without_a_daemon_is_called_wrong_only_for_programs(bare_socket):
    report = examine(bare_socket, None)
    lines = list(report.lines())

    assert "note: run will work, also with --mount" in lines
    assert not any(line.startswith("wrong") for line in lines)
    assert "the exit code is 1" in lines[-1]
    assert [set(each) for each in report.as_dict()["wrong"]] == [{"what", "where", "do"}]


@pytest.mark.parametrize(
    ("text", "is_wrong"),
    [
        ('[run]\ninterface = "ib0"', False),
        ('[run]\ninterface = "ib0"\n[cluster]\ntracker = "127.0.0.1:1"', True),
    ],
)
def test_a_settings_file_for_run_alone_asks_for_no_daemon(bare_socket, tmp_path, text, is_wrong):
    (tmp_path / "config.toml").write_text(text)

    lines = examine(bare_socket, tmp_path / "config.toml").lines()

    assert any(line.startswith("wrong") for line in lines) == is_wrong


@pytest.mark.parametrize(
    ("probe", "result", "verdict"),
    [
        ("run.mounts.namespace.obstacle", "turned off", "but not with --mount"),
        (
            "system.service.process_setup.address_space_limit_bytes",
            1 << 20,
            "not cache: the address",
        ),
        ("run.workspace.places.socket_places", [], "not cache: its socket"),
        (
            "run.workspace.places.cache_candidates",
            [Place(Path("/a"), full=True), Place(Path("/b"), "it is remote")],
            "not cache: it finds no local directory",
        ),
    ],
)
def test_an_obstacle_to_run_is_named(bare_socket, monkeypatch, probe, result, verdict):
    monkeypatch.setattr(f"swarmcache.{probe}", lambda *_: result)

    said = notes(examine(bare_socket, None))

    assert verdict in said
    assert "also with --mount" not in said


def test_a_file_server_entry_that_matches_no_mount_is_named(settings: Path) -> None:
    settings.write_text(settings.read_text() + '[file_servers."nfs01:/exprot"]\nslots_max = 1\n')

    assert '[file_servers."nfs01:/exprot"] matches no mount' in notes(examine(None, settings))


def test_wrong_settings_are_named(settings: Path) -> None:
    settings.write_text("[cache]\nmin_fre = 1\n")
    [finding] = examine(None, settings).findings
    assert "did you mean cache.min_free?" in finding.what


@pytest.mark.parametrize(
    ("damage", "what", "remedy"),
    [
        (lambda secret: secret.chmod(0o644), "open to others (mode 644)", "chmod 600"),
        (lambda secret: secret.write_text("short"), "a secret of 5 bytes", "head -c 32"),
        (lambda secret: secret.unlink(), "cannot be found", "correct cluster.secret_file"),
    ],
)
def test_an_unusable_secret_is_found(
    settings: Path, tmp_path: Path, damage: Callable[[Path], None], what: str, remedy: str
) -> None:
    secret = tmp_path / "secret"
    secret.touch(mode=0o600)
    secret.write_text("0123456789abcdef")
    settings.write_text(settings.read_text() + f'[cluster]\nsecret_file = "{secret}"\n')
    text = settings.read_text().replace('[cluster]\ntracker = "127.0.0.1:1"\n', "")
    settings.write_text(text)
    assert about(examine(None, settings), secret) == []

    damage(secret)

    [reported] = about(examine(None, settings), secret)
    assert what in reported
    assert remedy in reported


@pytest.mark.parametrize(
    ("damage", "remedy"),
    [
        (lambda root: root.chmod(0o777), "run chmod 0755 on it"),
        (lambda root: (root / ".swarmcache").chmod(0o755), "run chmod 0700 on it"),
        (lambda root: shutil.move(root, f"{root}2") and root.symlink_to(f"{root}2"), "remove it"),
        (lambda root: root.parent.chmod(0o777), "run chmod o-w on it"),
    ],
)
def test_a_cache_directory_that_the_daemon_would_refuse_is_found(
    settings: Path, filled: Path, damage: Callable[[Path], None], remedy: str
) -> None:
    damage(filled)
    [reported] = about(examine(None, settings), filled)
    assert remedy in reported


@needs_root
def test_a_cache_directory_of_another_user_is_found(settings: Path, filled: Path) -> None:
    os.chown(filled, 6001, 6001)
    [reported] = about(examine(None, settings), filled)
    assert "it belongs to uid 6001, not to uid 0" in reported


@needs_root
def test_root_is_referred_to_the_daemons_user(settings: Path, filled: Path) -> None:
    """Root would mistake the user's directories for planted ones and advise removing them."""
    run_dir = settings.parent / "run"
    run_dir.mkdir()
    for directory in (run_dir, filled):
        os.chown(directory, 6001, 6001)
    [reported] = examine(None, settings).findings
    assert "the daemon of uid 6001" in reported.what
    assert reported.do == "run doctor as that user"

    run_dir.rmdir()  # as after a reboot
    [reported] = [each for each in examine(None, settings).findings if each.where == str(filled)]
    assert "if the daemon runs as that user, run doctor as that user" in reported.do


def test_one_of_several_disks_that_is_not_mounted_is_found(settings: Path, filled: Path) -> None:
    away = filled.parent / "mount point" / "cache"
    settings.write_text(settings.read_text().replace(f'"{filled}"', f'["{filled}", "{away}"]'))
    report = examine(None, settings)
    [reported] = about(report, away)
    assert "is its disk mounted?" in reported
    assert about(report, filled) == []
    assert not away.exists()


def test_files_of_users_are_counted_some_are_named_and_none_is_touched(
    settings: Path, filled: Path
) -> None:
    place = filled / "me" / "nfs" / "corpus"
    for number in range(LISTED_MAX + 5):
        (place / f"note\n\x1b[2J{number}").write_text("mine")
    (place / "link").symlink_to("/etc/passwd")
    (filled / "me" / "elsewhere").symlink_to("/")
    report = examine(None, settings)

    assert about(report, filled) == []
    assert "15 files that users put there (60.0 KiB); they are left alone" in notes(report)
    assert "and 5 more" in notes(report)
    assert "\x1b" not in "\n".join(report.lines())
    assert "passwd" not in notes(report)
    assert len(list(place.iterdir())) == 3 + LISTED_MAX + 5 + 1


def test_a_view_and_its_lock_are_no_files_of_a_user(settings: Path, filled: Path) -> None:
    lock = filled / "me" / ".swarmcache-view-12.lock"
    lock.touch()
    (filled / "me/swarmcache-view-3").mkdir()
    (filled / "me/swarmcache-view-3/of_a_job").touch()
    for name in ("12.lock", ".swarmcache-view-my.lock", f"nfs/{lock.name}"):
        (filled / "me" / name).touch()

    said = notes(examine(None, settings))

    assert "3 files that users put there" in said
    assert str(lock) not in said


def test_leftovers_are_found(settings: Path, filled: Path) -> None:
    versions = [a_file(9000, b"/nfs/corpus/%d" % number, number)[0] for number in range(3)]
    objects = [object_of(filled, version) for version in versions]
    objects[0].unlink()  # its link and its row stay
    change_index(
        filled, f"DELETE FROM replica WHERE version_id = x'{versions[1].version_id.hex()}'"
    )
    partial = filled / ".swarmcache" / "partial"
    (partial / ("ab" * 32)).write_bytes(bytes(5000))
    for suffix in ("", ".chunks"):
        (partial / ("cd" * 32 + suffix)).write_bytes(bytes(5000))  # resumable

    reported = "\n".join(about(examine(None, settings), filled))

    assert "1 partial files (8.0 KiB) that cannot be resumed: restart the daemon" in reported
    assert "1 copies that the index does not list: restart the daemon" in reported
    assert "1 index rows whose copies are missing: restart the daemon" in reported
    assert "1 read-only files of the daemon's user that are not cached copies" in reported
    assert reported.count("\n") == 3
    report = examine(None, settings)
    places = " ".join(each.where for each in report.findings)
    for place in (objects[0], objects[1], partial / ("ab" * 32), filled / "me/nfs/corpus/0"):
        assert str(place) in places

    cache = open_cache(filled)  # the suggested remedy works
    for _ in cache.list_objects():
        pass
    cache.close()
    assert about(examine(None, settings), filled / ".swarmcache") == []


@pytest.mark.parametrize("part", ["partial", "objects"])
def test_files_deleted_during_the_scan_are_ignored(
    settings: Path, filled: Path, monkeypatch: pytest.MonkeyPatch, part: str
) -> None:
    """Every listing of these directories starts with a file that has just been deleted."""
    scandir, gone = os.scandir, list[Path]()

    def list_late(where: str | int) -> Any:
        if isinstance(where, int) or f"/{part}" not in where or not os.path.isdir(where):
            return scandir(where)
        gone.append(Path(where, "gone"))
        gone[-1].touch()
        with scandir(where) as found:
            entries = sorted(found, key=lambda entry: entry.name != "gone")
        gone[-1].unlink()
        return nullcontext(entries)

    monkeypatch.setattr(os, "scandir", list_late)
    report = examine(None, settings)

    assert about(report, filled) == []
    assert gone


def test_an_index_that_cannot_be_read_is_found(settings: Path, filled: Path) -> None:
    (filled / ".swarmcache" / "index.sqlite").write_bytes(b"garbage " * 1000)
    [reported] = about(examine(None, settings), filled)
    assert "the cache index cannot be read" in reported
    assert "rebuilds the index from the files" in reported


def test_an_index_that_is_missing_is_found_and_not_made(settings: Path, filled: Path) -> None:
    """An index created by root would block a daemon that runs as another user."""
    for file in (filled / ".swarmcache").glob("index.sqlite*"):
        file.unlink()
    [reported] = about(examine(None, settings), filled)
    assert "the cache index cannot be read" in reported
    assert not (filled / ".swarmcache" / "index.sqlite").exists()


def test_a_disk_that_is_too_full_for_any_copy_is_found(settings: Path, filled: Path) -> None:
    settings.write_text(settings.read_text().replace("min_free = 0", 'min_free = "100%"'))
    [reported] = about(examine(None, settings), filled)
    assert "other files leave no space for the cache" in reported
    assert "lower cache.min_free" in reported


@pytest.mark.box
@needs_disk
@pytest.mark.as_root
def test_a_file_system_without_acls_is_found(settings: Path, root: Path) -> None:
    root.mkdir()
    subprocess.run(["mount", "-t", "ramfs", "ramfs", root], check=True)
    try:
        root.chmod(0o711)
        [reported] = about(examine(None, settings), root)
    finally:
        subprocess.run(["umount", root], check=True)
    assert "has no POSIX ACLs, so only root can be served: mount it with ACLs" in reported


# --- with a daemon --------------------------------------------------------------------------------


def test_nodes_with_failing_disks_or_other_versions_are_named(settings: Path, root: Path) -> None:
    def member(node: str, version: str, disk: str = "ok", state: str = "alive") -> dict[str, str]:
        return {"node": node, "version": version, "disk": disk, "state": state}

    members = [
        member("a", "1.1"),
        member("b", "1.0", "sick"),
        member("c", "1.1", "full"),
        member("d", "0.9", "sick", "dead"),
        member("e", "0.8", state="left"),
    ]
    status = NodeStatus({"tracker_connected": True, "directories": []}, {}, members=members)
    with ScriptedDaemon(root.parent, lambda _: [status]) as daemon:
        report = examine(daemon.path, settings)

    assert [(each.what, each.where) for each in report.findings] == [
        ("these nodes have failing disks and cache nothing", "b"),
        ("these nodes do not run version 1.1, which 2 nodes run", "b (1.0)"),
    ]
    assert "these nodes are dead in d" in notes(report)
    assert "are full in c" in notes(report)


def test_of_two_equally_common_versions_the_newer_is_named(settings: Path, root: Path) -> None:
    members = [
        {"node": node, "version": version, "disk": "ok", "state": "alive"}
        for node, version in [("new", "0.10.0"), ("old", "0.9.0")]
    ]
    status = NodeStatus({"tracker_connected": True, "directories": []}, {}, members=members)
    with ScriptedDaemon(root.parent, lambda _: [status]) as daemon:
        report = examine(daemon.path, settings)

    assert [each.where for each in report.findings] == ["new (0.10.0)"]


def test_a_rejected_daemon_is_reported_with_the_trackers_remedy(settings, root):
    remedy = "run: upgrade"
    rejection = {"reason": f"old protocol: {remedy}", "remedy": remedy}
    cluster = {"turned_away": [{"node": "a:1", **rejection}]}
    status = NodeStatus({"tracker_connected": True, "directories": []}, cluster)
    with ScriptedDaemon(root.parent, lambda _: [status]) as daemon:
        [finding] = examine(daemon.path, settings).findings
    assert finding.what.endswith(": old protocol")
    assert (finding.where, finding.do) == ("a:1", remedy)


def test_a_colon_in_a_path_does_not_split_the_finding(settings, root):
    directory = root.parent / "disk: 1"
    directory.mkdir()
    directory.chmod(0o777)
    settings.write_text(settings.read_text().replace(f'"{root}"', f'"{directory}"'))
    [finding] = [each for each in examine(None, settings).findings if each.where == str(directory)]
    assert str(directory) in finding.what
    assert finding.do == "check its contents, then run chmod 0755 on it"


def test_ports_that_a_firewall_closes_are_named(settings: Path, root: Path) -> None:
    def member(node: str, state: str) -> dict[str, Any]:  # its data port is closed
        return {"node": node, "data_port": 1, "version": "", "disk": "ok", "state": state}

    with socket.create_server(("127.0.0.1", 0)) as listener:
        reachable, unreachable = f"127.0.0.1:{listener.getsockname()[1]}", "127.0.0.1:2"
        cluster = {"nodes": [{"node": reachable}, {"node": unreachable}]}
        members = [
            member(reachable, "alive"),
            member(unreachable, "dead"),
            member("gone:1", "dead"),
        ]
        status = NodeStatus({"tracker_connected": True, "directories": []}, cluster, "", members)
        with ScriptedDaemon(root.parent, lambda _: [status]) as daemon:
            report = examine(daemon.path, settings)

    assert [(each.where, each.do.partition(" there")[0]) for each in report.findings] == [
        (unreachable, "open that port for UDP,"),
        ("127.0.0.1:1 (Connection refused)", "open them for TCP"),
    ]


@pytest.mark.slow
def test_a_healthy_daemon_has_no_findings(root: Path) -> None:
    root.mkdir()
    with LocalDaemons(root) as local:
        tracker = local.start_tracker()
        node = local.start_daemon()
        file = root / "file"
        file.write_bytes(bytes(100_000))
        node.get(file)
        being_written = node.cache_dir / ".swarmcache/partial" / ("ab" * 32)
        being_written.touch()
        os.utime(being_written, (0, 0))  # the source's times

        done = node.run("doctor", "--config=/dev/null", "--json")
        report: dict[str, Any] = json.loads(done.stdout)
        assert (report["wrong"], done.returncode) == ([], 0)
        assert any(note["where"] == str(node.cache_dir) for note in report["notes"])
        assert b"nothing is wrong" in node.run("doctor", "--config=/dev/null").stdout
        assert node.get(file)

        tracker.end()
        done = node.run("doctor", "--config=/dev/null")
        assert done.returncode == 1
        assert b"the daemon has no tracker" in done.stdout
        node.kill()
        done = node.run("doctor", "--config=/dev/null")
        assert b"no daemon answers" in done.stdout
        assert b"wrong: 2 in all" in done.stdout


@pytest.mark.parametrize(
    ("answer", "fault"),
    [
        (Failed("cannot look at the disk"), "the daemon refused: cannot look at the disk"),
        (HANG_UP, "the daemon went away in mid-request"),
    ],
)
def test_a_failed_status_request_is_a_finding(
    settings: Path, filled: Path, answer: Failed | bytes, fault: str
) -> None:
    """This happens when its disk fails, and the other checks must still run."""
    run_dir = settings.parent / "run"
    run_dir.mkdir(mode=0o700)
    with ScriptedDaemon(run_dir, lambda _: [answer]):
        report = examine(None, settings)

    assert about(report, run_dir) == [f"{fault}: check its log"]
    assert "the tracker is unreachable" in str(report.findings)


def test_a_daemon_that_fails_to_start_is_referred_to_its_log(settings: Path, filled: Path) -> None:
    run_dir = settings.parent / "run"
    run_dir.mkdir(mode=0o700)
    with EndingDaemons(run_dir / "daemon.sock"):
        report = examine(None, settings)

    assert about(report, run_dir) == ["the daemon ended before it read the request: check its log"]


@pytest.mark.slow
@needs_root
def test_an_unprivileged_user_sees_which_checks_were_skipped(root: Path) -> None:
    root.mkdir()
    with LocalDaemons(root) as local:
        node = local.start_daemon()
        done = node.run("doctor", "--config=/dev/null", "--json", uid=6001)
        report = json.loads(done.stdout)
        assert "run this as root" in str(report["notes"])
        assert [each["where"] for each in report["wrong"]] == ["127.0.0.1:1"]  # only the tracker


@pytest.mark.slow
@needs_root
@pytest.mark.box
def test_a_user_of_the_system_daemon_sees_which_checks_were_skipped(root: Path) -> None:
    """The system daemon's socket is not where a user's own would be."""
    root.mkdir()
    with LocalDaemons(root) as local:
        local.start_tracker()
        node = local.start_daemon()
        place = (
            'mount -t tmpfs tmpfs /run; mkdir /run/swarmcache; mount --bind "$0" /run/swarmcache'
        )
        words = ["sh", "-c", f'{place}; exec "$@"', str(node.socket.parent), *COMMAND_AS, "6001"]
        done = subprocess.run(
            ["unshare", "--mount", *words, "doctor", "--config=/dev/null", "--json"],
            capture_output=True,
            check=False,
        )
    report = json.loads(done.stdout)
    assert report["wrong"] == []
    assert "run this as root" in str(report["notes"])


@pytest.mark.slow
@needs_root
def test_a_users_secret_is_not_compared_with_the_system_daemons(root: Path) -> None:
    root.mkdir()
    secret, settings = root / "secret", root / "config.toml"
    secret.write_text("0" * 32)
    secret.chmod(0o600)
    os.chown(secret, 6001, 6001)
    settings.write_text(f'[cluster]\nsecret_file = "{secret}"\n')
    with LocalDaemons(root) as local:
        local.start_tracker()
        done = local.start_daemon().run("doctor", f"--config={settings}", uid=6001)
    assert done.stdout.endswith(b"nothing is wrong\n")


def test_reading_the_index_beside_its_daemon_changes_nothing(settings: Path, root: Path) -> None:
    cache = open_cache(root)
    publish(cache, *a_file(9000))
    connection = sqlite3.connect(root / ".swarmcache" / "index.sqlite")
    [(before,)] = connection.execute("PRAGMA data_version")

    assert about(examine(None, settings), root) == []

    [(after,)] = connection.execute("PRAGMA data_version")
    connection.close()
    assert before == after
    assert cache.lookups.lookup(a_file(9000)[0], ME) is not None
    cache.close()


@pytest.mark.slow
def test_slot_settings_that_differ_from_the_trackers_are_named(tmp_path: Path) -> None:
    with LocalDaemons(tmp_path) as local:
        local.start_tracker("[file_servers.lustre]\nslots_max = 8\n")
        where = '[file_servers.home]\npaths = ["/home"]\n'  # with as many slots as any other
        node = local.start_daemon("a", where + "[file_servers.lustre]\nslots_max = 2\n")
        findings = wait_until(
            lambda: examine(node.socket, tmp_path / "config-a.toml").findings, 30.0, "a finding"
        )
    assert [each.where for each in findings] == ["lustre"]
    assert "the tracker and this node have different settings" in findings[0].what


@pytest.mark.slow
def test_during_secret_rotation_lagging_nodes_are_named(tmp_path: Path) -> None:
    secret = tmp_path / "secret"
    secret.touch(mode=0o600)
    old, new = "0" * 32, "1" * 32
    secret.write_text(old)
    settings = f'[cluster]\nsecret_file = "{secret}"\n'
    with LocalDaemons(tmp_path) as local:
        tracker = local.start_tracker(settings)
        here, there = local.start_daemon("a", settings), local.start_daemon("b", settings)

        def reported(*, until: str) -> str:
            """Wait until the report contains this text, and return the report."""

            def current_report() -> str:
                text = "\n".join(examine(here.socket, tmp_path / "config-a.toml").lines())
                return text if until in text else ""

            return wait_until(current_report, 30.0, until)

        secret.write_text(f"{old}\n{new}\n")
        assert "send it SIGHUP" in reported(until="the daemon uses the secrets")

        for server in (here, tracker):
            server.process.send_signal(signal.SIGHUP)
        lagging = reported(until="do not accept the secret").partition("do not accept the secret")[
            2
        ]
        assert there.address in lagging
        there.process.send_signal(signal.SIGHUP)
        assert "wrong:" not in reported(until="all nodes use the secret")

        secret.write_text(f"{new}\n{old}\n")
        for server in (here, tracker):
            server.process.send_signal(signal.SIGHUP)
        lagging = reported(until="these nodes use the secret").partition(
            "these nodes use the secret"
        )[2]
        assert there.address in lagging.splitlines()[1]
        there.process.send_signal(signal.SIGHUP)
        assert "wrong:" not in reported(until="all nodes use the secret")

        secret.write_text(new)
        here.process.send_signal(signal.SIGHUP)
        assert there.address in reported(until="that is not in this node's file")

        secret.write_text("2" * 32)  # unknown to all other nodes
        here.process.send_signal(signal.SIGHUP)
        assert tracker.address in reported(until="bring the tracker's secret")


@pytest.mark.slow
def test_an_ambiguous_value_is_named_but_not_a_secret_in_another_encoding(
    tmp_path: Path,
) -> None:
    def with_secret(encoding: str) -> str:
        (tmp_path / encoding).touch(mode=0o600)
        (tmp_path / encoding).write_text("0" * 32 + "\n", encoding)
        return f'[cluster]\nsecret_file = "{tmp_path / encoding}"\n[cache]\nmax_age = 14\n'

    with LocalDaemons(tmp_path) as local:
        tracker = local.start_tracker(with_secret("utf-8"))
        node = local.start_daemon("a", with_secret("utf-8-sig"))
        node.wait_for_tracker()
        report = examine(node.socket, tmp_path / "config-a.toml")
        quiet = node.run("get", f"--config={tmp_path}/config-a.toml", "--timeout=1min", __file__)

        warning = "cache.max_age = 14 is read as 14 seconds"
        assert [each.what for each in report.findings] == [warning]
        assert warning in node.said() and warning in tracker.said()
        assert (quiet.returncode, warning.encode() in quiet.stderr) == (0, False)
