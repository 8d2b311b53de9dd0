"""The settings: their types, units and defaults, and how they are loaded.

Command-line options override the environment (``SWARMCACHE_CACHE__MIN_FREE`` sets
``cache.min_free``), which overrides one TOML file. That file is ``--config``, or
``SWARMCACHE_CONFIG``, or the first existing one of ``~/.config/swarmcache/config.toml`` and
``/etc/swarmcache/config.toml``. No environment variable is required: without ``HOME``, the home
directory comes from the passwd database.

Only this package reads settings; other code receives a ``Config``. ``schema.py`` defines them.
"""

from swarmcache.engine.config.loading import load
from swarmcache.engine.config.schema import Config, FileServerSettings
from swarmcache.engine.config.secret_file import load_secrets

__all__ = ["START_TRACKER", "Config", "FileServerSettings", "load", "load_secrets"]

# The remedy when ``cluster.tracker`` is unreachable.
START_TRACKER = "start it there (swarmcache tracker), open the port, or correct cluster.tracker"
