"""Rules for the package's layout that its import contracts (see pyproject.toml) cannot express."""

import graphlib
import pkgutil
import re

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
