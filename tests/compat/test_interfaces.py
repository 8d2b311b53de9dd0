"""Documented commands, options, settings and Python names of the latest release still exist."""

import re
import tomllib

import pytest

import swarmcache
from tests.compat import documented, interfaces
from tests.compat.frozen import LATEST, differences, load
from tests.support.reference import DOCS


@pytest.mark.slow
def test_the_entry_points_still_exist():
    old = documented.entry_points_in(load(LATEST, "entry_points"))

    assert differences(old, interfaces.entry_points()) == []


def test_commands_keep_their_options():
    assert differences(load(LATEST, "commands"), interfaces.commands()) == []


def test_the_old_configuration_file_gives_the_same_values(release):
    new = interfaces.settings(file=release / "settings.toml")

    assert differences(load(release, "settings"), new) == []


def variables(table, prefix):
    for key, value in table.items():
        name = prefix + (key if prefix.endswith("FILE_SERVERS__") else key.upper())
        if isinstance(value, dict):
            yield from variables(value, f"{name}__")
        elif isinstance(value, list):
            yield name, ":".join(value)
        else:
            yield name, str(value).lower() if isinstance(value, bool) else str(value)


def test_the_old_environment_variables_give_the_same_values(release):
    tables = tomllib.loads((release / "settings.toml").read_text())
    new = interfaces.settings(environ=dict(variables(tables, "SWARMCACHE_")))

    assert differences(load(release, "settings"), new) == []


def new_required_parameters(old, new, where):
    found = [
        f"{where}: new parameter {name} has no default"
        for name, parameter in new.get("parameters", {}).items()
        if name not in old.get("parameters", {}) and "optional" not in parameter
    ]
    for name, member in old.get("members", {}).items():
        current = new.get("members", {}).get(name, {})
        found += new_required_parameters(member, current, f"{where}.{name}")
    return found


def test_python_names_and_parameters_still_exist():
    old, new = documented.api_in(load(LATEST, "python_api")), interfaces.python_api()

    found = differences(old, new)
    for module, names in old.items():
        for name, described in names.items():
            current = new[module].get(name, {})
            found += new_required_parameters(described, current, f"{module}.{name}")

    assert found == []


def test_a_release_would_freeze_each_documented_member():
    """An attribute that only ``__init__`` sets needs an annotation in its class for that."""
    described = interfaces.python_api()["swarmcache"]

    for name, members in documented.MEMBERS.items():
        assert members - described[name]["members"].keys() == set(), name


def test_the_frozen_python_names_are_those_of_the_manual():
    """``test_docs.py`` checks that the manual has all of ``__all__``."""
    page = (DOCS / "reference/python-api.md").read_text()
    section = page.partition("### Classes\n")[2].partition("\n#")[0]
    rows = re.findall(r"(?m)^\| `(\w+)` \| (.*?) \|", section)

    in_manual = {name: set(re.findall(r"`(\w+)(?:\(\))?`", members)) for name, members in rows}

    assert in_manual == documented.MEMBERS
    assert set(swarmcache.__all__) == documented.MODULES["swarmcache"]
