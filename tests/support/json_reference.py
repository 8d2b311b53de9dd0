"""Makes docs/reference/json.md from the types of the JSON output, and compares output with them."""

import inspect
import re
import types
from typing import (
    Literal,
    NamedTuple,
    NotRequired,
    Union,
    get_args,
    get_origin,
    get_type_hints,
    is_typeddict,
)

from swarmcache.engine.wire import json_output, status

OUTPUTS = {
    "ls": list[json_output.CachedFile],
    **dict.fromkeys(("rm", "pin", "unpin", "verify"), list[json_output.Outcome]),
    "locate": list[json_output.LocatedFile],
    "hosts": list[json_output.Host],
    "prefetch": list[json_output.PrefetchedFile],
    "replicas": list[json_output.ReplicatedFile],
    "forget": list[json_output.ForgottenFiles],
    "config": json_output.Configuration,
    "doctor": json_output.Diagnosis,
    "status": json_output.Status,
    "status --tracker": status.Statistics,
    "status --watch": json_output.Update,
}
HEAD = """# JSON output

<!-- Generated from swarmcache/engine/wire/json_output.py and status.py:
python -m tests.support.reference -->

With `--json`, a command prints one object, or one array with an element per line:

```console
$ swarmcache hosts --json /nfs/corpus/train.hdf
[
{"node": "node1", "size_bytes": 1073741824}
]
```

Later releases keep these keys and may add others, so ignore the keys that you do not know. An older
daemon or tracker may lack some keys of `status`. The texts of reasons, notes and remedies are for
people, and may change. [Metrics](metrics.md#fallbacks) lists the reasons of fallbacks, which stay.

A name that ends in `_s` is in seconds, and one that ends in `_bytes` in bytes. A *map* is an object
whose keys are data, such as addresses. An *optional* key may be absent. If a command is aborted,
its array lacks the closing bracket, so that no program takes it for complete.

| command | type of its output |
| --- | --- |
"""
TABLE = "| key | type | meaning |\n| --- | --- | --- |\n"
SCALARS = {str: "string", int: "integer", float: "number", bool: "boolean", type(None): "null"}
# A key in the source, with the comment above it or the one beside it.
KEY = re.compile(r"(?m)^(?P<above>(?:    # .*\n)*)    (?P<name>\w+): .*?(?:  # (?P<beside>.*))?$")


class Key(NamedTuple):
    hint: object
    is_optional: bool


def keys_of(table):
    """The keys of a TypedDict, by name."""
    hints = get_type_hints(table)
    with_marks = get_type_hints(table, include_extras=True)
    return {name: Key(hints[name], get_origin(with_marks[name]) is NotRequired) for name in hints}


def _is_union(hint):
    return get_origin(hint) in (Union, types.UnionType)


# --- the page ------------------------------------------------------------------------------------


def json_page():
    rows = [f"| `{words}` | {_type_text(hint)} |\n" for words, hint in OUTPUTS.items()]
    tables = dict.fromkeys(table for hint in OUTPUTS.values() for table in _tables_in(hint))
    return "\n".join([HEAD + "".join(rows), *map(_section, tables)])


def _tables_in(hint):
    """Yield the TypedDicts in a type, each before those in its keys."""
    if is_typeddict(hint):
        yield hint
        parts = [key.hint for key in keys_of(hint).values()]
    else:
        parts = get_args(hint)

    for part in parts:
        yield from _tables_in(part)


def _section(table):
    meanings = _meanings(table)
    rows = []
    for name, key in keys_of(table).items():
        assert meanings.get(name), f"{table.__name__}.{name} needs a comment with its meaning"
        type_text = _type_text(key.hint) + (", optional" if key.is_optional else "")
        rows.append(f"| `{name}` | {type_text} | {_sentence(meanings[name])} |\n")

    assert table.__doc__, f"{table.__name__} needs a docstring"
    return f"## {_title(table)}\n\n{_sentence(table.__doc__)}\n\n{TABLE}{''.join(rows)}"


def _meanings(table):
    """The comments of a TypedDict's keys, including the inherited ones."""
    source = inspect.getsource(table)
    meanings = {}
    for base_name in re.match(r"class \w+\((.*)\):", source)[1].split(", "):
        if base_name != "TypedDict":
            meanings |= _meanings(getattr(inspect.getmodule(table), base_name))

    for key in KEY.finditer(source):
        above = " ".join(line.removeprefix("    # ") for line in key["above"].splitlines())
        meanings[key["name"]] = key["beside"] or above
    return meanings


def _type_text(hint):
    origin, arguments = get_origin(hint), get_args(hint)
    if is_typeddict(hint):
        title = _title(hint).lower()
        return f"[{title}](#{title.replace(' ', '-')})"
    if origin is list:
        return f"array of {_type_text(arguments[0])}"
    if origin is dict:
        return f"map of {_type_text(arguments[1])}"
    if origin is Literal:
        return " or ".join(f'`"{value}"`' for value in arguments)
    if _is_union(hint):
        return " or ".join(map(_type_text, arguments))
    return SCALARS[hint]


def _title(table):
    return " ".join(re.findall("[A-Z][a-z]*", table.__name__)).capitalize()


def _sentence(text):
    return (text[0].upper() + text[1:]).replace("``", "`")


# --- real output ---------------------------------------------------------------------------------


def undescribed(value, hint, path=""):
    """Yield the ways in which a decoded JSON value differs from the type that the page gives."""
    alternatives = get_args(hint) if _is_union(hint) else [hint]
    hint = next((each for each in alternatives if _is_of_kind(value, each)), None)

    if hint is None:
        yield f"{path} has another type: {value!r}"
    elif is_typeddict(hint):
        yield from _undescribed_in_object(value, keys_of(hint), path)
    elif isinstance(value, list | dict):
        for item in value.values() if isinstance(value, dict) else value:
            yield from undescribed(item, get_args(hint)[-1], f"{path}[]")


def _undescribed_in_object(value, keys, path):
    for name in sorted(value.keys() - keys.keys()):
        yield f"{path}.{name} is not described"

    for name, key in keys.items():
        if name in value:
            yield from undescribed(value[name], key.hint, f"{path}.{name}")
        elif not key.is_optional:
            yield f"{path}.{name} is missing"


def _is_of_kind(value, hint):
    """Whether a value has a type, apart from what it contains."""
    if get_origin(hint) is Literal:
        return value in get_args(hint)
    if hint is float:
        return type(value) in (int, float)
    return type(value) is (dict if is_typeddict(hint) else get_origin(hint) or hint)
