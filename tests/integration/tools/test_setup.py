"""``swarmcache setup``: its files, its conflicts and its output, below temporary directories."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import socket
import stat
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from swarmcache.engine.commands.app import run
from swarmcache.engine.config import load, load_secrets
from tests.support.local_daemons import PACKAGE_PARENT, PATIENCE_S
from tests.support.tools import installed
from tests.support.wheel import build_wheel

SETTINGS = "etc/swarmcache/config.toml"
SECRET = "etc/swarmcache/secret"
UNITS = "etc/systemd/system"
USER_UNITS = ".config/systemd/user"
COMMAND = Path(sys.executable).with_name("swarmcache").resolve()


@pytest.fixture
def image(tmp_path):
    return tmp_path / "image"


@pytest.fixture
def setup(image, capsys, monkeypatch):
    """Runs ``setup`` on a host, and returns its output. It writes below ``image`` only: as its
    root directory, or as the home directory of ``uid``."""

    def call(*words, host="head", uid=None, code=0):
        with monkeypatch.context() as patch:
            patch.setattr(socket, "gethostname", lambda: host)
            if uid:
                patch.setattr(os, "geteuid", lambda: uid)
                patch.setenv("HOME", str(image))
            result = run(["setup", *map(str, words), *([] if uid else ["--root", str(image)])])
        said = "".join(capsys.readouterr())
        assert result == code, said
        return said

    return call


def state(directory):
    """The content, mode and inode of every file."""
    return {
        str(path.relative_to(directory)): (path.read_text(), path.stat()[:2])
        for path in directory.rglob("*")
        if path.is_file()
    }


@pytest.mark.parametrize("umask", [0o000, 0o077])
def test_a_head_gets_settings_a_private_secret_and_the_trackers_unit(setup, image, umask):
    previous = os.umask(umask)
    try:
        said = setup("--head")
    finally:
        os.umask(previous)

    modes = {name: stat.S_IMODE(mode) for name, (_, (mode, _)) in state(image).items()}
    assert modes == {SETTINGS: 0o644, SECRET: 0o600, f"{UNITS}/swarmcache-tracker.service": 0o644}
    assert stat.S_IMODE((image / SETTINGS).parent.stat().st_mode) == 0o755
    config = load({}, {}, image / SETTINGS)
    assert (str(config.cluster.tracker), str(config.tracker_listens)) == (
        "head:7380",
        "0.0.0.0:7380",
    )
    assert config.tracker.metrics.is_loopback
    assert f"http://{config.tracker.metrics}/" in said
    [secret] = load_secrets(image / SECRET)
    assert secret.decode() not in said
    assert (
        f"ExecStart={COMMAND} tracker\n" in state(image)[f"{UNITS}/swarmcache-tracker.service"][0]
    )


def test_the_printed_join_command_gives_a_node_the_heads_settings(setup, image):
    said = setup("--head", "--port=9000", "--advertise=%H-ib", "--cache-dir=/local disk/cache")
    settings = (image / SETTINGS).read_text()
    shutil.rmtree(image)

    said = setup(*shlex.split(re.search(r"swarmcache setup (.*)", said)[1]), host="node1")

    files = {name: text for name, (text, _) in state(image).items()}
    assert files.keys() == {SETTINGS, f"{UNITS}/swarmcache.service", f"{UNITS}/swarmcache.socket"}
    assert files[SETTINGS] == settings
    assert "daemon --advertise %H-ib:0\n" in files[f"{UNITS}/swarmcache.service"]
    assert 'RequiresMountsFor="/local disk/cache"\n' in files[f"{UNITS}/swarmcache.socket"]
    assert f"scp -p head-ib:/{SECRET} {image / SECRET}\n" in said
    assert "9001/tcp, 9002/tcp," in " ".join(said.split())


@pytest.mark.parametrize(
    ("head", "tracker", "listen"),
    [
        ("head", "head:7380", "0.0.0.0:7381"),
        ("10.0.0.1:8000", "10.0.0.1:8000", "0.0.0.0:8001"),
        ("fd00::1", "[fd00::1]:7380", "[::]:7381"),
        ("[fd00::1]:8000", "[fd00::1]:8000", "[::]:8001"),
    ],
)
def test_the_head_is_named_with_or_without_a_port(setup, image, head, tracker, listen):
    setup("--join", head)

    config = load({}, {}, image / SETTINGS)
    assert (str(config.cluster.tracker), str(config.daemon.listen)) == (tracker, listen)


@pytest.mark.parametrize("more", [[], ["--force"]])
def test_a_second_run_changes_nothing_and_keeps_edited_settings(setup, image, more):
    setup("--head", "--node")
    with open(image / SETTINGS, "a") as file:
        file.write("[file_servers.lustre]\nslots_max = 2\n")
    before = state(image)

    assert setup("--head", "--node", *more).count("kept ") == 5
    assert state(image) == before


def test_a_dry_run_shows_all_but_the_secret_and_writes_nothing(setup, image):
    said = setup("--head", "--dry-run")

    assert not image.exists()
    assert f"would create {image / SECRET}\n" in said
    assert 'tracker = "head:7380"' in said
    assert not re.search("[0-9a-f]{64}", said)


@pytest.mark.parametrize(
    ("name", "text", "reason"),
    [
        (SETTINGS, "[cluster", "expected TOML"),
        (SETTINGS, "", 'cluster.tracker is "127.0.0.1:7380", not "head:7380"'),
        (f"{UNITS}/swarmcache.socket", "[Unit]\n", 'lacks "Description='),
    ],
)
def test_one_conflict_stops_all_writes_until_it_is_forced(setup, image, name, text, reason):
    (image / name).parent.mkdir(parents=True)
    (image / name).write_text(text)
    before = state(image)

    assert reason in setup("--head", "--node", code=1)
    assert f"would replace {image / name}" in setup("--head", "--node", "--force", "--dry-run")
    assert state(image) == before

    setup("--head", "--node", "--force")
    assert (image / f"{name}.bak").read_text() == text
    assert setup("--head", "--node").count("kept ") == 5


def test_a_failed_write_leaves_no_file(setup, image):
    (image / "etc").mkdir(parents=True)
    (image / "etc/systemd").touch()

    assert "Not a directory" in setup("--head", code=1)
    assert list(state(image)) == ["etc/systemd"]


def test_force_keeps_the_secret_in_use_wherever_it_is(setup, image):
    setup("--head")
    (image / SECRET).rename(image / "etc/key")
    (image / SETTINGS).write_text((image / SETTINGS).read_text().replace(SECRET, "etc/key"))
    before = state(image)["etc/key"]

    setup("--head", "--force", host="other")

    cluster = load({}, {}, image / SETTINGS).cluster
    assert (cluster.tracker.host, cluster.secret_file) == ("other", Path("/etc/key"))
    assert state(image)["etc/key"] == before
    assert not (image / SECRET).exists()


def test_force_says_why_it_replaces_the_settings_and_where_the_edits_are(setup, image):
    setup("--join", "head")

    of_a_unit = setup("--join", "head", "--advertise", "%H-ib", "--force")
    of_the_settings = " ".join(setup("--join", "10.0.0.1", "--force").split())

    assert "replaced " in of_a_unit
    assert "Warning" not in of_a_unit
    assert 'cluster.tracker is "head:7380", not "10.0.0.1:7380"' in of_the_settings
    assert f"from {image / SETTINGS}.bak before you restart" in of_the_settings


def test_force_keeps_the_encryption(setup, image):
    setup("--head")
    text = (image / SETTINGS).read_text()
    (image / SETTINGS).write_text(text.replace("[cluster]", '[cluster]\nencryption = "off"'))

    setup("--head", "--force", host="other")

    cluster = load({}, {}, image / SETTINGS).cluster
    assert (cluster.tracker.host, cluster.encryption) == ("other", "off")


def test_a_secret_that_the_servers_would_refuse_is_reported_and_left_alone(setup, image):
    setup("--head")
    (image / SECRET).chmod(0o644)
    before = state(image)

    assert "run chmod 600" in setup("--head", "--node", "--force", code=2)
    assert state(image) == before


def test_a_link_out_of_an_image_is_not_followed(setup, image, tmp_path):
    image.mkdir()
    (tmp_path / "outside").mkdir()
    (image / "etc").symlink_to(tmp_path / "outside")

    assert "symbolic link" in setup("--head", code=1)
    assert state(tmp_path / "outside") == {}


def test_units_follow_existing_settings_and_not_the_shell(setup, image, monkeypatch):
    setup("--head")
    text = (image / SETTINGS).read_text()
    text = text.replace("[daemon]", '[daemon]\nsocket = "/run/50%/d.sock"')
    (image / SETTINGS).write_text(text.replace("[tracker]", '[tracker]\nstate_dir = "/srv/t"'))
    monkeypatch.setenv("SWARMCACHE_SOCKET", "/run/other.sock")

    setup("--head", "--node", "--force")

    assert "ListenStream=/run/50%%/d.sock\n" in (image / UNITS / "swarmcache.socket").read_text()
    assert "ReadWritePaths=/srv/t\n" in (image / UNITS / "swarmcache-tracker.service").read_text()


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ([], "exactly one"),
        (["--head", "--join=head"], "exactly one"),
        (["--join=head", "--port=9000"], "requires --head"),
        (["--join="], "expected the head's name"),
        (["--join=0.0.0.0"], "expected the head's name"),
        (["--join=a b"], "expected the head's name"),
        (["--head", "--port=0"], "from 1024"),
        (["--head", "--port=65534"], "from 1024"),
        (["--head", "--port=99999"], "from 1024"),
        (["--head", "--advertise=head:7380"], "without a port"),
        (["--head", "--metrics=a b"], "tracker.metrics"),
        (["--head", "--cache-dir=/a\nb"], "printable"),
        (["--head", "--command=/it's/swarmcache"], "without quotes"),
    ],
)
def test_bad_options_are_refused(setup, image, words, message):
    assert message in setup(*words, code=2)
    assert not image.exists()


@pytest.mark.slow
def test_machines_with_one_home_directory_start_only_their_own_units(setup, image):
    said = setup("--head", uid=6001)
    for host in ("node1", "node2"):
        assert "scp" not in setup("--join", "head", host=host, uid=6001)

    units = state(image / USER_UNITS)
    hosts = {name: re.findall("ConditionHost=(.*)", text) for name, (text, _) in units.items()}
    assert {name: found for name, found in hosts.items() if found} == {
        "swarmcache-tracker.service": ["head"],
        **{
            f"swarmcache.{kind}.d/host-{host}.conf": [f"|{host}"]
            for kind in ("service", "socket")
            for host in ("node1", "node2")
        },
    }
    assert "ListenStream=/var/tmp/swarmcache-6001/daemon.sock\n" in units["swarmcache.socket"][0]
    assert "systemctl --user enable --now swarmcache-tracker.service\n" in said


@pytest.mark.slow
def test_users_get_ports_of_their_own(setup):
    first, second = (
        set(re.findall(r":(\d+)\"", setup("--head", "--dry-run", uid=uid))) for uid in (6001, 6002)
    )
    assert len(first) == 3
    assert not first & second


@pytest.mark.slow
@pytest.mark.parametrize("uid", [None, 6001])
def test_the_written_units_pass_systemd_verification(setup, image, tmp_path, uid):
    installed("systemd-analyze")
    command = tmp_path / "my %zone" / "swarmcache"
    command.parent.mkdir()
    command.symlink_to("/bin/true")
    setup("--head", "--node", "--cache-dir=/local disk/cache", "--command", command, uid=uid)
    units = [each for each in (image / (USER_UNITS if uid else UNITS)).iterdir() if each.is_file()]

    done = subprocess.run(
        ["systemd-analyze", "verify", *["--user"] * bool(uid), *units],
        capture_output=True,
        check=False,
        env={"PATH": os.environ["PATH"], "HOME": str(image), "XDG_RUNTIME_DIR": str(tmp_path)},
        text=True,
        timeout=PATIENCE_S,
    )

    assert [line for line in done.stderr.splitlines() if "swarmcache" in line] == []
    assert done.returncode == 0, done.stderr


@pytest.mark.slow
def test_the_wheel_has_every_data_file_of_the_package(tmp_path):
    package = PACKAGE_PARENT / "swarmcache"
    files = [each for each in package.rglob("*") if each.is_file()]
    data = {
        str(each.relative_to(PACKAGE_PARENT))
        for each in files
        if each.suffix != ".py" and "__pycache__" not in each.parts
    }

    with zipfile.ZipFile(build_wheel(tmp_path)) as wheel:
        assert data - set(wheel.namelist()) == set()
    assert "swarmcache/tools/setup/units/swarmcache.socket" in data


def test_a_command_that_needs_this_shells_variables_is_refused(setup, image, tmp_path, monkeypatch):
    command = tmp_path / "swarmcache"
    command.write_text('#!/bin/sh\n: "${LD_LIBRARY_PATH:?no libpython}"\n')
    command.chmod(0o755)
    monkeypatch.setenv("LD_LIBRARY_PATH", str(tmp_path))

    said = setup("--join", "head", "--command", command, uid=1000, code=1)

    assert f"a unit could not run {command}" in said
    assert "no libpython" in said
    assert not image.exists()
