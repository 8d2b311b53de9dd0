"""The keys that a process loads from the cluster's secret."""

import os
from pathlib import Path

import pytest

from swarmcache.config import load
from swarmcache.errors import ConfigError
from swarmcache.runtime.lifecycle import cluster_keys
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
