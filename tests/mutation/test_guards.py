"""The list of guards names functions and tests that exist, although CI does not mutate them."""

import ast
import re
from fnmatch import filter as matching

from tests.mutation.guards import REPOSITORY, accepted_survivors, definition, listed


def test_each_guard_exists():
    for guards in listed():
        tree = ast.parse(guards.path.read_text())
        for function in guards.functions:
            assert definition(tree, function)


def test_each_pattern_selects_a_test():
    for guards in listed():
        for pattern in guards.tests:
            file, _, name = pattern.partition("::")
            names = re.findall(r"def (test_\w+)", (REPOSITORY / "tests" / file).read_text())
            assert matching(names, f"{name}*"), pattern


def test_each_accepted_survivor_belongs_to_a_guard():
    names = {f"{guards.module}:{function}" for guards in listed() for function in guards.functions}

    assert accepted_survivors().keys() <= names
