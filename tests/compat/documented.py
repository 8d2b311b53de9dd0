"""The entry points and Python names that the manual shows. No others are frozen or checked.

The lists are written out, and not read from the manual. Otherwise a name could vanish from both the
manual and the code, and no test would notice.
"""

import builtins

INTERNAL_ENTRY_POINTS = {"console_scripts swarmcache-main"}  # only bin/swarmcache calls it

FUNCTIONS = {"get", "get_many", "hold", "iter_files", "extract", "env", "cp", "locate"}
EXCEPTIONS = {
    "SwarmcacheError",
    "SourceUnreadable",
    "NotCached",
    "CopyFailed",
    "DaemonUnavailable",
    "DaemonRefused",
}
# The table of classes in docs/reference/python-api.md.
MEMBERS = {
    "Client": {*FUNCTIONS, "status", "close"},
    "Answer": {
        *("path", "asked", "cached", "usable", "hit", "reason", "reason_code"),
        *("size_bytes", "from_peers_bytes", "from_file_server_bytes"),
    },
    "Hold": {"answer", "held", "release"},
    "Progress": {
        *("index", "asked", "size_bytes", "from_peers_bytes", "from_file_server_bytes"),
        *("recovered_bytes", "peers", "waiting_for"),
    },
    "CopyProgress": {"index", "source", "size_bytes", "done_bytes", "waiting_for"},
    "FileLocations": {"path", "size_bytes", "replicas", "more", "readable", "reason"},
    "Replica": {"node", "path", "size_bytes", "linked"},
    "SwarmcacheError": {"problem", "remedy", "reason_code"},
}
MODULES = {
    "swarmcache": {*FUNCTIONS, *EXCEPTIONS, *MEMBERS, "aio"},
    "swarmcache.aio": {"Client"},
    "swarmcache.api": {*FUNCTIONS, "Client"},
    "swarmcache.errors": EXCEPTIONS,
}
WITH_STATEMENT = {"__enter__", "__exit__", "__aenter__", "__aexit__"}


def entry_points_in(points):
    return {name: value for name, value in points.items() if name not in INTERNAL_ENTRY_POINTS}


def api_in(described):
    """The documented part of a description of the API, such as a release's ``python_api.json``."""
    return {
        module: {
            name: _part_of(name, value)
            for name, value in described[module].items()
            if name in names
        }
        for module, names in MODULES.items()
    }


def _part_of(name, described):
    if "members" not in described:  # it is no class
        return described

    members = MEMBERS["SwarmcacheError" if name in EXCEPTIONS else name] | WITH_STATEMENT
    part = {"members": {key: it for key, it in described["members"].items() if key in members}}
    if "bases" in described:
        bases = described["bases"].items()
        part["bases"] = {key: it for key, it in bases if key in EXCEPTIONS or key in vars(builtins)}
    if name == "Client":  # users construct no other class
        part["parameters"] = described["parameters"]
    return part
