"""swarmcache's Python finds its libraries under any LD_LIBRARY_PATH, and the job keeps its own."""

import importlib.util
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.launcher import install
from tests.support.programs import write_program
from tests.support.users import ANN, BEN

pytestmark = pytest.mark.slow

SHOW_PATH = 'echo "${LD_LIBRARY_PATH-unset}"; env | grep -E "SAVED_LIB|MISSING_REC"; exit 0'
# A Python that needs libpython-module.so, and has no RPATH. Each start adds a byte to $COUNT.
PYTHON = """
#include <fcntl.h>
#include <stdlib.h>
#include <unistd.h>
int own(void);
int main(int count, char **words) {
    if (getenv("COUNT")) write(open(getenv("COUNT"), O_WRONLY | O_APPEND), ".", 1);
    return own() + execv("%s", words);
}
"""


def build(target, source, *options):
    if shutil.which("cc") is None:
        (pytest.fail if os.environ.get("CI") == "true" else pytest.skip)("no C compiler")
    target.parent.mkdir(parents=True, exist_ok=True)
    subprocess.run(["cc", "-xc", "-", "-o", target, *options], input=source.encode(), check=True)


def build_library(target, function, *options):
    build(target, f"int {function}(void) {{ return 0; }}", "-shared", "-fPIC", *options)


class Site:
    """A venv of the Python of ``module``. ``other`` has another libpython of the same name."""

    def __init__(self, root):
        self.root = root
        self.module, self.other = root / "it's a module/lib", root / "other"
        self.command = install(root / "venv")
        self.record = root / "venv/.swarmcache-libraries"
        self.python = root / "venv/bin/python"

        build_library(self.module / "libpython-module.so", "own")
        build_library(self.other / "libpython-module.so", "other")
        self.python.unlink()
        source = PYTHON % os.path.realpath(sys.executable)
        build(self.python, source, f"-L{self.module}", "-lpython-module")

    def call(self, *words, path=None, program=None, **variables):
        environ = {"PATH": f"{self.root}:{os.defpath}", "HOME": self.root, **variables}
        environ["SWARMCACHE_SOCKET"] = self.root / "no.sock"
        if path is not None:
            environ["LD_LIBRARY_PATH"] = path
        command = [program or self.command, *words]
        return subprocess.run(command, env=environ, capture_output=True, text=True, check=False)

    def starts_for_get(self):
        """How often Python starts for a ``get`` in a job with the other module."""
        count = self.root / "count"
        count.touch()
        self.call("get", __file__, path=self.other, COUNT=count).check_returncode()
        return count.stat().st_size

    def run(self, *options, path):
        """Run a job that prints its library path, and check that it had a daemon."""
        job = ["sh", "-c", f'"$0" get --strict "$1" >&2 || exit; {SHOW_PATH}']
        options = [f"--cache-dir={self.root}", *options]
        words = ["run", *options, "--", *job, self.command, __file__]
        done = self.call(*words, path=path, SWARMCACHE_CACHE__MIN_FREE="0")
        assert done.returncode == 0, done.stderr
        return done.stdout


@pytest.fixture
def site(tmp_path):
    return Site(tmp_path)


@pytest.fixture
def recorded(site):
    site.call("--version", path=f".::{site.module}:{site.other}").check_returncode()
    return site


def test_the_record_has_only_the_directories_in_use(recorded):
    directories = recorded.record.read_text().splitlines()[1].split(":")

    assert set(directories) - {f"{sys.base_prefix}/lib"} == {str(recorded.module)}


def test_a_command_and_sbatch_get_the_value_of_the_job(recorded):
    sbatch = recorded.root / "sbatch"
    write_program(sbatch, f"#!/bin/sh\n{SHOW_PATH}")

    for path in (None, "", recorded.other):
        for words in (["exec", sbatch], ["submit", "--", "sbatch", "--wrap=true"]):
            done = recorded.call(*words, path=path)
            assert done.stdout == f"{'unset' if path is None else path}\n", done.stderr


def test_an_agent_behind_ssh_starts_and_ssh_gets_the_value_of_the_job(recorded):
    ssh = '#!/bin/bash\necho "$LD_LIBRARY_PATH" >"$0.path"; exec env -i sh -c "${@: -1}"'
    write_program(recorded.root / "ssh", ssh)

    assert recorded.run("--hosts=elsewhere", path=recorded.other) == f"{recorded.other}\n"
    assert (recorded.root / "ssh.path").read_text() == f"{recorded.other}\n"


def test_get_starts_python_once(recorded):
    assert recorded.starts_for_get() == 1


def test_the_installed_cf_needs_no_module(recorded):
    recorded.call("install-cf", "--prefix", recorded.root).check_returncode()

    done = recorded.call(__file__, program=recorded.root / "bin/cf", path=recorded.other)

    assert done.stdout == f"{os.path.realpath(__file__)}\n"


def test_a_preloaded_library_finds_what_it_needs_in_the_path_of_the_job(recorded):
    other = recorded.other
    build_library(other / "libneeded.so", "needed")
    build_library(other / "pre.so", "pre", "-Wl,--no-as-needed", f"-L{other}", "-lneeded")

    assert recorded.call("get", __file__, path=other, LD_PRELOAD=other / "pre.so").returncode == 0


def test_an_outdated_record_does_not_hide_the_path_of_the_job(recorded):
    moved = recorded.module.rename(recorded.root / "moved")

    assert recorded.call("get", __file__, path=moved).returncode == 0


def test_without_a_record_libpython_comes_from_the_base_python(site):
    (site.root / "venv/pyvenv.cfg").write_text(f"home = {site.module.parent}/bin\n")
    (site.module / "libpython3.so").touch()  # as in each shared build
    standard_library = Path(os.__file__).parent
    (site.module / standard_library.name).symlink_to(standard_library)

    assert site.starts_for_get() == 1


def test_the_first_job_does_without_a_wrong_sqlite(site):
    if not importlib.util.find_spec("_sqlite3").has_location:
        pytest.skip("this Python has SQLite built in")
    site.python.unlink()
    site.python.symlink_to(os.path.realpath(sys.executable))
    build_library(site.other / "libsqlite3.so.0", "old")

    assert site.run(path=site.other) == f"{site.other}\n"
    assert site.record.exists()


@pytest.mark.parametrize("name", ["..", ".", "libpython-module.so"])
def test_what_another_user_can_write_is_not_recorded(site, name):
    (site.module / name).chmod(0o777)

    done = site.call("--version", path=site.module)

    assert (done.returncode, "cannot record" in done.stderr) == (0, True)
    assert not site.record.exists()


def test_only_an_ordinary_user_records_a_module_that_other_admins_can_write(site):
    site.module.chmod(0o775)

    site.call("--version", path=site.module)

    assert site.record.exists() == (os.geteuid() != 0)


def test_an_ordinary_user_is_told_of_a_recorded_module_that_others_can_write(site):
    site.module.chmod(0o755)
    assert "another account" not in site.call("--version", path=site.module).stderr

    site.module.chmod(0o775)
    done = site.call("--version", path=site.module)

    told = f"another account can change, in {site.module};" in done.stderr
    assert told == (os.geteuid() != 0)


def record_as_in_0_8(site, *directories):
    """Write a record that names the directories, but none of their libraries."""
    lines = [site.python, ":".join(map(str, directories)), *directories]
    site.record.write_text("".join(f"{line}\n" for line in lines))


@pytest.mark.parametrize("libraries", [[], ["libpython-module.so"]], ids=["0.8.0", "0.9.0"])
def test_the_record_of_a_release_is_used(site, libraries):
    record_as_in_0_8(site, site.module)
    with site.record.open("a") as record:
        record.writelines(f"{site.module / name}\n" for name in libraries)

    assert site.starts_for_get() == 1


def give_away(site, what):
    """Let another account than the installation's change the module's library in some way."""
    library = site.module / "libpython-module.so"
    match what:
        case "library":
            os.chown(library, BEN, -1)
        case "directory":
            os.chown(site.module, BEN, -1)
        case "parent":
            os.chown(site.module.parent, BEN, -1)
        case "group":
            os.chown(site.module, -1, BEN)
            site.module.chmod(0o775)
        case "anyone":
            library.chmod(0o757)
        case "target of a link":
            library.symlink_to(library.rename(site.other / "moved.so"))
            os.chown(site.other, BEN, -1)


@pytest.mark.as_root
@pytest.mark.parametrize("is_old_record", [False, True])
@pytest.mark.parametrize(
    "what", ["library", "directory", "parent", "group", "anyone", "target of a link"]
)
def test_root_refuses_a_needed_library_that_another_account_can_change(
    recorded, what, is_old_record
):
    if is_old_record:
        record_as_in_0_8(recorded, recorded.module)
    give_away(recorded, what)

    for words in (["get", __file__], ["--version"]):
        done = recorded.call(*words)

        assert (done.returncode, done.stdout) == (126, "")
        assert done.stderr.count(f"from {recorded.module}, where another account could") == 1


@pytest.mark.as_root
@pytest.mark.parametrize("script", ["bin/cf", "cache-manager/cqsub"])
def test_the_installed_scripts_refuse_it_too(recorded, script):
    recorded.call("install-cf", "--prefix", recorded.root).check_returncode()
    give_away(recorded, "library")

    done = recorded.call(__file__, program=recorded.root / script)

    assert (done.returncode, done.stdout) == (126, "")
    assert "another account" in done.stderr


@pytest.mark.as_root
def test_root_skips_another_accounts_directory_but_keeps_those_of_the_owner(site):
    record_as_in_0_8(site, site.other, site.module)  # the first has a wrong libpython
    for path in (site.root / "venv", site.record, site.module, *site.module.iterdir()):
        os.chown(path, ANN, -1)
    os.chown(site.other, BEN, -1)

    done = site.call("get", __file__)

    assert done.returncode == 0, done.stderr
    assert "another account" not in done.stderr


@pytest.mark.as_root
def test_root_ignores_the_owner_of_a_library_that_its_python_does_not_load(recorded):
    (recorded.module / "libunused.so").touch()
    os.chown(recorded.module / "libunused.so", BEN, -1)

    done = recorded.call("get", __file__)

    assert done.returncode == 0, done.stderr
    assert "another account" not in done.stderr


def test_a_directory_that_others_can_write_is_not_recorded_if_python_can_do_without(site):
    shutil.copy(site.module / "libpython-module.so", site.other)
    site.other.chmod(0o775)

    done = site.call("--version", path=f"{site.other}:{site.module}")

    assert str(site.other) not in site.record.read_text()
    assert "another account" not in done.stderr


def test_a_python_that_cannot_start_gets_one_line_with_cause_and_fix(site):
    # A hit does not try a Python whose libpython it has found.
    (site.root / "venv/pyvenv.cfg").write_text("")

    for words in (["get", __file__], ["run", "--", "true"]):
        done = site.call(*words)

        assert done.returncode == 127
        assert re.fullmatch(
            r"swarmcache: .*libpython-module\.so.*self-contained Python\n", done.stderr
        )
