"""No process of a test finds the developer's S3 settings, or lacks those that replace them."""

import json
import os
import socket
import subprocess
import sys
from urllib.parse import urlsplit

import pytest

from testbed import fork_server, no_cloud
from testbed.installation import REPOSITORY

PRINT = [sys.executable, "-c", "import json, os; print(json.dumps(dict(os.environ)))"]


def s3_settings(environ):
    return {name: value for name, value in environ.items() if name.startswith(("AWS_", "BOTO_"))}


def settings_of_a_child(run=subprocess.run, **options):
    return s3_settings(json.loads(run(PRINT, capture_output=True, check=True, **options).stdout))


def test_the_endpoint_is_a_closed_port_on_loopback():
    endpoint = urlsplit(os.environ["AWS_ENDPOINT_URL"])

    assert endpoint.hostname == "127.0.0.1"
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection((endpoint.hostname, endpoint.port))


@pytest.mark.slow
@pytest.mark.parametrize("run", [subprocess.run, fork_server.run], ids=["started", "forked"])
@pytest.mark.parametrize("env", [None, {}, {b"HOME": b"/"}], ids=["inherited", "empty", "bytes"])
def test_every_child_gets_the_settings(run, env):
    assert settings_of_a_child(run, env=env) == no_cloud.variables()


def test_a_test_can_change_and_remove_settings():
    other_key = {"AWS_ACCESS_KEY_ID": "other"}
    no_key = no_cloud.variables()
    del no_key["AWS_ACCESS_KEY_ID"]

    assert settings_of_a_child(env=other_key) == no_cloud.variables() | other_key
    assert settings_of_a_child(env=no_key) == no_key


@pytest.mark.slow
@pytest.mark.parametrize(
    "start",
    [
        "import tests.conftest",
        "import benchmarks.tests.conftest",
        "from benchmarks.tools.local_cluster import clean_environment; clean_environment()",
    ],
)
def test_the_developers_settings_are_replaced(start):
    names = ["AWS_PROFILE", "AWS_SESSION_TOKEN", "AWS_ENDPOINT_URL_S3", *no_cloud.variables()]
    own = dict.fromkeys(names, "the developer's") | {"NO_PROXY": "intranet"}
    command = [*PRINT[:2], f"{start}\n{PRINT[2]}"]

    environ = json.loads(subprocess.check_output(command, env=own, cwd=REPOSITORY))

    assert s3_settings(environ).keys() == no_cloud.variables().keys()
    assert "the developer's" not in environ.values()
    assert environ["no_proxy"] == "intranet,127.0.0.1"
