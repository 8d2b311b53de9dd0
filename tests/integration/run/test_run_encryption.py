"""`run` on nodes whose settings or daemons differ in ``cluster.encryption``."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from swarmcache.run.commands.main import prepare_run
from swarmcache.run.coordinator.planning import prepare
from swarmcache.run.logic.protocol import Options
from swarmcache.run.running_daemon import refusal
from testbed.box import wait_until
from tests.support.local_daemons import COMMAND, LocalDaemons

REQUIRE = '[cluster]\nencryption = "require"\n'
OFF = '[cluster]\nencryption = "off"\n'
WITHOUT_X25519 = """
from cryptography.hazmat.backends.openssl.backend import backend
backend.x25519_supported = lambda: False
"""
FIRST_HOST_ENCRYPTS = (
    "from swarmcache.run.coordinator import checks; checks.refusal_to_encrypt = str"
)


def test_all_nodes_are_told_to_require_it(tmp_path, monkeypatch):
    (tmp_path / "config.toml").write_text(REQUIRE)
    monkeypatch.setenv("SWARMCACHE_CONFIG", str(tmp_path / "config.toml"))
    monkeypatch.setenv("SWARMCACHE_SOCKET", str(tmp_path / "no-daemon"))

    plan, _ = prepare("n1,n2", Options([], None, False, None))

    assert plan.options.encrypt


@pytest.mark.parametrize(
    ("hosts", "share", "setting", "option", "mode"),
    [
        ("n1,n2", None, None, None, "require"),
        ("n1", "sweep", None, None, "require"),
        ("n1", None, None, None, "off"),  # its traffic stays on loopback
        ("n1", None, None, True, "require"),
        ("n1,n2", None, None, False, "off"),
        ("n1,n2", None, "off", None, "off"),
        ("n1,n2", None, "off", True, "require"),
        ("n1,n2", None, "require", False, "off"),
    ],
)
def test_a_job_encrypts_unless_its_user_says_otherwise(
    tmp_path, monkeypatch, hosts, share, setting, option, mode
):
    monkeypatch.setenv("SWARMCACHE_CONFIG", os.devnull)
    monkeypatch.setenv("SWARMCACHE_SOCKET", str(tmp_path / "no-daemon"))
    if setting:
        monkeypatch.setenv("SWARMCACHE_CLUSTER__ENCRYPTION", setting)

    plan, _ = prepare(hosts, Options([], None, False, None, share, option))

    assert plan.encryption == mode


@pytest.mark.slow
def test_servers_without_settings_encrypt_even_without_aes_gcm_siv(tmp_path):
    lacking = "from cryptography.hazmat.primitives.ciphers import aead; del aead.AESGCMSIV\n"
    command = [*COMMAND[:2], lacking + COMMAND[2]]
    with LocalDaemons(tmp_path) as local:
        local.start_tracker(command=command)
        first, _ = (local.start_daemon(name, command=command) for name in "ab")
        wait_until(lambda: len(first.status()["members"]) == 2, 30, "gossip")

        status = first.status()

    assert status["node"]["encryption"] == status["cluster"]["encryption"] == "require"
    assert status["node"]["connections"]["plain"] == 0


@pytest.mark.slow
def test_a_running_daemon_that_does_not_encrypt_is_reported(tmp_path):
    command = [Path(sys.executable).with_name("swarmcache"), "run", "true"]
    environ = {"PATH": os.defpath, "SWARMCACHE_CLUSTER__ENCRYPTION": "require"}
    with LocalDaemons(tmp_path) as local:
        environ["SWARMCACHE_SOCKET"] = str(local.start_daemon(settings=OFF).socket)

        done = subprocess.run(command, env=environ, capture_output=True, text=True, check=True)

    assert '"require" is not met: the daemon that is running on this node does not' in done.stderr


def test_a_tracker_that_is_down_stops_no_job():
    assert refusal({"node": {"encryption": "require"}, "cluster": None, "reason": "down"}) == ""


@pytest.mark.slow
def test_a_plain_daemon_on_another_node_stops_the_job(tmp_path, monkeypatch):
    (tmp_path / "file").write_text("secret")
    with LocalDaemons(tmp_path) as local:
        node = local.start_daemon(settings=OFF)
        monkeypatch.setenv("SWARMCACHE_SOCKET", str(node.socket))
        script = "from swarmcache.cli import main; import sys; sys.exit(main())"
        command = [sys.executable, "-c", f"{FIRST_HOST_ENCRYPTS}\n{script}", "run", "--encrypt"]

        done = subprocess.run(
            [*command, f"--data=F={tmp_path}/file", "echo", "started"],
            capture_output=True,
            text=True,
            check=False,
        )

        assert node.listed() == []
    assert (done.returncode, done.stdout) == (1, "")
    assert "--encrypt: the daemon that is running on this node does not require" in done.stderr
    assert done.stderr.count("\n") == 2, done.stderr


def test_a_job_does_not_start_without_the_library(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("SWARMCACHE_SOCKET", str(tmp_path / "no-daemon"))
    monkeypatch.setitem(sys.modules, "swarmcache.engine.wire.noise", None)

    assert prepare_run(["sh", "-c", "exit 7"], encrypt=True)() == 1
    assert "pip install --upgrade cryptography" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "code"),
    [
        (["run", "--encrypt", "true"], 1),
        (["tracker", "--listen=127.0.0.1:0", "--state-dir=state"], 2),
    ],
)
def test_in_fips_mode_the_message_says_how_to_turn_encryption_off(tmp_path, words, code):
    (tmp_path / "sitecustomize.py").write_text(WITHOUT_X25519)
    environ = {"PYTHONPATH": str(tmp_path), "SWARMCACHE_SOCKET": str(tmp_path / "no-daemon")}
    environ |= {"HOME": str(tmp_path), "SWARMCACHE_RUN__CACHE_DIR": str(tmp_path)}

    done = subprocess.run(
        [*COMMAND, *words],
        env=os.environ | environ,
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=False,
    )

    assert done.returncode == code, done.stderr
    assert all(part in done.stderr for part in ("FIPS", "--no-encrypt", '"off"')), done.stderr
    assert "pip install" not in done.stderr
