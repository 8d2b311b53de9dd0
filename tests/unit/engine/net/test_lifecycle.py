"""The keys that a process loads from the cluster's secret."""

import os
from pathlib import Path

import pytest

from swarmcache.engine.config import load
from swarmcache.engine.net import lifecycle
from swarmcache.engine.net.lifecycle import cluster_keys
from swarmcache.errors import ConfigError
from tests.support.users import ANN


@pytest.mark.as_root
def test_root_can_use_the_secret_of_a_service_user_only_by_naming_that_user(tmp_path):
    secret = tmp_path / "secret"
    secret.touch(0o600)
    secret.write_text("the secret of a service user")
    os.chown(secret, ANN, ANN)
    config = load({"cluster.secret_file": str(secret)}, {}, Path(os.devnull))

    assert len(cluster_keys(config, ANN)) == 1
    with pytest.raises(ConfigError):
        cluster_keys(config)


@pytest.fixture
def private(tmp_path, monkeypatch):
    """The directory of the private secret."""
    monkeypatch.setattr(lifecycle, "private_secret_dir", lambda _: str(tmp_path / "private"))
    return tmp_path / "private"


def keys_without_settings():
    return cluster_keys(load({}, {}, Path(os.devnull)))


def test_servers_without_a_secret_file_share_a_random_private_one(private):
    first = keys_without_settings()

    assert keys_without_settings() == first
    assert [path.stat().st_mode & 0o077 for path in (private, private / "secret")] == [0, 0]
    (private / "secret").unlink()
    assert keys_without_settings() != first


@pytest.mark.parametrize("name", [".", "secret"])
def test_a_private_secret_that_others_can_read_is_refused(private, name):
    keys_without_settings()
    (private / name).chmod(0o755)

    with pytest.raises(ConfigError, match=r"open to other users.*cluster\.secret_file"):
        keys_without_settings()


def test_a_server_does_not_start_without_a_place_for_its_secret(private):
    private.touch()

    with pytest.raises(ConfigError, match=r"cannot keep a secret.*cluster\.secret_file"):
        keys_without_settings()
