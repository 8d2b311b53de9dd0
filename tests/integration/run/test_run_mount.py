"""`run --mount` on this machine. A file is a copy if its file system is read-only."""

import os
import random
import shutil
import signal
import sqlite3
import subprocess
import sys
import venv
from contextlib import closing
from pathlib import Path

import pytest

from swarmcache.run.logic.mounts import BUDGET
from testbed.box import wait_until
from tests.support.inputs.mock_hub import fill_cache
from tests.support.run.closing_report import without_report
from tests.support.run.jobs import SWARMCACHE, node, run
from tests.support.run.mounts import LARGE, crowd, originals_under, put
from tests.support.trees import age

__all__ = ["node"]  # fixture

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("user_namespaces")]


@pytest.mark.smoke
def test_each_kind_of_path_is_mounted_and_nothing_else(tmp_path):
    nfs = tmp_path / "nfs"
    put(nfs, "file", "dir/a/b", "idx.1", "idx_2", "s1.tar", "s2.tar", "x.npy", "y.npy", "listed")
    put(nfs, "other", "idx2")
    (tmp_path / "all.bundle").write_text(f"{nfs}/listed\n")
    model = {"config": b"{}", "weights": os.urandom(LARGE), "README.md": b"not downloaded"}
    fill_cache(nfs / "hub", model, without=["README.md"])
    hub = {"HF_HUB_CACHE": str(nfs / "hub"), "HF_HUB_OFFLINE": "1"}
    paths = ["nfs/file", "nfs/dir", "nfs/idx", "nfs/s*.tar", "all.bundle", "hf://org/model", "typo"]
    options = [*(f"--mount={each}" for each in paths), "--mount", "nfs/x.npy", "nfs/y.npy"]

    originals, said = originals_under(tmp_path, *options, **hub)

    assert {it for it in originals if "/refs/" not in it and "/trees/" not in it} == {
        "other",
        "idx2",
    }
    assert f"--mount: '{tmp_path}/typo': No such file" in said and said.count("--mount") == 1


@pytest.mark.parametrize("seed", range(4))
def test_a_tree_with_links_of_all_kinds_is_read_from_the_cache(tmp_path, node, seed):
    rng, nfs = random.Random(seed), tmp_path / "nfs"
    places = [nfs / each for each in ("top", "top/a", "top/a/b", "far/away/c", "far/away/c/d")]
    for place in places:
        put(place, "small")
        put(place, "large", size=LARGE)
    crowd(places[[0, 1, 3, 4][seed]])
    (nfs / "top/linked").symlink_to("../far/away/c")
    put(tmp_path, "outside", size=LARGE)
    targets = [place / name for place in places for name in ("small", "large")]
    for number, target in enumerate([*targets, tmp_path / "outside"] * 3):
        link = rng.choice(places) / f"link{number}"
        if rng.random() < 0.3:
            link.hardlink_to(target)
        else:
            link.symlink_to(rng.choice([target, os.path.relpath(target, link.parent)]))

    originals, said = originals_under(tmp_path, "--mount=nfs/top", socket=seed % 2 and node.socket)

    assert {each for each in originals if each.startswith("top/")} == set(), said


def test_what_a_job_must_write_or_cannot_copy_stays_the_original(tmp_path):
    nfs = tmp_path / "nfs"
    crowd(nfs / "set/many")
    put(nfs, "uv.lock", "s.bai", "token", "set/many/lock.mdb", "set/many/out/old")
    put(nfs, "a.lock", "mutex", size=0)
    (nfs / "token").chmod(0o600)
    nfs.chmod(0o755)
    os.mkfifo(nfs / "set/pipe")
    with closing(sqlite3.connect(nfs / "db")) as database:
        database.executescript("pragma journal_mode=wal; create table t(x)")

        originals, _ = originals_under(
            tmp_path, "--mount=nfs", "--writable=*.bai", "--writable=out"
        )

    assert originals == {
        *("a.lock", "mutex", "s.bai", "token", "db", "db-wal", "db-shm"),
        *("set/pipe", "set/many/lock.mdb", "set/many/out/old"),
    }


def test_new_files_reach_the_source_and_other_writes_fail(tmp_path):
    crowd(tmp_path / "nfs/many")
    put(tmp_path / "nfs", "few/a")
    age(tmp_path / "nfs")
    before = (tmp_path / "nfs/few/a").read_bytes()
    script = """echo 1 >../new; echo 2 >../few/new
    for each in 'echo >new' 'echo >>0.jpg' 'echo >../few/a' 'ln -f ../new ../few/a' 'rm ../few/a'
    do sh -c "$each" || echo refused; done"""
    options = [f"--cache-dir={tmp_path}/cache", f"--mount={tmp_path}/nfs"]

    done = run(tmp_path / "nfs/many", *options, "sh", "-c", script)

    assert done.stdout == "refused\n" * 5
    (notice,) = (line for line in done.stderr.splitlines() if "cannot create files" in line)
    many = tmp_path / "nfs/many"
    assert notice.endswith(f"cannot create files in {many}; to allow that, add --mount '{many}/*'")
    results = [(tmp_path / "nfs" / each).read_bytes() for each in ("new", "few/new", "few/a")]
    assert results == [b"1\n", b"2\n", before] and "saved" not in done.stderr


def test_a_venv_brings_its_base_python_and_lack_of_bytecode_is_reported(tmp_path):
    nfs, packages = tmp_path / "nfs", "lib/python3.11/site-packages"
    put(nfs / "base", "bin/python3.11", "lib/python3.11/os.py", "lib/python3.11/json/a.py")
    put(nfs, f"base/{packages}/unused.py", f"project/.venv/{packages}/toy/__init__.py")
    venv = nfs / "project/.venv"
    (venv / "pyvenv.cfg").write_text(f"home = {nfs}/base/bin\ninclude-system-site-packages = false")
    (venv / "bin").mkdir()
    (venv / "bin/python").symlink_to(nfs / "base/bin/python3.11")

    originals, said = originals_under(tmp_path, "--mount=nfs/project")
    relocated = run(tmp_path, f"--env={venv}", "echo", "nfs/project/.venv/bin/python")

    assert originals == {f"base/{packages}/unused.py"}
    assert "--mount" not in said  # the package takes the job's bytecode
    assert "has no bytecode" in relocated.stderr and "--env: the command names" in relocated.stderr


def test_rarely_read_parts_of_a_base_python_stay_originals_unless_they_are_named(tmp_path):
    nfs, library = tmp_path / "nfs", "base/lib/python3.11"
    rarely_read = {f"{library}/{name}/a" for name in ("test", "idlelib", "config-3.11-linux")}
    put(nfs, "base/bin/python3", f"{library}/os.py", f"{library}/unittest/test/a", *rarely_read)
    (nfs / library / "site-packages").mkdir()
    (nfs / "venv/bin").mkdir(parents=True)
    settings = f"home = {nfs}/base/bin\ninclude-system-site-packages = "
    (nfs / "venv/pyvenv.cfg").write_text(settings + "false")
    (nfs / "venv/bin/python").symlink_to(nfs / "base/bin/python3")

    assert originals_under(tmp_path, "--mount=nfs/venv")[0] == rarely_read
    assert originals_under(tmp_path, "--mount=nfs/venv", "--mount=nfs/base")[0] == set()
    (nfs / "venv/pyvenv.cfg").write_text(settings + "true")
    assert originals_under(tmp_path, "--mount=nfs/venv")[0] == set()


@pytest.mark.parametrize("options", ["", "--mount=nfs", "--env=venv", "--env=venv --mount=nfs"])
def test_a_second_path_that_is_taken_for_the_command_is_explained(tmp_path, options):
    put(tmp_path, "nfs/a")
    venv.create(tmp_path / "venv", symlinks=True)

    done = run(tmp_path, *options.split(), "--prefetch", "nfs/a", "OUTCAR", "--", "true")

    assert (done.returncode, done.stderr.count("cannot run OUTCAR")) == (127, 1)
    assert done.stderr.count("repeat the option before each path") == 1


@pytest.mark.parametrize("command", [["missing"], ["sh", "-c", "exit 127", "--"], ["./a", "--"]])
def test_other_failures_of_a_command_get_no_advice_on_paths(tmp_path, command):
    put(tmp_path, "a")

    done = run(tmp_path, "--mount=a", "--", *command)

    assert done.returncode in (126, 127) and "repeat the option" not in done.stderr


def test_a_job_can_replace_what_a_compiler_has_cached_in_a_package(tmp_path):
    package = tmp_path / "nfs/venv/lib/python3.11/site-packages/toy"
    put(package, "__init__.py", "__pycache__/__init__.pyc", "__pycache__/function.nbi")
    (tmp_path / "nfs/venv/pyvenv.cfg").write_text("home = /usr/bin")
    script = f"cd {package}/__pycache__; printf new >new; mv new function.nbi"

    done = run(tmp_path, "--mount=nfs/venv", "sh", "-c", script)

    assert (package / "__pycache__/function.nbi").read_bytes() == b"new", done.stderr


def test_a_package_that_is_mounted_whole_needs_bytecode_but_no_sorted_listing(tmp_path):
    package = tmp_path / "nfs/venv/lib/python3.11/site-packages/large"
    crowd(package)
    put(package, "__init__.py")
    (tmp_path / "nfs/venv/pyvenv.cfg").write_text("home = /usr/bin")

    done = run(tmp_path, "--mount=nfs/venv", "true")

    assert "has no bytecode for 1 of" in done.stderr and "sort" not in done.stderr


def test_the_command_inherits_what_it_does_without_mounts(tmp_path):
    put(tmp_path, "file")
    script = """id -u; id -g; pwd -P; umask; ulimit -a; ls /proc/self/fd
    PATH=$(sed -E 's,[^:]*/task/(bin|copy|rsync):,,g' <<<"$PATH") env | grep -v SWARMCACHE_
    grep -E '^(SigIgn|SigBlk|CapEff)' /proc/self/status; kill -USR1 $$"""

    plain, mounted = (
        run(tmp_path, option, "file", "bash", "-c", script) for option in ("--prefetch", "--mount")
    )

    assert mounted.returncode == plain.returncode == -signal.SIGUSR1
    has_user_namespace = os.geteuid() != 0
    added = ["APPTAINER_USERNS=1", "SINGULARITY_USERNS=1"] if has_user_namespace else []
    assert sorted(mounted.stdout.splitlines()) == sorted(plain.stdout.splitlines() + added)


@pytest.mark.parametrize(("program", "code"), [("false", 1), ("absent", 127), ("/etc/passwd", 126)])
def test_exec_outside_a_job_just_runs_the_command(program, code):
    assert subprocess.call([SWARMCACHE, "exec", "--", program], env={"PATH": os.defpath}) == code


def test_get_cp_and_the_api_work_inside(tmp_path):
    nfs = tmp_path / "nfs"
    put(tmp_path, "nfs/a", "other")
    (nfs / "conda-meta").mkdir()
    (tmp_path / "a.bundle").write_text(f"{nfs}/a\n")
    program = """
import swarmcache
with swarmcache.hold("nfs/a").check() as path:
    print(path, *swarmcache.iter_files(["nfs/a"]), swarmcache.get("nfs"))"""
    script = f"""swarmcache get --strict nfs/a nfs other; {sys.executable} -c '{program}'
    swarmcache cp --no-register nfs/a nfs/b; swarmcache env nfs; swarmcache get --strict a.bundle"""

    done = run(tmp_path, "--mount=nfs", "sh", "-ec", script)

    assert done.returncode == 0 and "nfs" not in without_report(done.stderr), done.stderr
    lines = done.stdout.splitlines()
    assert lines.pop(2).startswith(f"{tmp_path}/cache/")
    assert lines == [
        f"{nfs}/a",
        str(nfs),
        f"{nfs}/a {nfs}/a {nfs}",
        str(nfs),
        f"{tmp_path}/a.bundle",
    ]
    assert sorted(os.listdir(nfs)) == ["a", "b", "conda-meta"]
    assert (nfs / "b").read_bytes() == (nfs / "a").read_bytes()


def test_swarmcache_cp_keeps_a_private_mode(tmp_path, node):
    crowd(tmp_path / "nfs/many")
    put(tmp_path, "nfs/records", size=LARGE)
    (tmp_path / "nfs").chmod(0o755)
    (tmp_path / "nfs/records").chmod(0o640)

    done = run(
        tmp_path,
        "--mount=nfs",
        "swarmcache",
        "cp",
        "nfs/records",
        "nfs/many/0.jpg",
        ".",
        socket=node.socket,
    )

    assert [(tmp_path / it).stat().st_mode & 0o777 for it in ("records", "0.jpg")] == [0o640, 0o600]
    assert done.returncode == 0, done.stderr


def test_with_a_permanent_daemon_cp_keeps_the_modes_of_small_files(tmp_path, node):
    modes = {"template": 0o644, "script": 0o755, "table": 0o600, "sealed": 0o444}
    put(tmp_path / "nfs", *modes)
    for name, mode in modes.items():
        (tmp_path / "nfs" / name).chmod(mode)
    (tmp_path / "nfs").chmod(0o700)
    script = "umask 022; cp -r nfs result; ! echo >>nfs/template"

    done = run(tmp_path, "--mount=nfs", "--", "sh", "-c", script, socket=node.socket)

    assert done.returncode == 0, done.stderr
    assert {name: (tmp_path / "result" / name).stat().st_mode & 0o777 for name in modes} == modes
    assert "4 of 4 files" in done.stderr


def test_a_wholly_mounted_directory_has_the_modes_of_its_original(tmp_path, node):
    crowd(tmp_path / "nfs/many")
    (tmp_path / "nfs/many").chmod(0o2750)
    (tmp_path / "nfs/many/7.jpg").chmod(0o600)
    command = ("--mount=nfs", "--", "stat", "-c%a", "nfs/many", "nfs/many/7.jpg")

    shared, own = (run(tmp_path, *command, socket=it) for it in (node.socket, None))

    assert shared.stdout.split() == ["2750", "400"]
    assert own.stdout.split() == ["2750", "600"]


def test_a_job_reads_its_own_log_and_uv_finds_its_project_unchanged(tmp_path):
    put(tmp_path, "nfs/pyproject.toml")
    script = "stat -c %z nfs/pyproject.toml; cp nfs/log seen"
    line = f"{SWARMCACHE} run --mount nfs -- sh -c '{script}' >nfs/log; stat -c %z nfs/*.toml"

    ctime = subprocess.check_output(line, shell=True, cwd=tmp_path, env={"PATH": os.defpath})

    assert (tmp_path / "seen").read_bytes() == ctime


def test_a_process_that_outlives_the_job_gets_the_originals_back(tmp_path):
    crowd(tmp_path / "nfs")
    script = "(until [ -e go ]; do sleep .1; done; ls nfs | wc -l >a; mv a count) >log 2>&1 &"

    run(tmp_path, "--mount=nfs", "sh", "-c", script)
    (tmp_path / "go").touch()

    wait_until((tmp_path / "count").exists, 60, "the process")
    assert int((tmp_path / "count").read_text()) == BUDGET + 1


def on_node_with(setting, directory, script):
    """Run a script as a user, after root of a private namespace has run `setting`."""
    lines = f"{setting}; exec unshare --map-user=1234 --map-group=1234 sh -c '{script}'"
    environ = {"PATH": f"{SWARMCACHE.parent}:{os.defpath}", "SWARMCACHE_SOCKET": "/no/daemon"}
    command = ["unshare", "-Urm", "sh", "-ec", lines]
    return subprocess.run(
        command, env=environ, cwd=directory, capture_output=True, text=True, check=False
    )


def test_without_user_namespaces_the_job_reads_the_originals_and_nothing_is_copied(tmp_path):
    (tmp_path / "file").write_text("rows")
    limit = "echo 1 >/proc/sys/user/max_user_namespaces"

    done = on_node_with(limit, tmp_path, "swarmcache run --mount file cat file")

    assert (done.returncode, done.stdout) == (0, "rows")
    (line,) = (each for each in done.stderr.splitlines() if "--mount" in each)
    assert "turned off" in line and "--data and --env" in line
    assert "got 0 B from the file server" in done.stderr
    assert "--mount has no effect" in on_node_with(limit, tmp_path, "swarmcache doctor").stdout


def test_programs_stay_the_originals_if_the_cache_cannot_run_them(tmp_path):
    put(tmp_path, "nfs/data", "cache/x")
    shutil.copy(Path("/bin/touch"), tmp_path / "nfs")
    script = "swarmcache run --cache-dir cache --mount nfs nfs/touch nfs/data"

    done = on_node_with("mount -t tmpfs -o noexec,nosuid,noatime none cache", tmp_path, script)

    assert "mounted noexec" in done.stderr and "Read-only file system" in done.stderr


def test_run_says_when_it_takes_an_executable_for_a_path(tmp_path):
    put(tmp_path, "train/a", "train.sh")
    (tmp_path / "train.sh").chmod(0o755)

    done = run(tmp_path, "--mount", "./train", "./train.sh", "--", "mountpoint", "train.sh")

    notice = (
        "swarmcache: taking the executable './train.sh' for a path; to run it, put -- before it"
    )
    assert done.returncode == 0 and done.stderr.splitlines().count(notice) == 1
