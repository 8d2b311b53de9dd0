"""Compiled simulations behave like interpreted ones."""

from __future__ import annotations

import importlib
import inspect
import json
import os
import pkgutil
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import simulations
import swarmcache
from simulations import compiled
from simulations.model.settings import ClusterSettings
from simulations.scenarios.catalogue import SCENARIOS

# The most important state machines; compiling all modules takes a minute.
SOME_MODULES = (
    "swarmcache/engine/logic/node/torrenting/chunk_picker.py",
    "swarmcache/chunks.py",
    "swarmcache/engine/logic/groups.py",  # it has subclasses of its classes
    "swarmcache/engine/logic/node/torrenting/download.py",
    "swarmcache/engine/logic/node/torrenting/announcements.py",
    "swarmcache/engine/logic/node/torrenting/availability.py",
    "swarmcache/engine/logic/node/torrenting/peer_view.py",
    "swarmcache/engine/logic/node/torrenting/pickers.py",
    "swarmcache/engine/logic/node/torrenting/pace.py",
    "swarmcache/engine/logic/node/torrenting/window.py",
    "swarmcache/engine/logic/timers.py",
    "swarmcache/engine/logic/node/torrenting/upload_slots.py",
)


@pytest.mark.mypyc
@pytest.mark.timeout(900)  # the compiler needs a minute of CPU time, and shares its core in CI
@pytest.mark.slow
def test_a_compiled_simulation_has_the_same_trace(tmp_path: Path) -> None:
    if problem := compiled.missing():
        (pytest.fail if os.environ.get("CI") == "true" else pytest.skip)(problem)
    copy = compiled.compiled_copy(tmp_path, SOME_MODULES, optimization="0")
    size_bytes = 16 << 20
    command = [sys.executable, "-P", "-m", "simulations", "racks"]
    command += ["--nodes", "20", "--size", str(size_bytes), "--seed", "3", "--json"]
    environment = compiled.environment(copy) | compiled.huge_pages()
    run = subprocess.run(command, env=environment, stdout=subprocess.PIPE, check=True)

    assert {each.name.partition(".")[0] for each in copy.rglob("*.so")} >= {"download", "timers"}
    expected = SCENARIOS["racks"](ClusterSettings(20, seed=3), size_bytes, None)
    assert json.loads(run.stdout)["trace_digest"] == expected.trace_digest
    assert compiled.compiled_copy(tmp_path, SOME_MODULES, optimization="0") == copy


@pytest.mark.slow
def test_each_module_can_be_imported_once_it_is_adapted_for_the_compiler(tmp_path: Path) -> None:
    for package in compiled.PACKAGES:
        shutil.copytree(compiled.ROOT / package, tmp_path / package)
    for module in compiled.MODULES:
        compiled._adapt_for_mypyc(tmp_path / module)

    names = ", ".join(module.removesuffix(".py").replace("/", ".") for module in compiled.MODULES)
    words = [sys.executable, "-c", f"import {names}"]
    imported = subprocess.run(words, cwd=tmp_path, capture_output=True, text=True, check=False)

    assert imported.stderr == ""


def test_no_compiled_class_has_an_interpreted_subclass() -> None:
    """Python refuses to create such a subclass, so its module would fail to import."""
    names = {path.removesuffix(".py").replace("/", ".") for path in compiled.MODULES}
    for package in (swarmcache, simulations):
        for found in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            if found.name in names or found.name.endswith(".__main__"):
                continue
            for _, each in inspect.getmembers(importlib.import_module(found.name), inspect.isclass):
                above = {base.__module__ for base in each.__mro__[1:]}
                assert each.__module__ != found.name or not above & names, each
