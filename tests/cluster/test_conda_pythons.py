"""The product under conda-forge's Pythons, whose standard library lacks names that others have."""

import ast
import io
import json
import os
import re
import subprocess
import sys
import tarfile
import tomllib
from pathlib import Path

import pytest

from tests.support.local_daemons import PACKAGE_PARENT, LocalDaemons

pytestmark = [pytest.mark.conda, pytest.mark.slow]

MAKEFILE = (PACKAGE_PARENT / "Makefile").read_text()
VERSIONS = re.search(r"^CONDA_PYTHONS = (.*)$", MAKEFILE, re.MULTILINE)[1].split()
PRINT_MISSING = """
import json, pkgutil, sys
for name in json.load(sys.stdin):
    try:
        pkgutil.resolve_name(name)
    except (ImportError, AttributeError):
        print(name)
"""


@pytest.fixture(params=VERSIONS)
def prefix(request):
    """An environment into which the Makefile has installed this checkout."""
    prefix = Path(sys.prefix, f"conda-{request.param}")
    if not (prefix / ".ready").exists():
        (pytest.fail if os.environ.get("CI") == "true" else pytest.skip)(f"no {prefix}")
    return prefix


def test_the_newest_supported_python_is_among_them():
    project = tomllib.loads((PACKAGE_PARENT / "pyproject.toml").read_text())["project"]
    supported = re.findall(r"Python :: (3\.\d+)", " ".join(project["classifiers"]))

    assert supported[-1] in VERSIONS


def test_a_swarm_reads_each_byte_from_the_file_server_once(prefix, tmp_path):
    source = tmp_path / "source"
    (source / "directory").mkdir(parents=True)
    sizes = {"file": 3 << 20, "directory/large": 2 << 20, "directory/small": 1000}
    for name, size_bytes in sizes.items():
        (source / name).write_bytes(os.urandom(size_bytes))
    with tarfile.open(source / "archive.tar.gz", "w:gz") as tar:
        tar.addfile(tarfile.TarInfo("member"), io.BytesIO())
    total_bytes = sum(path.stat().st_size for path in source.rglob("*") if path.is_file())
    command = [prefix / "bin/swarmcache"]

    def get(node, *arguments):
        line = [*command, "get", f"--socket={node.socket}", *arguments]
        output = subprocess.check_output(line, cwd=source, env={}, text=True)
        return map(Path, output.splitlines())

    with LocalDaemons(tmp_path) as local:
        tracker = local.start_tracker(command=command)
        settings = "[cache]\nmax_usage = '90%'\nmin_free = 0\n"
        nodes = [local.start_daemon(name, settings, command=command) for name in "abc"]
        for node in nodes:
            file, _ = get(node, "--strict", "file", "directory")
            (unpacked,) = get(node, "--extract", "archive.tar.gz")
            assert os.listdir(unpacked) == ["member"]
            for name in sizes:
                assert (file.parent / name).read_bytes() == (source / name).read_bytes()
        read_bytes = [node.status()["node"]["read_bytes"] for node in nodes]

    assert read_bytes == [total_bytes, 0, 0]
    assert not any("Traceback" in server.said() for server in (tracker, *nodes))


def standard_names(path):
    """The names that a file takes from the standard library, unless it tests for them."""
    tree = ast.parse(path.read_text())
    nodes = list(unconditional(tree))
    modules, names = {}, set()
    for node in nodes:
        if isinstance(node, ast.Import):
            modules |= {each.asname or each.name: each.name for each in node.names}
        elif isinstance(node, ast.ImportFrom):
            names |= {f"{node.module}.{each.name}" for each in node.names}
    for node in nodes:
        if isinstance(node, ast.Attribute) and (owner := ast.unparse(node.value)) in modules:
            names.add(f"{modules[owner]}.{node.attr}")
    names.update(modules.values())
    return {name for name in names if name.partition(".")[0] in sys.stdlib_module_names}


def unconditional(node):
    guards = r"sys\.version_info|hasattr\(|TYPE_CHECKING"
    if not (isinstance(node, ast.If | ast.IfExp) and re.search(guards, ast.unparse(node.test))):
        yield node
        for child in ast.iter_child_nodes(node):
            yield from unconditional(child)


def test_every_name_from_the_standard_library_exists(prefix):
    names = set().union(*map(standard_names, (PACKAGE_PARENT / "swarmcache").rglob("*.py")))
    assert "socket.TCP_NODELAY" in names

    missing = subprocess.check_output(
        [prefix / "bin/python", "-I", "-c", PRINT_MISSING],
        input=json.dumps(sorted(names)),
        text=True,
    )

    assert missing.split() == []
