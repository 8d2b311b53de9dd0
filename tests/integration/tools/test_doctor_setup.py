"""``doctor`` on the advertised address, on a head node, and on settings that have changed."""

from __future__ import annotations

import json
import os
import re
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from swarmcache.engine.client.daemon_client import BaseClient
from swarmcache.engine.config.listing import describe, differences
from swarmcache.engine.config.loading import load_with_origins
from swarmcache.engine.wire.local import NodeStatus
from swarmcache.errors import REASON_CODES
from swarmcache.tools.doctor.checks import examine
from testbed.box import wait_until
from tests.support.disk_helpers import needs_root
from tests.support.local_daemons import PATIENCE_S, LocalDaemons, LocalNode
from tests.support.scripted_daemon import ScriptedDaemon


def write_secret(directory: Path) -> None:
    (directory / "secret").touch(0o600)
    (directory / "secret").write_text("0" * 32)


def wrong(socket_path: Path | None, settings: Path) -> list[str]:
    return [f"{each.what}: {each.do}" for each in examine(socket_path, settings).findings]


# --- the advertised address -----------------------------------------------------------------------


@pytest.mark.parametrize(
    ("name", "listen", "finding", "note"),
    [
        ("unknown", "0.0.0.0", "does not resolve", ""),
        ("debian", "0.0.0.0", "", "resolves to a loopback address"),
        ("debian", "debian", "listens only on that", ""),
        ("127.0.0.1", "127.0.0.2", "cannot be reached at its advertised address", ""),
    ],
)
def test_an_advertised_address_that_does_not_lead_here_is_named(
    tmp_path, monkeypatch, name, listen, finding, note
):
    getaddrinfo = socket.getaddrinfo

    def resolve(host, port, *arguments, **options):  # never asks a name server
        options["flags"] = socket.AI_NUMERICHOST
        return getaddrinfo({"debian": "127.0.1.1"}.get(host, host), port, *arguments, **options)

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    write_secret(tmp_path)
    settings = tmp_path / "config.toml"
    settings.write_text(f'[cluster]\nsecret_file = "secret"\n[daemon]\nlisten = "{listen}:7381"\n')
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        address = f"{name}:{closed.getsockname()[1]}"
        node = {"address": address, "tracker_connected": True, "directories": [], "key_tags": []}
        with ScriptedDaemon(tmp_path, lambda _: [NodeStatus(node, None)]) as daemon:
            report = examine(daemon.path, settings)

    for found, expected in ((report.findings, finding), (report.notes, note)):
        texts = [each.what for each in found if each.where.startswith(address)]
        assert [expected in text for text in texts] == [True] * bool(expected)


# --- a running cluster ----------------------------------------------------------------------------

SECRET_SETTINGS = '[cluster]\nsecret_file = "secret"\n'
DAEMON_SETTINGS = """\
[cache]
min_age = "2h"
[daemon]
listen = "127.0.0.1:7381"
[file_servers.old]
paths = ["/old"]
"""


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalNode]:
    directory = tmp_path_factory.mktemp("cluster")
    write_secret(directory)
    with LocalDaemons(directory) as local:
        local.start_tracker(SECRET_SETTINGS)
        node = local.start_daemon(settings=SECRET_SETTINGS + DAEMON_SETTINGS)
        source = node.cache_dir.with_name("source")
        source.write_bytes(b"data")
        node.get(source)  # the tracker now knows a file server
        yield node


@pytest.fixture
def head(node: LocalNode, tmp_path: Path) -> Path:
    return head_of(node, tmp_path)


def head_of(node: LocalNode, tmp_path: Path) -> Path:
    """The settings of a head whose tracker is that of ``node``."""
    write_secret(tmp_path)
    settings = tmp_path / "config.toml"
    settings.write_text(
        f'[cluster]\ntracker = "{node.status()["node"]["tracker"]}"\nsecret_file = "secret"\n'
        '[tracker]\nlisten = "0.0.0.0:7380"\n'
        '[daemon]\nsocket = "run/daemon.sock"\n[cache]\ndir = "cache"\n'
    )
    return settings


@pytest.mark.slow
def test_a_head_needs_no_daemon_unless_it_had_one(node: LocalNode, head: Path):
    report = examine(None, head)
    assert report.findings == []
    assert node.address in [note.where for note in report.notes]

    head.with_name("cache").joinpath(".swarmcache").mkdir(0o700, parents=True)
    assert f"remove {head.with_name('cache')}" in wrong(None, head)[0]


@pytest.mark.slow
def test_each_kind_of_recent_fallback_is_named_with_its_node(tmp_path: Path):
    def warnings(socket, config):
        cautions = examine(socket, config).cautions
        return {each.what: each.where for each in cautions if "original paths" in each.what}

    write_secret(tmp_path)
    with LocalDaemons(tmp_path) as local:
        local.start_tracker(SECRET_SETTINGS)
        node = local.start_daemon(settings=SECRET_SETTINGS)
        head = head_of(node, tmp_path)
        with BaseClient(node.socket) as client:
            client.connections.report_fallbacks(2 * REASON_CODES)
        wait_until(lambda: warnings(None, head), PATIENCE_S, "the node's report")
        on_head, on_node = warnings(None, head), warnings(node.socket, Path(os.devnull))

    assert len(on_head) == len(REASON_CODES) and set(on_head.values()) == {node.address}
    assert any("2 requests" in what and "of another release" in what for what in on_head)
    assert on_node.keys() < on_head.keys() and len(on_node) == len(on_head) - 2, "those for room"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "more", "finding"),
    [
        ("secret", "1" * 32, "the tracker uses the secrets"),
        ("config.toml", "[file_servers.default]\nslots_max = 2", "restart the tracker"),
    ],
)
def test_a_tracker_that_has_not_read_a_change_is_named(head: Path, name, more, finding):
    with open(head.with_name(name), "a") as file:
        file.write(f"\n{more}\n")

    [found] = wrong(None, head)
    assert finding in found


@pytest.mark.slow
def test_on_a_head_a_stopped_tracker_or_another_secret_is_the_only_finding(head: Path):
    head.with_name("secret").write_text("1" * 32)
    [found] = wrong(None, head)
    assert "the tracker refuses these settings" in found

    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        port = closed.getsockname()[1]
        head.write_text(re.sub(r"127.0.0.1:\d+", f"127.0.0.1:{port}", head.read_text()))
        [found] = wrong(None, head)
    assert "start it here" in found


# --- settings that have changed -------------------------------------------------------------------


@pytest.fixture
def daemon_file(node: LocalNode) -> Iterator[Path]:
    file = node.cache_dir.with_name("config-a.toml")
    yield file
    file.write_text(SECRET_SETTINGS + DAEMON_SETTINGS)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("old", "new", "named"),
    [
        ('"2h"', '"120m"', []),
        ("[daemon]", '[tracker]\nlisten = "127.0.0.1:9"\n[daemon]', []),
        ("127.0.0.1:7381", "127.0.0.1:9", []),  # hidden by --listen
        ('"2h"', '"3h"', ['cache.min_age = "2h", the file gives "3h"']),
        ('min_age = "2h"', 'min_free = "7%"', ['min_age = "2h", the file gives "1h"', '"7%"']),
        ("/old", "/new", ['file_servers.old.paths = ["/old"], the file gives ["/new"]']),
        ('old]\npaths = ["/old"]', "new]\nslots_max = 2", ["new.slots_max", *["old."] * 3]),
    ],
)
def test_each_setting_that_a_restart_would_change_is_named(node, daemon_file, old, new, named):
    daemon_file.write_text(daemon_file.read_text().replace(old, new))

    for given in (daemon_file, Path(os.devnull)):  # without a file, the daemon's own counts
        found = wrong(node.socket, given)
        assert len(found) == len(named), found
        for text, finding in zip(named, found, strict=True):
            assert text in finding
            assert "restart the daemon" in finding


@pytest.mark.slow
def test_an_option_that_hides_the_file_and_another_file_are_pointed_out(node, daemon_file):
    notes = [note.what for note in examine(node.socket, daemon_file).notes]
    assert [each for each in notes if "option" in each] == [
        'the daemon\'s option --listen sets daemon.listen to "127.0.0.1:0", not "127.0.0.1:7381"'
    ]

    other = daemon_file.with_name("other.toml")
    other.write_text(daemon_file.read_text().replace("2h", "3h"))
    [found] = wrong(node.socket, other)
    assert f"the daemon reads {daemon_file}" in found


@pytest.mark.slow
@needs_root
def test_only_admins_see_the_daemons_settings(root: Path):
    root.mkdir()
    with LocalDaemons(root) as local:
        node = local.start_daemon()
        assert node.status()["node"]["settings"]
        assert json.loads(node.run("status", "--json", uid=6001).stdout)["node"]["settings"] is None


def test_paths_are_compared_with_the_daemons_variables(tmp_path: Path):
    file = tmp_path / "config.toml"
    file.write_text('[cache]\ndir = ["$SCRATCH/a", "~/b", "${UNSET:-/c}"]\n')
    environ = {"SCRATCH": "/one", "HOME": "/home/one", "SWARMCACHE_GET__STALL": "9s"}
    running = describe(load_with_origins({}, environ, file, 6001), environ)

    mine = {"SCRATCH": "/two", "HOME": "/two", "UNSET": "/d", "SWARMCACHE_CACHE__MIN_AGE": "1s"}
    assert list(differences(running, file, mine, 6001)) == []


def test_a_daemon_that_reports_no_settings_is_no_finding(tmp_path: Path):
    file = tmp_path / "config.toml"
    file.write_text('[cache]\nmin_age = "2h"\n')
    status = NodeStatus({"tracker_connected": True, "directories": []}, None)
    with ScriptedDaemon(tmp_path, lambda _: [status]) as daemon:
        report = examine(daemon.path, file)

    assert report.findings == []
    assert any("not compared" in note.what for note in report.notes)
