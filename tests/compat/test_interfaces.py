"""Commands, options, settings and Python names of the latest release still exist."""

import importlib
import tomllib

import pytest

from tests.compat import interfaces
from tests.compat.frozen import LATEST, differences, load


@pytest.mark.slow
def test_the_entry_points_still_exist():
    assert differences(load(LATEST, "entry_points"), interfaces.entry_points()) == []


def test_commands_keep_their_options():
    assert differences(load(LATEST, "commands"), interfaces.commands()) == []


@pytest.mark.slow
def test_simulations_keep_their_commands_and_options():
    assert differences(load(LATEST, "simulations"), interfaces.simulation_commands()) == []


@pytest.mark.slow
def test_simulations_keep_their_json_keys():
    old = load(LATEST, "simulation_json_keys")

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


def released_api():
    """The documented names in the fixture, which may also have names that are now internal."""
    frozen = load(LATEST, "python_api")
    return {
        module: {name: old for name, old in frozen[module].items() if name in names}
        for module, names in interfaces.documented_names(frozen["swarmcache"]).items()
    }


def test_python_names_and_parameters_still_exist():
    found = []
    for module_name, names in released_api().items():
        module = importlib.import_module(module_name)
        for name, old in names.items():
            where = f"{module_name}.{name}"
            if not hasattr(module, name):
                found.append(f"{where} is missing")
                continue
            new = interfaces.describe(getattr(module, name))
            found += differences(old, new, where) + new_required_parameters(old, new, where)

    assert found == []
