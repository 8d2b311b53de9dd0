"""The code archive of an installation on a read-only file server."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from testbed.box import require
from testbed.installation import install
from testbed.slow_server import SlowServer

pytestmark = [pytest.mark.box, pytest.mark.slow]

PACKAGES = "venv/lib/python{}.{}/site-packages".format(*sys.version_info)
USE = "from swarmcache.run import code_archive as archive; print(archive.use(archive.DAEMON))\n"
# What a coordinator does first. It prints whether it builds, and whether it has an archive.
START = """
import sys
from swarmcache import cli
sys.addaudithook(lambda event, _: event == "subprocess.Popen" and print("builds"))
sys.argv[1:] = ["run"]
cli._use_code_archive(sys.argv[1])
from swarmcache.run import code_archive
print("archive" if code_archive.is_in_use() else "none")
"""


class Site:
    """The file server, with an installation and a home directory."""

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        self.server = SlowServer(directory, 0, stack)
        install(self.server.backing / "venv")
        self.home = self.server.backing / "home"
        self.home.mkdir()

    def start(self, home: Path, *words: str | Path) -> subprocess.Popen[str]:
        """Start a program of the installation on a node that has cached nothing."""
        program, *arguments = words
        return (
            self.server.add_host()
            .submit(
                subprocess.Popen,
                [self.server.mount_point / "venv/bin" / program, *arguments],
                env={"HOME": str(home), "PATH": os.defpath},
                stdout=subprocess.PIPE,
                text=True,
            )
            .result()
        )

    def python(self, home: Path, script: str) -> list[str]:
        return lines_of(self.start(home, "python", "-Ic", script))


def lines_of(process: subprocess.Popen[str]) -> list[str]:
    output, _ = process.communicate()
    assert process.returncode == 0
    return output.splitlines()


def files_in(home: Path) -> list[Path]:
    return sorted((home / ".cache/swarmcache").iterdir())


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    require()
    with ExitStack() as stack:
        yield Site(tmp_path_factory.mktemp("site"), stack)


@pytest.fixture
def home(site: Site, tmp_path: Path) -> Path:
    """A home directory for one test, with a current archive."""
    assert site.python(site.home, START)[-1] == "archive"
    return shutil.copytree(site.home, tmp_path / "home")


@pytest.mark.usefixtures("home")
def test_a_later_job_needs_few_operations_and_sees_nothing_of_the_archive(
    site: Site, tmp_path: Path
) -> None:
    (tmp_path / "data").mkdir()
    (tmp_path / "data/file").write_text("data")
    run = ["swarmcache", "run", f"--cache-dir={tmp_path}", f"--mount={tmp_path}/data", "--"]
    job = ["sh", "-c", "env; ls -l /proc/$$/fd"]

    lines, counts = site.server.counting(
        lambda: lines_of(site.start(site.server.mount_point / "home", *run, *job))
    )

    # Lookups are left out, because a slow machine repeats them when the attribute cache expires.
    assert counts["open"] + counts["read"] + counts["readdir"] <= 200
    assert not [line for line in lines if line.startswith("PYTHON") or ".cache/swarmcache" in line]
    assert not [line for line in lines if "memfd" in line]


def test_archived_modules_keep_their_attributes_sources_and_data(site: Site, home: Path) -> None:
    script = """
import importlib.resources, traceback, msgspec._core, swarmcache.run.task as task
from swarmcache.values import quantities
for module in (msgspec, msgspec._core, task, quantities):
    print(module.__file__, module.__package__, module.__spec__.origin, vars(module).get("__path__"))
print(importlib.resources.files(task).joinpath("swarmcache-task").read_text())
try:
    quantities.parse_size("much")
except ValueError as error:
    print(traceback.extract_tb(error.__traceback__)[-1].line)
"""

    outcome, *archived = site.python(home, USE + script)

    assert outcome == "in use"
    assert archived == site.python(home, script)
    assert archived[-1].startswith("raise ")


def test_an_extension_module_loads_from_the_installation_if_memory_fails(
    site: Site, home: Path
) -> None:
    no_files = "import resource; resource.setrlimit(resource.RLIMIT_FSIZE, (0, 0))\n"
    script = "import blake3; print('site-packages/blake3' in open('/proc/self/maps').read())"

    assert site.python(home, USE + script) == ["in use", "False"]
    assert site.python(home, USE + no_files + script) == ["in use", "True"]


def test_after_an_upgrade_one_job_of_a_crowd_builds_and_all_run_the_new_code(
    site: Site, home: Path
) -> None:
    packages = site.server.backing / PACKAGES
    with (packages / "msgspec/__init__.py").open("a") as module:
        module.write("UPGRADED = 'new code'\n")
    (packages / "msgspec-99.dist-info").mkdir()
    script = START + "import msgspec; print(msgspec.UPGRADED)"

    crowd = [site.start(home, "python", "-Ic", script) for _ in range(3)]

    waiter = ["archive", "new code"]
    assert sorted(map(lines_of, crowd)) == [waiter, waiter, ["builds", *waiter]]
    assert len(files_in(home)) == 1
    shutil.copytree(home, site.home, dirs_exist_ok=True)  # spares the next test a build


@pytest.mark.parametrize(
    "damage",
    [lambda _: b"", lambda content: content[:-1], lambda content: content[:-9] + b"different"],
    ids=["empty", "cut", "changed"],
)
def test_a_corrupt_archive_is_removed(
    site: Site, home: Path, damage: Callable[[bytes], bytes]
) -> None:
    [archive] = files_in(home)
    archive.write_bytes(damage(archive.read_bytes()))

    assert site.python(home, USE) == ["missing"]
    assert files_in(home) == []


@pytest.mark.parametrize(
    "expose",
    [
        lambda archive: archive.chmod(0o620),
        lambda archive: archive.parent.chmod(0o707),
        lambda archive: os.chown(archive, 1, 1),
    ],
    ids=["writable file", "writable directory", "foreign file"],
)
def test_an_archive_that_another_user_can_write_is_not_used(
    site: Site, home: Path, expose: Callable[[Path], None]
) -> None:
    expose(*files_in(home))

    assert site.python(home, USE) == ["missing"]


def test_nothing_is_created_in_the_home_directory_of_another_user(
    site: Site, tmp_path: Path
) -> None:
    os.chown(tmp_path, 1, 1)

    assert site.python(tmp_path, START) == ["none"]
    assert os.listdir(tmp_path) == []


def test_a_hung_home_directory_does_not_block(site: Site, home: Path) -> None:
    [archive] = files_in(home)
    archive.unlink()
    os.mkfifo(archive)  # opening it waits for ever

    assert site.python(home, START) == ["none"]


def test_only_one_job_tries_to_build_on_a_full_disk(site: Site, tmp_path: Path) -> None:
    limited = "import resource; resource.setrlimit(resource.RLIMIT_FSIZE, (1000, 1000))\n" + START
    same_period = "import time; time.time = lambda: 1e9\n"

    assert site.python(tmp_path, same_period + limited) == ["builds", "none"]
    assert site.python(tmp_path, same_period + limited) == ["none"]
    assert [file.stat().st_size for file in files_in(tmp_path)] == [0]


def test_an_editable_or_local_installation_has_no_archive(site: Site, tmp_path: Path) -> None:
    (site.server.backing / "checkout").symlink_to(PACKAGES)
    editable, local = site.server.mount_point / "checkout", site.server.backing / PACKAGES

    for directory in (editable, local):
        first_in_path = f"import sys; sys.path.insert(0, {str(directory)!r})\n"
        assert site.python(tmp_path, first_in_path + START) == ["none"]
    assert os.listdir(tmp_path) == []
