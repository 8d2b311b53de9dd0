"""Reads the ``[run]`` settings."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any

from swarmcache.base.locations import find_config_file


def run_setting(name: str, environ: Mapping[str, str]) -> Any:
    """Return ``run.NAME``, or None if nothing sets it. Raises ConfigError."""
    has_variable = f"SWARMCACHE_RUN__{name.upper()}" in map(str.upper, environ)
    if not (has_variable or find_config_file(environ, os.geteuid(), os.path.exists)):
        return None

    from swarmcache.config.loading import load_setting  # it costs each task memory

    return load_setting(("run", name), environ)
