"""``swarmcache cf`` as CacheManager's callers use it, with real processes and pipes."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest

import swarmcache
from swarmcache.engine.wire.local import Answer as DaemonAnswer
from swarmcache.engine.wire.local import Cached, Original, Progress
from swarmcache.tools.cf.install import install
from tests.support.scripted_daemon import Asked, ScriptedDaemon, caching_in

PACKAGE_PARENT = Path(swarmcache.__file__).parent.parent
COMMAND = [
    sys.executable,
    "-c",
    f"import sys; sys.path.insert(0, {str(PACKAGE_PARENT)!r})\n"
    "from swarmcache.cli import main; sys.exit(main())",
    "cf",
]


@pytest.fixture
def run_dir(tmp_path: Path) -> Path:
    directory = tmp_path / "run"
    directory.mkdir(mode=0o700)
    return directory


@pytest.fixture
def daemon(
    run_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[ScriptedDaemon]:
    monkeypatch.setenv("HOME", str(tmp_path))
    with ScriptedDaemon(run_dir, caching_in(tmp_path / "cache")) as daemon:
        monkeypatch.setenv("SWARMCACHE_SOCKET", str(daemon.path))
        yield daemon


@pytest.fixture
def no_daemon(run_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """An environment in which no daemon is listening."""
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("SWARMCACHE_SOCKET", str(run_dir / "daemon.sock"))


@pytest.fixture
def source(tmp_path: Path) -> Path:
    file = tmp_path / "source.hdf"
    file.write_bytes(b"content of the source")
    return file


def run(
    *words: str | bytes | Path,
    cwd: Path | None = None,
    env: dict[str, str] | None = None,
    command: list[str] = COMMAND,
) -> subprocess.CompletedProcess[bytes]:
    return subprocess.run(
        [*command, *words], capture_output=True, cwd=cwd, env=env, timeout=60, check=False
    )


def copy_of(tmp_path: Path, source: Path | bytes) -> bytes:
    return bytes(tmp_path / "cache/user") + bytes(source)


def lines(done: subprocess.CompletedProcess[bytes]) -> list[str]:
    return done.stderr.decode().splitlines()


# --- output ---------------------------------------------------------------------------------------


def test_one_path_goes_to_stdout_and_the_old_texts_to_stderr(
    daemon: ScriptedDaemon, source: Path, tmp_path: Path
) -> None:
    first, second = run(source), run(source)

    assert (first.returncode, first.stdout) == (0, copy_of(tmp_path, source) + b"\n")
    assert lines(first) == [f"LOG: request: {source}", f"LOG: copied peers:{source}"]
    assert (second.returncode, second.stdout) == (0, first.stdout)
    assert lines(second) == [f"LOG: request: {source}", "LOG: using existing file"]


@pytest.mark.parametrize(
    ("progress", "cached", "logged"),
    [
        (
            Progress(9, 0, 0, 0, 0),
            Cached(b"", False, 0, 21),
            ["LOG: start copying {}", "LOG: copied {}"],
        ),
        (
            Progress(9, 0, 0, 0, 0, waiting_for="any text", waiting_for_slot=True),
            Cached(b"", False, 11, 10),
            ["LOG: start copying {}", "LOG: no copy slot available. waiting", "LOG: copied {}"],
        ),
        (
            Progress(9, 0, 0, 0, 0, joined=True),
            Cached(b"", False, 21, 0),
            ["LOG: file transfer in progress. wait", "LOG: using existing file"],
        ),
    ],
)
def test_a_transfer_is_logged_in_the_old_wording(
    run_dir: Path,
    source: Path,
    tmp_path: Path,
    no_daemon: None,
    progress: Progress,
    cached: Cached,
    logged: list[str],
) -> None:
    cached.path = bytes(source)

    with ScriptedDaemon(run_dir, lambda _: [progress, progress, cached]):
        done = run(source)

    assert (done.returncode, done.stdout) == (0, bytes(source) + b"\n")
    assert lines(done)[1:] == [text.format(source) for text in logged]


def test_the_name_is_resolved(daemon: ScriptedDaemon, source: Path, tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to(source)
    (tmp_path / "sub").mkdir()

    for name in ("link", "sub/../source.hdf", "./source.hdf"):
        assert run(name, cwd=tmp_path).stdout == copy_of(tmp_path, source) + b"\n"


@pytest.mark.parametrize("kind", ["missing", "directory", "fifo"])
def test_a_non_file_is_reported_and_printed_with_exit_code_1(
    daemon: ScriptedDaemon, tmp_path: Path, kind: str
) -> None:
    path = tmp_path / kind
    if kind == "directory":
        path.mkdir()
    elif kind == "fifo":
        os.mkfifo(path)

    done = run(path)

    assert (done.returncode, done.stdout) == (1, bytes(path) + b"\n")
    assert lines(done)[1:] == [f"ERROR: file not found '{path}'"]


def test_without_a_daemon_the_original_is_printed_with_exit_code_0(
    no_daemon: None, source: Path
) -> None:
    done = run(source)

    assert (done.returncode, done.stdout) == (0, bytes(source) + b"\n")
    assert lines(done)[1].startswith("ERROR: no daemon answers")
    assert lines(done)[2:] == ["ERROR: cannot connect to server"]


def test_a_fallback_is_logged_with_its_reason(run_dir: Path, source: Path, no_daemon: None) -> None:
    reason = "not enough free space: it needs 9 bytes"
    with ScriptedDaemon(run_dir, lambda _: [Original(reason)]):
        done = run(source)

    assert (done.returncode, done.stdout) == (0, bytes(source) + b"\n")
    assert lines(done)[1:] == [f"LOG: {reason}", "LOG: no local cache available"]


@pytest.mark.slow
def test_cf_strict_exits_3_for_an_uncached_path(
    no_daemon: None, source: Path, daemon_config: Path
) -> None:
    environment = {**os.environ, "SWARMCACHE_CONFIG": str(daemon_config)}

    assert run(source, env=environment).returncode == 3
    assert run(source, env={**environment, "SWARMCACHE_CF__STRICT": "0"}).returncode == 0


@pytest.fixture
def daemon_config(tmp_path: Path) -> Path:
    file = tmp_path / "config.toml"
    file.write_text("[cf]\nstrict = true\n")
    return file


@pytest.mark.parametrize("words", [["--help"], ["-V"], [], ["-cp", "S"], ["--config"], ["-ll"]])
def test_modes_without_a_path_leave_stdout_empty_and_exit_1(words: list[str]) -> None:
    done = run(*words)

    assert (done.returncode, done.stdout) == (1, b"")
    assert done.stderr


@pytest.mark.slow
def test_the_command_is_listed_and_has_its_own_help() -> None:
    listed = run("--help", command=COMMAND[:-1])

    assert b"CacheManager's client" in listed.stdout
    assert b"install-cf" in listed.stdout
    assert run("-h").stderr.startswith(b"usage: cf [OPTIONS] FILE")


def test_unknown_options_and_surplus_files_only_warn(
    daemon: ScriptedDaemon, source: Path, tmp_path: Path
) -> None:
    done = run("--frobnicate", source, "other", "-m", "2")

    assert (done.returncode, done.stdout) == (0, copy_of(tmp_path, source) + b"\n")
    assert lines(done)[:3] == [
        "WARN: unknown option: '--frobnicate'",
        "WARN: -m has no meaning any more: all copies are used",
        "WARN: ignored: 'other'",
    ]


def test_ping_reports_whether_a_daemon_runs(
    daemon: ScriptedDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert run("--ping").returncode == 0
    monkeypatch.setenv("SWARMCACHE_SOCKET", "/nowhere/daemon.sock")
    assert run("--ping").returncode == 1


def test_cmclient_is_read_and_obsolete_keys_are_reported(
    daemon: ScriptedDaemon, source: Path, tmp_path: Path
) -> None:
    (tmp_path / ".cmclient").write_text('MASTER_HOST = "old"\nMIN_AGE = 86400\n')

    done = run(source)

    assert done.returncode == 0
    assert lines(done)[0] == (
        f"WARN: {tmp_path}/.cmclient: no meaning any more, see the daemon's settings:"
        " MASTER_HOST, MIN_AGE"
    )


# --- -d ------------------------------------------------------------------------------------------


def test_d_prints_where_a_file_may_be_written_and_needs_neither_daemon_nor_file(
    no_daemon: None, tmp_path: Path
) -> None:
    (tmp_path / ".cmclient").write_text(f'CACHE_DIR = "{tmp_path}/local/$(USER)"\n')

    done = run("-d", "out/lattice.cache.1", cwd=tmp_path)

    path = Path(os.fsdecode(done.stdout.removesuffix(b"\n")))
    assert done.returncode == 0
    assert path.is_relative_to(tmp_path / "local")
    assert str(path).endswith(f"{tmp_path}/out/lattice.cache.1")
    path.write_text("can be written")


def test_d_refuses_a_relative_name_in_a_deleted_directory(no_daemon: None, tmp_path: Path) -> None:
    (tmp_path / ".cmclient").write_text(f"CACHE_DIR = {tmp_path}/local\n")
    (tmp_path / "gone").mkdir()
    in_directory = ["sh", "-c", 'cd "$0" && rmdir "$0" && "$@"', str(tmp_path / "gone")]

    done = run("-d", "file", command=[*in_directory, *COMMAND])

    assert (done.returncode, done.stdout) == (0, b"file\n")
    assert "there is no current directory" in lines(done)[0]
    assert {path.name for path in tmp_path.iterdir()} == {".cmclient", "run"}


def test_d_prints_the_original_path_if_others_can_write_the_directory(
    no_daemon: None, tmp_path: Path
) -> None:
    (tmp_path / "open").mkdir()
    (tmp_path / "open").chmod(0o777)
    (tmp_path / ".cmclient").write_text(f"CACHE_DIR = {tmp_path}/open/mine\n")

    done = run("-d", tmp_path / "file")

    assert (done.returncode, done.stdout) == (0, bytes(tmp_path / "file") + b"\n")
    assert "may be written by others" in lines(done)[0]


@pytest.mark.slow
def test_d_without_a_daemon_avoids_a_cache_directory_that_others_can_write(
    no_daemon: None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A daemon checks its directories at start-up. The default is below /var/tmp, where another
    user may have created it."""
    monkeypatch.setenv("SWARMCACHE_CACHE__DIR", str(tmp_path / "place/cache"))
    (tmp_path / "place").mkdir()

    mine = run("-d", tmp_path / "file")
    (tmp_path / "place").chmod(0o777)
    done = run("-d", tmp_path / "file")

    path = Path(os.fsdecode(mine.stdout.removesuffix(b"\n")))
    assert path.is_relative_to(tmp_path / "place/cache") and path.parent.is_dir()
    assert (done.returncode, done.stdout) == (0, bytes(tmp_path / "file") + b"\n")
    assert "may be written by others" in lines(done)[0]


def test_d_prints_the_checked_directory_not_a_symlink_to_it(
    no_daemon: None, tmp_path: Path
) -> None:
    """In a directory like /tmp, the symlink may belong to another user."""
    mine, link = tmp_path / "mine", tmp_path / "sticky/me"
    for directory in (mine, link.parent):
        directory.mkdir()
    link.parent.chmod(0o1777)
    link.symlink_to(mine)
    (tmp_path / ".cmclient").write_text(f"CACHE_DIR = {link}\n")

    done = run("-d", tmp_path / "file")

    assert (done.returncode, done.stdout) == (0, bytes(mine) + bytes(tmp_path / "file") + b"\n")


# --- invocation -----------------------------------------------------------------------------------


@pytest.fixture
def prefix(tmp_path: Path) -> Path:
    """A prefix like /usr/local, with a name that needs quoting in a shell script."""
    install(tmp_path / "usr $local")
    return tmp_path / "usr $local"


@pytest.mark.slow
@pytest.mark.parametrize("how", ["path", "PATH", "by another name"])
def test_it_is_called_by_its_path_or_found_in_path(
    daemon: ScriptedDaemon, source: Path, tmp_path: Path, prefix: Path, how: str
) -> None:
    """RASR always passes "cf" as argv[0]. The job's PYTHON* variables must have no effect."""
    socket = {"SWARMCACHE_SOCKET": str(daemon.path)}
    hostile = {"PYTHONPATH": str(tmp_path), "PYTHONHOME": "/nowhere", "PYTHONSTARTUP": "x"}
    (tmp_path / "os.py").write_text("raise SystemExit('the wrong module')")
    environment = {**socket, **hostile, "PATH": f"{prefix}/bin:/usr/bin:/bin"}
    executable: str | Path = {
        "path": prefix / "cache-manager/cf",
        "PATH": Path("cf"),
        "by another name": prefix / "bin/cf",
    }[how]

    done = subprocess.run(
        ["sh", "-c", '"$0" "$1"', executable, source],
        capture_output=True,
        env=environment,
        cwd=tmp_path,
        check=False,
    )
    renamed = subprocess.run(
        ["cf", source],
        executable=prefix / "cache-manager/cf",
        capture_output=True,
        env=environment,
        check=False,
    )

    for each in (done, renamed):
        assert (each.returncode, each.stdout) == (0, copy_of(tmp_path, source) + b"\n"), each.stderr


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", [b"not-\xff-utf8", b"with space", b"-dash", b"--", b"$(touch evil)", b"a;b `c`"]
)
@pytest.mark.parametrize("environment", [{}, {"LANG": "C", "LC_ALL": "C"}])
def test_any_name_will_do_and_no_variable_is_needed(
    daemon: ScriptedDaemon,
    tmp_path: Path,
    prefix: Path,
    name: bytes,
    environment: dict[str, str],
) -> None:
    path = bytes(tmp_path) + b"/" + name
    Path(os.fsdecode(path)).write_text("1")
    before = sorted(os.listdir(tmp_path))

    done = run(
        "--",
        name,
        cwd=tmp_path,
        env={**environment, "SWARMCACHE_SOCKET": str(daemon.path)},
        command=[str(prefix / "cache-manager/cf")],
    )

    assert (done.returncode, done.stdout) == (0, copy_of(tmp_path, path) + b"\n"), done.stderr
    assert sorted({*os.listdir(tmp_path)} - {"cache"}) == before


@pytest.mark.slow
def test_it_works_with_an_empty_environment(source: Path, prefix: Path) -> None:
    done = run(source, env={}, command=[str(prefix / "cache-manager/cf")], cwd=Path("/"))

    assert done.returncode == 0
    assert os.path.samefile(done.stdout.removesuffix(b"\n"), source) or done.stdout.endswith(
        bytes(source) + b"\n"
    )


def test_without_its_python_it_prints_the_original(source: Path, tmp_path: Path) -> None:
    install(tmp_path / "local")
    program = tmp_path / "local/cache-manager/cf"
    program.write_text(program.read_text().replace(sys.executable, "/nowhere/python"))
    (tmp_path / "link").symlink_to(source)

    done = run("link", cwd=tmp_path, command=[str(program)])
    missing = run("nothing", cwd=tmp_path, command=[str(program)])

    assert (done.returncode, done.stdout) == (0, bytes(source) + b"\n")
    assert b"run swarmcache install-cf again" in done.stderr
    assert (missing.returncode, missing.stdout) == (1, b"")


# --- pipes ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("command", [COMMAND, [*COMMAND[:-1], "get"]], ids=["cf", "get"])
def test_stdin_is_not_read_and_stdout_ends_with_the_process(
    daemon: ScriptedDaemon, source: Path, tmp_path: Path, command: list[str]
) -> None:
    """RASR reads until end of file, so a child that inherited the pipe would block it."""
    with subprocess.Popen(
        [*command, str(source)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
    ) as process:
        assert process.stdout is not None
        assert process.wait(timeout=30) == 0
        fd = process.stdout.fileno()
        os.set_blocking(fd, False)

        assert os.read(fd, 1 << 16) == copy_of(tmp_path, source) + b"\n"
        assert os.read(fd, 1) == b""  # raises BlockingIOError while any writer is left
    assert daemon.path.exists()


def test_stderr_need_not_be_read(run_dir: Path, source: Path, no_daemon: None) -> None:
    reading, writing = os.pipe()
    os.close(reading)

    done = subprocess.run([*COMMAND, source], stdout=subprocess.PIPE, stderr=writing, check=False)
    os.close(writing)

    assert (done.returncode, done.stdout) == (0, bytes(source) + b"\n")


def test_streams_may_be_closed(daemon: ScriptedDaemon, source: Path, tmp_path: Path) -> None:
    done = subprocess.run(
        ["sh", "-c", '"$@" <&- 2>&-', "sh", *COMMAND, source], stdout=subprocess.PIPE, check=False
    )
    without_stdout = subprocess.run(
        ["sh", "-c", '"$@" >&-', "sh", *COMMAND, source], stderr=subprocess.PIPE, check=False
    )

    assert (done.returncode, done.stdout) == (0, copy_of(tmp_path, source) + b"\n")
    assert without_stdout.returncode == 1
    assert b"ERROR: cannot write the result: stdout is closed" in without_stdout.stderr


def test_a_full_disk_on_stdout_is_a_failure(daemon: ScriptedDaemon, source: Path) -> None:
    with open("/dev/full", "wb") as full:
        done = subprocess.run([*COMMAND, source], stdout=full, stderr=subprocess.PIPE, check=False)

    assert done.returncode == 1
    assert b"ERROR: cannot write the result: No space left on device" in done.stderr


def test_a_hit_imports_no_slow_modules(daemon: ScriptedDaemon, source: Path) -> None:
    run(source)
    imports = subprocess.run(
        [sys.executable, "-X", "importtime", *COMMAND[1:], source],
        capture_output=True,
        text=True,
        check=True,
    ).stderr

    modules = {line.rpartition("|")[2].strip() for line in imports.splitlines()}
    assert "swarmcache.tools.cf.main" in modules
    heavy = {"typer", "rich", "msgspec", "asyncio", "socket", "logging", "argparse"}
    assert (heavy | {"swarmcache.tools.cf.actions", "swarmcache.engine.config"}) & modules == set()


def test_a_daemon_that_disconnects_causes_a_fallback(
    run_dir: Path, source: Path, no_daemon: None
) -> None:
    def answer(_: Asked) -> Iterable[DaemonAnswer | bytes]:
        return [Progress(9, 0, 0, 0, 0), b""]  # hangs up

    with ScriptedDaemon(run_dir, answer):
        done = run(source)

    assert (done.returncode, done.stdout) == (0, bytes(source) + b"\n")
    assert lines(done)[-1] == "LOG: no local cache available"
