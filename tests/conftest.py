"""Shared fixtures, the order of test modules, and the skipping of tests that need root."""

from __future__ import annotations

import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Generator, Iterator, Sequence
from itertools import chain, zip_longest
from pathlib import Path

import pytest
from execnet import XSpec
from hypothesis import find, settings, strategies

from swarmcache.engine.client import local_socket
from swarmcache.store.cache_directory.cache_dir import CacheDir
from swarmcache.system.service.start_up import lasting_imports
from swarmcache.system.workers import pool
from testbed import no_cloud
from testbed.box import REPOSITORY, missing
from tests.support.disk_helpers import open_cache

pytest_plugins = ["tests.support.nfs"]
# So that a failed assertion in a bench shows its values, as one in a test does.
pytest.register_assert_rewrite(
    *(f"tests.support.{name}" for name in ("directories", "engine", "inputs", "run", "writeback"))
)
collect_ignore = ["large"]  # unless it is named, as by "make test-large"

# No deadlines: on a shared machine, the duration of an example says nothing about the code.
settings.register_profile("swarmcache", deadline=None, derandomize=True)
settings.register_profile("fresh", deadline=None, derandomize=False)  # --hypothesis-profile=fresh
settings.load_profile("swarmcache")

# aiohttp reads all certificates of the machine when it is imported, and the tests start hundreds of
# servers. None of them uses TLS.
os.environ["SSL_CERT_FILE"] = os.devnull
# swarmcache distrusts a directory that its group may write, and other users must read what the
# tests make. A test about the umask sets its own.
os.umask(0o022)
no_cloud.isolate()

LONG_FOLDERS = ("cluster", "simulation", "faults", "integration")
# The first words of the modules that take minutes, mostly in a guest or in Slurm's jobs.
LONGEST = ("test_nfs", "test_run", "test_swarm", "test_systemd")
# The shell is process 1, and reaps the orphans.
IN_PID_NAMESPACE = (
    *("unshare", "--pid", "--fork", "--kill-child", "--mount-proc"),
    *("sh", "-c", '"$@"; exit', "sh"),
)


def pytest_addoption(parser: pytest.Parser) -> None:
    """Options that make the open-ended tests longer."""
    parser.addoption(
        "--races", type=int, default=200, help="uses of cached files while others are evicted"
    )


@pytest.hookimpl(tryfirst=True)  # Before pytest chooses the directory for tmp_path.
def pytest_sessionstart() -> None:
    """A script's background job ignores SIGINT, and so would each program that a test sends it."""
    signal.signal(signal.SIGINT, signal.default_int_handler)


def pytest_configure(config: pytest.Config) -> None:
    """Keep a long user name out of ``tmp_path``: the path of a socket has at most 107 bytes."""
    if config.option.basetemp is None and os.geteuid() != 0:
        directory = tempfile.TemporaryDirectory(prefix="pytest-", ignore_cleanup_errors=True)
        config.add_cleanup(directory.cleanup)
        config.option.basetemp = directory.name


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_setupnodes(specs: Sequence[XSpec]) -> None:
    """Give each worker a PID namespace of its own, if this user may.

    Root's daemons read the mappings of all processes that they see. The guest of another worker has
    tens of thousands, so that an ``ls`` beside it would take many seconds.
    """
    probe = [*IN_PID_NAMESPACE, "true"]
    if shutil.which(probe[0]) and not subprocess.call(probe, stderr=subprocess.DEVNULL):
        for spec in specs:
            spec.python = shlex.join([*IN_PID_NAMESPACE, sys.executable])


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Keep the garbage collector from scanning the modules and collected tests again and again."""
    # On first use, hypothesis asks the collector what refers to its generator, and warns if nothing
    # does. The collector does not search frozen objects, so that use comes before the freeze.
    find(strategies.none(), lambda _: True)

    with lasting_imports():
        return (yield)


@pytest.hookimpl(trylast=True)  # After -m and -k have deselected tests.
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    _order_modules(items)
    _skip_box_tests_if_unavailable(items)
    if os.geteuid() != 0:
        for item in (item for item in items if item.get_closest_marker("as_root")):
            item.add_marker(pytest.mark.skip(reason="needs root"))


def _order_modules(items: list[pytest.Item]) -> None:
    """Start the long modules first, so that no worker is left with one at the end.

    The folders alternate, so that cluster tests, which mostly wait, run beside CPU-bound ones.
    Unit tests are short and fill the gaps at the end.
    """
    modules = list(dict.fromkeys(item.path for item in items))
    modules.sort(key=lambda path: _folder(path) != "cluster" or not path.stem.startswith(LONGEST))
    folders = [[path for path in modules if _folder(path) == name] for name in LONG_FOLDERS]
    first = filter(None, chain.from_iterable(zip_longest(*folders)))
    rank = {path: index for index, path in enumerate(dict.fromkeys([*first, *modules]))}
    items.sort(key=lambda item: rank[item.path])


def _folder(path: Path) -> str:
    """The folder below tests/ or benchmarks/."""
    return path.relative_to(REPOSITORY).parts[1]


def _skip_box_tests_if_unavailable(items: list[pytest.Item]) -> None:
    """Skip the tests marked "box", with the reason. In CI they fail instead."""
    box_items = [item for item in items if item.get_closest_marker("box")]
    if not box_items or os.environ.get("CI") == "true":
        return
    reasons = "; ".join(missing())
    if reasons:
        for item in box_items:
            item.add_marker(pytest.mark.skip(reason=f"no cluster in a box: {reasons}"))


@pytest.fixture(autouse=True)
def _no_settings_in_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the developer's SWARMCACHE_* variables out of the tests."""
    for variable in os.environ:
        if variable.startswith("SWARMCACHE_"):
            monkeypatch.delenv(variable)


@pytest.fixture(autouse=True)
def _no_swarms_of_others(monkeypatch: pytest.MonkeyPatch) -> None:
    """A client without a daemon takes any swarm of its user, such as that of a parallel test."""
    monkeypatch.setattr(local_socket, "SWARMS_DIRS", ())


@pytest.fixture(autouse=True)
def _no_file_workers_of_earlier_tests() -> None:
    """They would make system calls that this test may watch."""
    pool._pool_of.cache_clear()


@pytest.fixture
def root() -> Iterator[Path]:
    """The path for a new cache directory, on a real disk, that every user can reach."""
    above = Path(tempfile.mkdtemp(dir="/var/tmp", prefix="swarmcache-test-"))
    above.chmod(0o755)
    yield above / "cache"
    shutil.rmtree(above)


@pytest.fixture
def cache(root: Path) -> Iterator[CacheDir]:
    cache = open_cache(root)
    yield cache
    cache.close()


@pytest.fixture
def user_namespaces():
    if subprocess.run(["unshare", "-Urm", "true"], check=False).returncode:
        (pytest.fail if os.environ.get("CI") == "true" else pytest.skip)("no user namespaces")


@pytest.fixture
def overlapping(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make ``side_by_side`` start its helpers at once, however fast the disk is."""
    monkeypatch.setattr("swarmcache.system.side_by_side._Loop.work_until_slow", lambda _: None)
