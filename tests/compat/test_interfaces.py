"""Commands, options, settings and Python names of each release still exist."""

import importlib
import tomllib
from pathlib import Path

import pytest

from tests.compat import interfaces
from tests.compat.frozen import RELEASES, differences, load


@pytest.mark.slow
def test_the_entry_points_still_exist(release_since_0_4):
    assert differences(load(release_since_0_4, "entry_points"), interfaces.entry_points()) == []


def test_commands_keep_their_options(release):
    assert differences(load(release, "commands"), interfaces.commands()) == []


@pytest.mark.slow
def test_simulations_keep_their_commands_and_options(release):
    assert differences(load(release, "simulations"), interfaces.simulation_commands()) == []


@pytest.mark.slow
def test_simulations_keep_their_json_keys(release):
    old = load(release, "simulation_json_keys")

    assert differences(old, interfaces.simulation_json_keys()) == []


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


def test_python_names_and_parameters_still_exist(release):
    """A name may move to another module if the old module still exports it."""
    found = []
    for module_name, names in load(release, "python_api").items():
        module = importlib.import_module(module_name)
        for name, old in names.items():
            where = f"{module_name}.{name}"
            if not hasattr(module, name):
                found.append(f"{where} is missing")
                continue
            new = interfaces.describe(getattr(module, name))
            found += differences(old, new, where) + new_required_parameters(old, new, where)

    assert found == []


def dotted_names(modules):
    return {
        name
        for module, names in modules.items()
        for each, described in names.items()
        for name in (
            f"{module}.{each}",
            *(f"{module}.{each}.{member}" for member in described.get("members", ())),
        )
    }


def test_every_new_public_name_is_listed_as_deliberate():
    """A public name is a promise. Give an internal one a leading underscore, or another module."""
    lines = Path(__file__).with_name("added_names.txt").read_text().splitlines()
    listed = {line for line in lines if line and not line.startswith("#")}
    released = set().union(*(dotted_names(load(each, "python_api")) for each in RELEASES))

    assert dotted_names(interfaces.python_api()) - released == listed
