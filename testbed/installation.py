"""An installation of the checkout like that from a wheel, made in a second and without an index."""

from __future__ import annotations

import compileall
import re
import shlex
import shutil
import sys
import sysconfig
from importlib import metadata
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[1]


def install(prefix: Path) -> None:
    """Make a venv with swarmcache and its dependencies, compiled. It works at any path."""
    packages = Path(sysconfig.get_path("purelib", "venv", {"base": str(prefix)}))
    packages.mkdir(parents=True)
    _make_programs(prefix)

    own = metadata.distribution("swarmcache")
    shutil.copytree(REPOSITORY / "swarmcache", packages / "swarmcache")
    record = packages / f"swarmcache-{own.version}.dist-info"
    record.mkdir()
    (record / "METADATA").write_text(own.read_text("METADATA") or "")

    for dependency in _dependencies(own).values():
        for name in {file.parts[0] for file in dependency.files or ()} - {"..", "__pycache__"}:
            source = Path(str(dependency.locate_file(name)))
            if source.is_dir():
                shutil.copytree(source, packages / name, dirs_exist_ok=True)
            else:
                shutil.copy2(source, packages / name)
    compileall.compile_dir(packages, quiet=2)


def _make_programs(prefix: Path) -> None:
    python = Path(sys.executable).resolve()
    (prefix / "pyvenv.cfg").write_text(
        f"home = {python.parent}\ninclude-system-site-packages = false\n"
    )

    (prefix / "bin").mkdir()
    shutil.copy(REPOSITORY / "bin/swarmcache", prefix / "bin")
    # A script instead of the usual link, because sshfs may reject absolute links.
    (prefix / "bin/python").write_text(
        f'#!/bin/bash -p\nexec -a "$0" {shlex.quote(str(python))} "$@"\n'
    )
    for program in (prefix / "bin").iterdir():
        program.chmod(0o755)


def _dependencies(root: metadata.Distribution) -> dict[str, metadata.Distribution]:
    """The installed distributions that one requires without extras, also indirectly, by name."""
    found: dict[str, metadata.Distribution] = {}
    for requirement in root.requires or ():
        if re.search(r"\bextra\b", requirement):
            continue
        name = re.split(r"[^\w.-]", requirement)[0]
        for distribution in metadata.distributions(name=name):  # none, if for another platform
            found |= {distribution.name: distribution, **_dependencies(distribution)}
    return found
