"""The settings: their types, units and defaults, and how they are loaded.

Command-line options override the environment (``SWARMCACHE_CACHE__MIN_FREE`` sets
``cache.min_free``), which overrides one TOML file. That file is ``--config``, or
``SWARMCACHE_CONFIG``, or the first existing one of ``~/.config/swarmcache/config.toml`` and
``/etc/swarmcache/config.toml``. No environment variable is required: without ``HOME``, the home
directory comes from the passwd database.

Only this package reads settings; other code receives a ``Config``. ``schema.py`` defines them.
"""

from swarmcache.base.locations import CONFIG_FILE_MAX_BYTES
from swarmcache.base.units import DiskLimit, HostPort
from swarmcache.config.keys import Key
from swarmcache.config.loading import SOCKET_PATH_MAX_BYTES, load
from swarmcache.config.origins import CURRENT_DIR, ENVIRONMENT_PREFIX, OPTION_NAMES, Given
from swarmcache.config.parsers import (
    GOSSIP_RATE_MIN_BYTES_PER_S,
    LABEL_MAX_BYTES,
    RACK_MAX_BYTES,
    parse_chunk_size,
    parse_gossip_rate,
    parse_label,
    parse_max_age,
    parse_path,
    parse_paths,
    parse_prefixes,
    parse_rack,
)
from swarmcache.config.schema import (
    SECTIONS,
    CacheSettings,
    CfSettings,
    ClusterSettings,
    Config,
    DaemonSettings,
    FileServerSettings,
    GetSettings,
    GossipSettings,
    Settings,
    TrackerSettings,
    TransferSettings,
)
from swarmcache.config.secret_file import (
    SECRET_MIN_BYTES,
    SECRETS_MAX,
    SECRETS_MAX_BYTES,
    load_secrets,
)

__all__ = [
    "CONFIG_FILE_MAX_BYTES",
    "CURRENT_DIR",
    "ENVIRONMENT_PREFIX",
    "GOSSIP_RATE_MIN_BYTES_PER_S",
    "LABEL_MAX_BYTES",
    "OPTION_NAMES",
    "RACK_MAX_BYTES",
    "SECRETS_MAX",
    "SECRETS_MAX_BYTES",
    "SECRET_MIN_BYTES",
    "SECTIONS",
    "SOCKET_PATH_MAX_BYTES",
    "START_TRACKER",
    "CacheSettings",
    "CfSettings",
    "ClusterSettings",
    "Config",
    "DaemonSettings",
    "DiskLimit",
    "FileServerSettings",
    "GetSettings",
    "Given",
    "GossipSettings",
    "HostPort",
    "Key",
    "Settings",
    "TrackerSettings",
    "TransferSettings",
    "load",
    "load_secrets",
    "parse_chunk_size",
    "parse_gossip_rate",
    "parse_label",
    "parse_max_age",
    "parse_path",
    "parse_paths",
    "parse_prefixes",
    "parse_rack",
]

# The remedy when ``cluster.tracker`` is unreachable.
START_TRACKER = "start it there (swarmcache tracker), open the port, or correct cluster.tracker"
