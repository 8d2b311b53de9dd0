"""Keeps tests and benchmarks away from the developer's cloud account and from any cloud.

An S3 library without settings reads ``~/.aws``, asks the machine's metadata service for keys, and
connects to AWS. After ``isolate()``, it finds made-up keys and a closed port on loopback instead,
in this process and in those that it starts.
"""

from __future__ import annotations

import functools
import os
import socket
import subprocess
from collections.abc import Mapping
from typing import Any

ACCESS_KEY_ID = "made-up-key"
SECRET_ACCESS_KEY = "made-up-secret"
_PREFIXES = ("AWS_", "BOTO_", "MINIO_", "RCLONE_")
_NO_METADATA = "AWS_EC2_METADATA_DISABLED"


def variables(endpoint: str | None = None) -> dict[str, str]:
    """All S3 settings of a process that uses ``endpoint``, which is by default a closed port."""
    closed = _closed_endpoint()
    return {
        "AWS_ENDPOINT_URL": endpoint or closed,
        "AWS_ACCESS_KEY_ID": ACCESS_KEY_ID,
        "AWS_SECRET_ACCESS_KEY": SECRET_ACCESS_KEY,
        _NO_METADATA: "true",
        "AWS_METADATA_ENDPOINT": closed,  # for obstore, which ignores the variable above
        "AWS_CONFIG_FILE": os.devnull,
        "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
        "BOTO_CONFIG": os.devnull,
    }


@functools.cache
def isolate() -> None:
    """Replace this process's S3 settings, and add them to each ``env`` that ``subprocess`` gets."""
    for name in list(os.environ):
        if name.startswith(_PREFIXES):
            del os.environ[name]
    os.environ.update(variables())

    # A proxy would take a request for loopback to another host.
    exempt = os.environ.get("no_proxy") or os.environ.get("NO_PROXY")
    if exempt != "*":
        hosts = f"{exempt},127.0.0.1" if exempt else "127.0.0.1"
        os.environ.update(no_proxy=hosts, NO_PROXY=hosts)

    # Hundreds of tests build an environment from scratch, and none of them may forget the settings.
    start = subprocess.Popen.__init__

    @functools.wraps(start)
    def start_isolated(*arguments: Any, **options: Any) -> None:
        if options.get("env") is not None:
            options["env"] = completed(options["env"])
        start(*arguments, **options)

    subprocess.Popen.__init__ = start_isolated  # type: ignore[method-assign]


def completed(environ: Mapping[Any, Any]) -> dict[str, str]:
    """``environ`` with the settings that it lacks.

    An environment that was made from ``variables()`` is left alone, so that a test can remove the
    keys from it.
    """
    given = {os.fsdecode(name): os.fsdecode(value) for name, value in environ.items()}
    if _NO_METADATA in given:
        return given
    return variables() | given


@functools.cache
def _closed_endpoint() -> str:
    """A port that refuses connections. It stays bound, so that no server can take it."""
    holder = socket.socket()
    holder.bind(("127.0.0.1", 0))
    port = holder.getsockname()[1]
    holder.detach()
    return f"http://127.0.0.1:{port}"
