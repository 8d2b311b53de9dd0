"""Reads the metrics of real servers with Prometheus's own parser."""

from __future__ import annotations

import os
import urllib.request
from pathlib import Path

from prometheus_client.parser import text_string_to_metric_families

from tests.support.local_daemons import Server

SECRET_NAME = "the-name-of-a-source"
SMALL_CACHE_WITH_METRICS = "[daemon]\nmetrics = '127.0.0.1:0'\n[cache]\nmax_usage = '32MB'\n"


def too_large(path: Path) -> Path:
    """Make a file that does not fit into that cache."""
    with path.open("wb") as file:
        os.posix_fallocate(file.fileno(), 0, 33_000_000)
    return path


def metrics_url(server: Server) -> str:
    """The URL that the server printed on stderr."""
    return server.said().partition(" metrics at ")[2].splitlines()[0]


def figures(server: Server) -> dict[str, float]:
    """The samples, keyed by name and label values."""
    with urllib.request.urlopen(metrics_url(server), timeout=30) as answer:
        text = answer.read().decode()
    assert SECRET_NAME not in text
    return {
        " ".join([sample.name, *sample.labels.values()]): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    }
