"""What `run --mount` leaves out, so that a job can run a second time."""

import os
import subprocess
import sys
import zipfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from swarmcache import Client
from swarmcache.engine.client.directory_options import DirectoryOptions
from swarmcache.engine.client.request import Request
from swarmcache.engine.client.route import get_answers
from swarmcache.run.logic.mounts import MOUNTS_MAX
from tests.support.run.jobs import node, run
from tests.support.run.mounts import LARGE, crowd, originals_under, put
from tests.support.trees import age

__all__ = ["node"]  # fixture

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("user_namespaces")]

CAN_ANCHOR_LINKS = tuple(map(int, os.uname().release.split(".")[:2])) >= (5, 7)


@pytest.mark.smoke
def test_recent_work_in_a_project_is_neither_mounted_nor_copied(tmp_path):
    project = tmp_path / "project"
    put(project, "old/a", "runs/old", *(f"runs/{number}/log" for number in range(210)))
    put(project, "ckpt/best", ".git/index", size=LARGE)
    age(project)
    put(project, "runs/99/log")  # too deep for the search before the copy
    put(project, "data/a", "ckpt/base", "envs/v/pyvenv.cfg", "../scratch/out", "../set/a")
    put(project, "ckpt/last", "metrics.csv", size=LARGE)
    (project / "out").symlink_to("../scratch")
    (project / "set").symlink_to("../set")
    mounted = "old/a data/a ckpt/base envs/v/pyvenv.cfg set/a"
    written = "ckpt/last ckpt/best metrics.csv runs/old .git/index out/out"
    script = f"""for file in {mounted}; do mountpoint $file; done
    for file in {written}; do echo 2 >new; mv new $file; done"""
    options = [f"--mount={path}" for path in (".", "data", "ckpt/base", "set")]

    done = run(project, f"--cache-dir={tmp_path}/cache", *options, "sh", "-ec", script)

    assert done.returncode == 0, done.stdout + done.stderr
    assert {(project / name).read_text() for name in written.split()} == {"2\n"}
    assert "not cached: ckpt, out, runs, metrics.csv; to cache" in done.stderr
    assert "KiB from the file server" in done.stderr and "--writable" not in done.stderr


@pytest.mark.parametrize("option", ["--exclude", "--writable"])
def test_leaving_a_path_out_does_not_mount_the_other_recent_work(tmp_path, option):
    project = tmp_path / "project"
    put(project, "old/a")
    age(project)
    put(project, "results/log", "runs/a.ckpt", "wandb/run")
    options = [f"--cache-dir={tmp_path}/cache", "--mount=.", f"{option}=wandb", f"{option}=*.ckpt"]

    done = run(project, *options, "--", "sh", "-ec", "mountpoint old/a; echo 2 >results/log")

    assert (done.returncode, (project / "results/log").read_bytes()) == (0, b"2\n"), done.stderr
    assert "not cached: results, runs; to cache" in done.stderr
    assert "matches nothing" not in done.stderr


@pytest.mark.parametrize(
    ("is_recent", "cause"), [(True, "all of it is your recent work"), (False, "--exclude or")]
)
def test_run_names_the_cause_for_which_nothing_of_a_project_is_cached(tmp_path, is_recent, cause):
    project = tmp_path / "calc"
    put(project, "OUTCAR")
    age(project)
    put(project, "INCAR" if is_recent else "OUTCAR")
    options = [f"--cache-dir={tmp_path}/cache", f"--mount={project}", "--exclude=OUTCAR"]

    done = run(project, *options, "--", "true")

    assert f"nothing of {project} is cached, because {cause}" in done.stderr


def test_exclude_and_writable_take_globs_and_paths_and_copy_none_of_that(tmp_path):
    nfs = tmp_path / "nfs"
    left_out = {"a/f", "b/f", "c/f", "d/x.ckpt", "d/e/f", "g[1]/f", "h/1.tmp"}
    put(nfs, *left_out, size=LARGE)
    put(nfs, "d/kept", "site-packages/tool/__init__.py", "site-packages/tool/a/f")
    (tmp_path / "link").symlink_to("nfs")
    excluded = ["a/", "./nfs/b", "*.ckpt", "nfs/g[1]", "link/h/*.tmp", "typo"]
    options = [*(f"--exclude={text}" for text in excluded), f"--writable={nfs}/c", "--writable=d/e"]

    originals, said = originals_under(tmp_path, "--mount=link", *options)

    assert originals == {*left_out, "site-packages/tool/a/f"}
    assert "--exclude: 'typo' matches nothing" in said and said.count("matches nothing") == 1
    assert "got 30 B from the file server" in said


def test_writable_takes_the_path_of_a_file_in_a_data_input(tmp_path, node):
    put(tmp_path, "set/a", "set/b")
    options = ["--data=D=set", "--writable=./set/a", "--writable=*.typo"]

    done = run(tmp_path, *options, "stat", "-c%a", "{D}/a", "{D}/b", socket=node.socket)

    assert [mode[0] for mode in done.stdout.split()] == ["6", "4"]
    assert "'*.typo' matches nothing" in done.stderr and done.stderr.count("matches nothing") == 1


def test_no_request_excludes_what_another_has_cached(tmp_path, node):
    put(tmp_path, *(f"set/fold{number}/f" for number in range(4)), "set/unused/f")
    root = bytes(tmp_path / "set")

    def get_without(number):
        with Client(node.socket) as client:
            request = Request(client.connections, [root])
            request.options = DirectoryOptions()
            request.options.excluded = {root: [b"fold%d" % number, root + b"/unused"]}
            (answer,) = get_answers(request)
        return Path(answer.check())

    with ThreadPoolExecutor() as pool:
        (copy,) = set(pool.map(get_without, range(4)))

    assert [path.name for path in copy.iterdir() if path.is_symlink()] == ["unused"]


def test_a_mount_does_not_show_what_another_job_left_in_the_copy(tmp_path, node):
    crowd(tmp_path / "nfs")
    (copy,) = node.get(tmp_path / "nfs")
    Path(os.fsdecode(copy), "all.jpg").write_text("left")

    originals, _ = originals_under(tmp_path, "--mount=nfs", socket=node.socket)

    assert originals == set()


def wheel(directory, name, version):
    info = f"{name}-{version}.dist-info"
    files = {
        f"{name}/Empty/__init__.py": "",
        f"{name}/__init__.py": f"print({version})",
        f"{name}_util.py": "pass",
        f"{info}/METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n",
        f"{info}/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
    }
    files[f"{info}/RECORD"] = "".join(f"{file},,\n" for file in [*files, f"{info}/RECORD"])
    with zipfile.ZipFile(directory / f"{name}-{version}-py3-none-any.whl", "w") as archive:
        for file, text in files.items():
            archive.writestr(file, text)
    return archive.filename


def venv_with_tool(directory):
    """Make the venv `v`, and return the directory of its one package."""
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", directory / "v"], check=True)
    (packages,) = directory.glob("v/lib/*/site-packages")
    with zipfile.ZipFile(wheel(directory, "tool", 1)) as archive:
        archive.extractall(packages)
    return packages / "tool"


def test_a_package_takes_new_files_and_bytecode_which_the_next_job_has_mounted(tmp_path):
    project = tmp_path / "project"
    project.mkdir()
    tool = venv_with_tool(project)
    put(tool, "buildlock", size=0)
    age(project)
    options = [f"--cache-dir={tmp_path}/cache", "--mount=.", "sh", "-ec"]
    script = f"""v/bin/python -c 'import tool'; cd {tool}; mountpoint __init__.py
    : >>buildlock; mkdir downloads; echo data >downloads/set"""

    first = run(project, *options, script)
    second = run(
        project, *options, f"cd {tool}; mountpoint __pycache__/*; mountpoint downloads/set"
    )

    assert (first.returncode, second.returncode) == (0, 0), first.stderr + second.stderr
    assert (tool / "downloads/set").read_text() == "data\n"


@pytest.mark.parametrize(
    ("package", "mounted"), [("site-packages/a", "lib"), ("a", "lib"), ("a", "lib/a")]
)
def test_nothing_in_a_python_or_r_package_can_be_moved_or_removed(tmp_path, package, mounted):
    top = tmp_path / "lib" / package
    put(top, "DESCRIPTION", "Meta/package.rds", "only/below/code", "setup.py", "private")
    put(top, "blank", size=0)
    (top / "private").chmod(0o600)
    (top / "hollow").mkdir()
    if CAN_ANCHOR_LINKS:
        put(tmp_path, "outside")
        (top / "link").symlink_to("setup.py")
        (top / "outward").symlink_to(tmp_path / "outside")
    before = {top, *top.rglob("*")}
    renames = "; ".join(f"mv {path} {path}.old" for path in sorted(before, reverse=True))

    run(tmp_path, f"--mount={mounted}", "sh", "-c", f"{renames}; rm -r {top}; touch {top}/new")

    assert {top, *top.rglob("*")} == {*before, top / "new"}


def test_a_package_with_an_excluded_directory_stays_the_original(tmp_path):
    package = tmp_path / "site-packages/a"
    put(package, "code", "downloads/set")
    put(package, "blank", size=0)
    options = ["--mount=site-packages", f"--exclude={package}/downloads"]

    done = run(tmp_path, *options, "sh", "-ec", f"cd {package}; echo new >code; rm blank")

    assert done.returncode == 0, done.stderr
    assert (package / "code").read_text() == "new\n"


def test_the_files_of_packages_leave_the_duplicates_to_templates(tmp_path, node):
    put(tmp_path / "nfs", *(f"site-packages/{name}/code" for name in "abcd"), size=1 << 20)
    put(tmp_path / "nfs", "templates/a", "templates/b")

    done = run(tmp_path, "--mount=nfs", "stat", "-c%a", "nfs/templates/a", socket=node.socket)

    assert done.stdout == "644\n", done.stderr


@pytest.mark.long
def test_at_the_limit_of_a_job_packages_are_mounted_whole_before_datasets(tmp_path):
    datasets = [f"set{number}" for number in range(7)]
    for name in datasets:
        put(tmp_path / name, *map(str, range(MOUNTS_MAX // 7 - 10)), size=0)
    put(tmp_path / "site-packages/tool", *map(str, range(100)))
    options = [f"--mount={name}" for name in (*datasets, "site-packages")]
    script = "mountpoint site-packages/tool; for set in set?; do touch $set/new; done"

    done = run(tmp_path, *options, "sh", "-ec", script)

    assert done.returncode == 0, done.stdout + done.stderr


def test_uv_fails_to_remove_a_package_without_damage(tmp_path):
    uv = Path(sys.executable).with_name("uv")
    if not uv.exists():
        (pytest.fail if os.environ.get("CI") == "true" else pytest.skip)(f"no {uv}")
    tool = venv_with_tool(tmp_path)

    done = run(tmp_path, "--mount=v", uv, "pip", "uninstall", "--no-cache", "--python=v", "tool")

    assert "busy" in done.stderr and (tool / "Empty/__init__.py").exists()


def test_pip_can_add_a_package_and_fails_to_replace_one_without_damage(tmp_path):
    tool = venv_with_tool(tmp_path)
    pip = f"{sys.executable} -m pip --python v -q install --no-index"
    script = f"{pip} {wheel(tmp_path, 'other', 3)}; {pip} {wheel(tmp_path, 'tool', 2)}"

    done = run(tmp_path, "--mount=v", "sh", "-c", script)

    assert done.returncode == 1 and done.stderr.count("--exclude PATH") == 1
    assert "name all existing files that the command writes" in done.stderr
    imports = [tmp_path / "v/bin/python", "-c", "import tool, tool_util, other"]
    assert subprocess.check_output(imports).split() == [b"1", b"3"]
    assert (tool / "Empty/__init__.py").exists()


def test_an_installer_can_move_neither_headers_nor_the_links_to_a_library(tmp_path):
    put(tmp_path / "env", "conda-meta/history", "include/z/z.h", "lib/libz.so.1.3")
    (tmp_path / "env/lib/libz.so.1").symlink_to("libz.so.1.3")
    script = """cd env; mv include/z include/old; rm lib/libz.so.1; touch include/z/new.h
    mountpoint -q include/z/z.h && cmp lib/libz.so.1 lib/libz.so.1.3 && readlink lib/libz.so.1"""

    done = run(tmp_path, "--mount=env", "sh", "-c", script)

    assert sorted(os.listdir(tmp_path / "env/include/z")) == ["new.h", "z.h"]
    if CAN_ANCHOR_LINKS:
        assert done.stdout == "libz.so.1.3\n", done.stderr


def test_a_container_can_bind_its_mounted_root_directory(tmp_path):
    put(tmp_path / "image", ".singularity.d/runscript", "etc/motd")
    put(tmp_path, "image/etc/.pwd.lock", "root/x", size=0)
    script = "mountpoint image; mount --bind image root; test -s root/etc/motd"

    done = run(tmp_path, "--mount=image", "unshare", "-rm", "sh", "-ec", script)

    assert done.returncode == 0, done.stdout + done.stderr
