"""Makes docs/reference/settings.md from the fields of the schema and their docstrings."""

import ast
import inspect
from collections.abc import Iterator
from itertools import pairwise

import msgspec

from swarmcache.engine.config.keys import SETTINGS
from swarmcache.engine.config.listing import spelling
from swarmcache.engine.config.origins import from_defaults
from swarmcache.engine.config.schema import SECTIONS, Settings

HEAD = """# Settings

<!-- Generated from swarmcache/engine/config/schema.py: python -m tests.support.reference -->

Options override environment variables, which override the settings file. You can name the file with
`--config`, or else with `$SWARMCACHE_CONFIG`. Without either, swarmcache reads
`~/.config/swarmcache/config.toml` if it exists, and otherwise `/etc/swarmcache/config.toml`.

```toml
[cache]                  # or SWARMCACHE_CACHE__MIN_FREE=5GiB
min_free = "5GiB"
```

The environment variable for a setting is `SWARMCACHE_SECTION__KEY`, with two underscores before the
key. In its value, `:` separates the items of a list. `SWARMCACHE_SOCKET` is short for
`SWARMCACHE_DAEMON__SOCKET`.

Servers, including those that `run` starts, `doctor` and `config` reject an unknown key or table in
the file. A client of a running daemon ignores it, since it may belong to a later release.

## See the settings in force

`swarmcache config` prints them, each with its origin:

```console
$ swarmcache config | head -7
# Settings file: "/etc/swarmcache/config.toml"

[cluster]
label = "default"                           # default
tracker = "head:7380"                       # file
secret_file = "/etc/swarmcache/secret"      # file
encryption = "require"                      # default
```

## All settings

[How it works](../concepts/how-it-works.md) explains the tracker, slots and chunks.
"""
HEADINGS = {
    "cluster": "Cluster and tracker",
    "tracker": "Cluster and tracker",
    "daemon": "Daemon",
    "gossip": "Daemon",
    "cache": "Cache",
    "site": "Site list",
    "file_servers": "File servers",
    "transfer": "Transfers between nodes",
    "get": "Commands",
    "run": "Commands",
    "cf": "Commands",
}
FILE_SERVERS = """\
`NAME` identifies a [file server](file-systems.md#which-mounts-share-slots), usually by what is
mounted, as in `[file_servers."nfs01:/export"]`. The name `default` applies to each file server that
has no section of its own.
"""
TABLE = "| setting | default | meaning |\n| --- | --- | --- |\n"
TAIL = """## Values

| kind | spellings |
| --- | --- |
| size | `500000` bytes; `"500MB"` in powers of 1000; `"5GiB"`, `"5Gi"` or `"5G"` in powers of \
1024. A disk limit may be `"7%"`. |
| rate | A size, with or without `/s`; bits as `"1Gbit/s"` or `"100Mbps"` |
| duration | `30` seconds, `"250ms"`, `"1h30m"`, `"2 days"`, `"1w"`, `"1 month"` (30 days), \
`"1y"` (365 days); Slurm's `"2-12:00:00"`. Options such as `--timeout` take the same. |
| address | `"head:7380"`, `"[fd00::1]:7380"`, `"http://head:7380"`. The port defaults to 7380 \
for the tracker, and to 7381 in `daemon.listen`. In `daemon.advertise` it defaults to the port on \
which the daemon listens. |
| none, to turn something off | `"none"` or `"off"`; also `"never"`, or `"unlimited"` for a \
limit. Of these words, `cluster.secret_file` accepts only `"none"`, and `gossip.rate_max` only \
`"off"`. |
| path | A relative path in the settings file starts at that file's directory; any other starts \
at the working directory. Write several paths as a list: `["/ssd1/cache", "/ssd2/cache"]`. \
Patterns such as `*` are not expanded. |

The daemon, the tracker, `swarmcache config` and `swarmcache doctor` warn of a value that may not
mean what you intend, such as `"1M"`, which is one minute as a duration.

## Variables in paths

Paths in the file and in the environment may have `~`, `~user`, `$NAME`, `${NAME}` and
`${NAME:-/default}`. Write `$$` for a dollar sign. If a variable is unset or empty and has no
default, the setting is refused with a message that names the variable. `USER`, `LOGNAME`, `UID`,
`HOME` and `HOSTNAME` always work: if one is unset, swarmcache gets its value from the system.

Each process expands the variables from its own environment. So `daemon.socket = "/tmp/$USER.sock"`
works only if users run their own daemons. Root's daemon would listen at `/tmp/root.sock`, while
Ann's `swarmcache get` would look for `/tmp/ann.sock`.

A client such as `swarmcache get` needs only the variables that occur in `daemon.socket`.

## Encodings

These files may be UTF-8 or UTF-16, with or without a byte order mark, and with any line ends: the
settings file, the cluster's secret file, [bundles](get.md#lists-of-files) and `~/.cmclient`.

## Limits of inputs

| input | limit | beyond it |
| --- | --- | --- |
| Settings file | 1 MiB; no lists in lists, and no tables in a setting | Refused |
| The cluster's secret file | 4096 bytes, and at most 4 secrets. Each secret needs at least 16 \
bytes | Refused |
| A size in a setting | Below 8 EiB | Refused |
| A duration in a setting | 3650 days | Refused |
| A count in a setting | 1,000,000 | Refused |
| The value of `cluster.label` | 255 bytes | Refused |
| The value of `daemon.rack` | 64 bytes | Refused |
| The value of `daemon.socket` | 107 bytes | Refused |
| A [bundle](get.md#lists-of-files) | 256 MiB; 4096 bytes per line; no NUL bytes | Cached as an \
ordinary file, since it may be something else, such as a git bundle. With `--bundle`, `get` falls \
back to the original path, and other commands fail |
| The patterns of an `s3://` URL or `hf://` name | 1024 characters each, 32,768 in all | Refused |
| [`~/.cmclient`](../administration/cachemanager.md) | 64 KiB | Reported and ignored |
"""
SOME_UID = 54321


def settings_page() -> str:
    rows: dict[str, list[str]] = {heading: [] for heading in HEADINGS.values()}
    for section in SECTIONS:
        rows[HEADINGS[section]] += _rows(section)

    parts = [HEAD]
    for heading, lines in rows.items():
        parts.append(f"### {heading}\n")
        if heading == HEADINGS["file_servers"]:
            parts.append(FILE_SERVERS)
        parts.append(TABLE + "".join(lines))
    return "\n".join([*parts, TAIL])


def _rows(section: str) -> Iterator[str]:
    prefix = "file_servers.NAME" if section == "file_servers" else section
    meanings = _meanings(SECTIONS[section])
    for field in msgspec.structs.fields(SECTIONS[section]):
        name = f"{prefix}.{field.encode_name}"
        assert field.name in meanings, f"{name} needs a docstring with its meaning"
        yield f"| `{name}` | {_default(section, field)} | {meanings[field.name]} |\n"


def _meanings(table: type[Settings]) -> dict[str, str]:
    """The docstring below each field, in one line. Python keeps these only in the source."""
    (definition,) = ast.parse(inspect.getsource(table)).body
    meanings = {}
    for pair in pairwise(ast.iter_child_nodes(definition)):
        match pair:
            case ast.AnnAssign(target=ast.Name(name)), ast.Expr(ast.Constant(str(text))):
                meanings[name] = " ".join(text.split())
    return meanings


def _default(section: str, field: msgspec.structs.FieldInfo) -> str:
    """The default as ``swarmcache config`` spells it."""
    if field.required:  # the default depends on the user
        key = (section, field.encode_name)
        of_root, of_user = (str(from_defaults(uid)[key].value) for uid in (0, SOME_UID))
        return f"`{of_root}` for root, else `{of_user.replace(str(SOME_UID), 'UID')}`"

    value = spelling(SETTINGS[section][field.encode_name], field.default)
    if value in ("none", "", []):
        return "none"
    return f"`{str(value).lower() if isinstance(value, bool) else value}`"
