"""Reads the ``[run]`` settings."""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from swarmcache.errors import ConfigError
from swarmcache.values.locations import find_config_file
from swarmcache.values.path_expansion import expand_path


def run_setting(name: str, environ: Mapping[str, str]) -> Any:
    """Return ``run.NAME``, or None if nothing sets it. Raises ConfigError."""
    has_variable = f"SWARMCACHE_RUN__{name.upper()}" in map(str.upper, environ)
    if not (has_variable or find_config_file(environ, os.geteuid(), os.path.exists)):
        return None

    from swarmcache.engine.config.loading import load_setting  # it costs each task memory

    return load_setting(("run", name), environ)


def cache_base_setting(environ: Mapping[str, str]) -> str:
    """Return the expanded ``run.cache_dir``, or empty. Raises ConfigError, ValueError."""
    setting = run_setting("cache_dir", environ)
    return os.path.join("/", expand_path(setting, environ, os.geteuid())) if setting else ""


def is_turned_on(name: str, environ: Mapping[str, str]) -> bool:
    """Return the switch ``run.NAME``, which is on unless the settings are valid and turn it off."""
    with suppress(ConfigError):  # the agents report it
        return run_setting(name, environ) is not False
    return True
