"""Rules for the package's layout that its import contracts (see pyproject.toml) cannot express."""

import ast
import graphlib
import pkgutil
import re
from collections import defaultdict

import grimp
import pytest

import swarmcache
from testbed.box import REPOSITORY

PACKAGE = REPOSITORY / "swarmcache"


@pytest.mark.slow
def test_no_module_imports_itself_through_others():
    """The contracts ignore the imports at the named places, and so the cycles through them."""
    graph = grimp.build_graph("swarmcache", cache_dir=None)
    modules = graph.modules - {"swarmcache"}
    imports = {each: graph.find_modules_directly_imported_by(each) & modules for each in modules}

    assert set(graphlib.TopologicalSorter(imports).static_order()) == modules


def test_no_module_hides_a_public_name():
    """Importing a module ``swarmcache.cp`` would replace the function of that name."""
    modules = {module.name for module in pkgutil.iter_modules([str(PACKAGE)])}

    assert modules & set(swarmcache.__all__) == {"aio"}


@pytest.mark.slow
def test_the_modules_that_docstrings_and_design_pages_name_exist():
    folders = ("swarmcache", "simulations", "tests", "testbed", "benchmarks")
    files = [file for folder in folders for file in (REPOSITORY / folder).glob("**/*.py")]
    endings = {"/".join(file.parts[n:]) for file in files for n in range(len(file.parts))}

    texts = [*PACKAGE.glob("**/*.py"), *(REPOSITORY / "docs/internals").glob("*.md")]
    missing = {
        (text.name, name)
        for text in texts
        for name in re.findall(r"`(?:\.*/)?([\w/]+\.py)`", text.read_text())
        if name not in endings
    }

    assert missing == set()


def _public_classes(tree):
    names = (node.name for node in tree.body if isinstance(node, ast.ClassDef))
    return {name for name in names if not name.startswith("_")}


@pytest.mark.slow
def test_the_classes_that_a_feature_defines_or_imports_have_different_names():
    """Each folder of ``engine/``, ``inputs/`` and ``tools/`` counts as a feature.

    ``engine/wire/`` does not: it has the formats of all features, each in a module of its own.
    """
    trees = {
        file.relative_to(REPOSITORY).with_suffix("").parts: ast.parse(file.read_text())
        for file in PACKAGE.glob("**/*.py")
    }
    classes = {".".join(parts): _public_classes(tree) for parts, tree in trees.items()}

    modules = defaultdict(set)  # by feature and name of a class
    for parts, tree in trees.items():
        feature = parts[1:3] if parts[1] in ("engine", "inputs", "tools") else parts[1:2]
        if feature == ("engine", "wire"):
            continue
        for name in _public_classes(tree):
            modules[feature, name].add(".".join(parts))
        for node in ast.walk(tree):
            if isinstance(node, ast.ImportFrom):
                for name in {alias.name for alias in node.names} & classes.get(node.module, set()):
                    modules[feature, name].add(node.module)

    assert {key: found for key, found in modules.items() if len(found) > 1} == {}
