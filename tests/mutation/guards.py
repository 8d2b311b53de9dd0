"""Reads ``guards.toml`` and ``survivors.toml``, and finds a guard in its module's source."""

import ast
import tomllib
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase
from pathlib import Path

HERE = Path(__file__).resolve().parent
REPOSITORY = HERE.parents[1]


@dataclass(frozen=True)
class Guards:
    """The functions of one module that guard a promise, and the patterns of their tests."""

    promise: str
    module: str
    functions: list[str]
    tests: list[str]

    @property
    def path(self):
        return REPOSITORY / "swarmcache" / self.module

    @property
    def test_files(self):
        return [f"tests/{pattern.partition('::')[0]}" for pattern in self.tests]

    def has_test(self, node_id):
        return any(fnmatchcase(node_id, f"tests/{pattern}*") for pattern in self.tests)


def listed():
    """All guards, in the order of the list."""
    tables = tomllib.loads((HERE / "guards.toml").read_text())
    return [Guards(promise, **row) for promise, rows in tables.items() for row in rows]


def named(name):
    """The guards with this promise, module or function."""
    found = []
    for guards in listed():
        if name in (guards.promise, guards.module):
            found.append(guards)
        elif name in guards.functions:
            found.append(replace(guards, functions=[name]))
    return found


def accepted_survivors():
    """For each ``module:function``, the changes that may pass its tests, with their reasons."""
    return tomllib.loads((HERE / "survivors.toml").read_text())


def definition(tree, function):
    """The node of a function or a ``Class.method`` in a module's syntax tree. Raises KeyError."""
    node = tree
    for name in function.split("."):
        kinds = ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef
        node = {child.name: child for child in node.body if isinstance(child, kinds)}[name]
    return node
