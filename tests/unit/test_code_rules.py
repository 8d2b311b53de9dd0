"""Code rules that ruff and import-linter (see pyproject.toml) cannot express."""

import ast
import re
import sys

import pytest

from testbed.box import REPOSITORY

FUNCTION_LINES_MAX = 70
LINE_COLUMNS_MAX = 100

# Besides the folders named "logic".
STATE_MACHINES = ("engine.wire", "store.index.steady_clock")
IMPURE_BUILTINS = {"__import__", "eval", "exec", "input", "open", "print"}
# Conda builds its Python for glibc 2.17, which has none of these. RHEL 8 lacks some.
NOT_PORTABLE = {"copy_file_range", "memfd_create", "pidfd_open", "pidfd_send_signal", "P_PIDFD"}
# The path of a cache hit. At module level these import only each other and the standard library.
HIT_MODULES = {
    "cf",
    "tools.cf",
    "tools.cf.main",
    "tools.cf.config",
    "tools.cf.output",
    "cli",
    "engine",
    "engine.client",
    "engine.client.daemon_client",
    "engine.client.files.exchanges",
    "engine.client.local_socket",
    "engine.client.answers",
    "engine.client.files.messages",
    "engine.client.request",
    "engine.client.route",
    "engine.commands",
    "engine.commands.get.main",
    "engine.commands.fast_parser",
    "errors",
    "system.console",
    "system.lazy_imports",
    "values.locations",
    "values.protocol_numbers",
    "system.socket_owners",
    "values.text_files",
}
HIT_IMPORTS = {f"swarmcache.{module}" for module in HIT_MODULES - {"engine"}}
HIT_IMPORTS |= sys.stdlib_module_names
# Folders of tests with helper modules of their own, and the folders that may import those.
KITS = {
    "tests.compat": ["tests.compat"],
    "tests.file_systems": ["tests.file_systems", "tests.cluster.file_systems"],
    "tests.generated_jobs": ["tests.generated_jobs"],
    "tests.mutation": ["tests.mutation"],
}


def imported_by(node):
    if isinstance(node, ast.ImportFrom):
        return [f"{node.module}.{alias.name}" for alias in node.names]
    return [alias.name for alias in node.names] if isinstance(node, ast.Import) else []


def is_within(name, packages):
    return any(f"{name}.".startswith(f"{package}.") for package in packages)


def violations(module, source):
    """The names that a module of swarmcache uses although it must not."""
    tree = ast.parse(source)
    nodes = list(ast.walk(tree))
    found = {node.attr for node in nodes if isinstance(node, ast.Attribute)} & NOT_PORTABLE
    if "logic" in module.split(".") or is_within(module, STATE_MACHINES):
        called = [node.func for node in nodes if isinstance(node, ast.Call)]
        found |= {each.id for each in called if isinstance(each, ast.Name)} & IMPURE_BUILTINS
        imports = {name for node in nodes for name in imported_by(node)}
        found |= {name for name in imports if is_within(name, ["random"])} - {"random.Random"}
    if module in HIT_MODULES:
        imports = {name for node in tree.body for name in imported_by(node)}
        found |= {name for name in imports if not is_within(name, HIT_IMPORTS)}
    return found


def needless_dataclasses(source):
    """The dataclasses that a Struct can replace. One with a base class may inherit its reason."""
    return [
        node.name
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.ClassDef)
        and any("dataclass" in ast.unparse(each) for each in node.decorator_list)
        and not node.bases
        and not re.search(r"field\(.*\b(compare|repr|init)=False", ast.unparse(node))
    ]


def forbidden_test_imports(module, source):
    """What a module of the tests imports from tests, or from helpers outside ``tests/support/``."""
    helpers = ["tests.support", *(kit for kit, users in KITS.items() if is_within(module, users))]
    imports = {name for node in ast.walk(ast.parse(source)) for name in imported_by(node)}
    return {
        name
        for name in imports
        if is_within(name, ["tests"])
        and (not is_within(name, helpers) or re.search(r"\.(test_|conftest\b)", name))
    }


def too_long(source):
    """Functions (with docstring, without decorators) and lines that exceed their limits."""
    functions = [
        node.name
        for node in ast.walk(ast.parse(source))
        if isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef))
        and node.end_lineno - node.lineno + 1 > FUNCTION_LINES_MAX
    ]
    lines = enumerate(source.splitlines(), 1)
    return functions + [f"line {number}" for number, line in lines if len(line) > LINE_COLUMNS_MAX]


@pytest.mark.slow
def test_no_module_uses_a_forbidden_name():
    package = REPOSITORY / "swarmcache"
    found = {}
    for file in package.glob("**/*.py"):
        module = ".".join(file.relative_to(package).with_suffix("").parts).removesuffix(".__init__")
        source = file.read_text()
        found[module] = violations(module, source) | set(needless_dataclasses(source))

    assert found.keys() >= {*HIT_MODULES, *STATE_MACHINES}
    assert {module: names for module, names in found.items() if names} == {}


@pytest.mark.slow
def test_tests_share_helpers_only_through_support():
    found = {}
    for file in (REPOSITORY / "tests").glob("**/*.py"):
        module = ".".join(file.relative_to(REPOSITORY).with_suffix("").parts)
        found[module] = forbidden_test_imports(module, file.read_text())

    assert "tests.conftest" in found
    assert {module: names for module, names in found.items() if names} == {}


@pytest.mark.slow
def test_functions_and_lines_are_short():
    folders = ("swarmcache", "simulations", "tests", "testbed", "benchmarks")
    files = [file for folder in folders for file in (REPOSITORY / folder).glob("**/*.py")]

    assert {file: found for file in files if (found := too_long(file.read_text()))} == {}


@pytest.mark.parametrize(
    ("module", "source", "names"),
    [
        ("engine.logic.node.download", "import random", {"random"}),
        ("engine.logic.node.download", "from random import Random, choice", {"random.choice"}),
        ("engine.logic.node.download", "print(open('file'))", {"print", "open"}),
        ("peer", "print(os.memfd_create('name'))", {"memfd_create"}),
        (
            "engine.client.files.exchanges",
            "import socket\nfrom swarmcache.errors import NotCached",
            set(),
        ),
        ("engine.client.files.exchanges", "import msgspec", {"msgspec"}),
        (
            "engine.client.files.exchanges",
            "from swarmcache.engine.config import load",
            {"swarmcache.engine.config.load"},
        ),
        (
            "engine.client.files.exchanges",
            "def f():\n    from swarmcache.engine.config import load",
            set(),
        ),
        ("engine.commands.get.main", "if TYPE_CHECKING:\n    import msgspec", set()),
    ],
)
def test_a_forbidden_name_is_found(module, source, names):
    assert violations(module, source) == names


@pytest.mark.parametrize(
    ("module", "source", "is_forbidden"),
    [
        ("tests.unit.test_a", "from tests.support.trees import put", False),
        ("tests.unit.test_a", "from tests.unit.test_b import Bench", True),
        ("tests.unit.test_a", "def f():\n    import tests.conftest", True),
        ("tests.unit.test_a", "from tests.compat.releases import since", True),
        ("tests.compat.test_a", "from tests.compat.releases import since", False),
        ("tests.compat.test_a", "from tests.compat import test_b", True),
        ("tests.compat.test_a", "from tests.compat.conftest import release", True),
    ],
)
def test_an_import_from_another_test_is_found(module, source, is_forbidden):
    assert bool(forbidden_test_imports(module, source)) == is_forbidden


def test_a_dataclass_needs_a_field_that_a_struct_cannot_have():
    record = "@dataclass(frozen=True)\nclass Keys:\n    secret: str"

    assert needless_dataclasses(record) == ["Keys"]
    assert needless_dataclasses(record + " = field(repr=False)") == []


def test_a_long_function_and_a_long_line_are_found():
    function = "def f():\n" + "    pass\n" * FUNCTION_LINES_MAX

    assert too_long(function) == ["f"]
    assert too_long(function.removesuffix("    pass\n")) == []
    assert too_long("x" * 101 + "\n" + "x" * 100) == ["line 1"]
