"""The installed ``swarmcache`` script ignores the job's Python variables, and passes them on."""

import os
import shutil
import subprocess
import sys

import pytest

from tests.support.launcher import install
from tests.support.local_daemons import PACKAGE_PARENT
from tests.support.programs import write_program


@pytest.fixture
def job_env(tmp_path):
    (tmp_path / "enum.py").write_text("raise ImportError('for another Python')")
    return {
        "PATH": f"{tmp_path}:{os.defpath}",
        "PYTHONHOME": str(tmp_path),
        "PYTHONPATH": str(tmp_path),
        "BASH_FUNC_module%%": "() { :; }",
        "SWARMCACHE_SOCKET": str(tmp_path / "no.sock"),
    }


@pytest.mark.parametrize("editable", [False, True])
@pytest.mark.parametrize("options", [[], ["--no-progress"]])
def test_get_ignores_the_python_variables_of_the_job(tmp_path, job_env, editable, options):
    (tmp_path / "swarmcache").symlink_to(install(tmp_path / "my venv", editable=editable))

    printed = subprocess.check_output(["swarmcache", "get", *options, __file__], env=job_env)

    assert printed.decode() == os.path.realpath(__file__) + "\n"


def test_a_link_is_resolved_without_a_search_of_path(tmp_path, job_env):
    """For a search bash examines the current directory, which may be on a hung mount."""
    (tmp_path / "swarmcache").symlink_to(install(tmp_path / "venv"))
    write_program(tmp_path / "readlink", "#!/bin/sh\nexit 1\n")

    assert subprocess.call(["swarmcache", "get", __file__], env=job_env) == 0


@pytest.mark.slow
def test_sbatch_gets_the_environment_of_the_job(tmp_path, job_env):
    write_program(tmp_path / "sbatch", "#!/bin/bash -p\nexec env\n")
    write_program(tmp_path / "job.sh", "#!/bin/sh\n")
    words = [install(tmp_path / "venv"), "submit", "--", "sbatch", tmp_path / "job.sh"]

    printed = subprocess.check_output(words, env=job_env, text=True)

    assert {f"{name}={value}" for name, value in job_env.items()} <= set(printed.splitlines())


def test_outside_a_venv_the_entry_point_of_the_installer_runs(tmp_path):
    (tmp_path / "bin").mkdir()
    write_program(tmp_path / "bin/swarmcache-main", '#!/bin/sh\necho main "$@"\n')
    script = shutil.copy(PACKAGE_PARENT / "bin/swarmcache", tmp_path / "bin")

    assert subprocess.check_output([script, "get", "a b"]) == b"main get a b\n"


def test_the_python_of_exec_has_no_preloaded_library_and_the_command_has(tmp_path, job_env):
    """A library such as jemalloc starts a thread, which would keep Python out of the namespace."""
    script = install(tmp_path / "venv")
    python = tmp_path / "venv/bin/python"
    python.unlink()
    write_program(
        python, f'#!/bin/sh\necho "$LD_PRELOAD,$LD_LIBRARY_PATH"; exec {sys.executable} "$@"'
    )
    (tmp_path / "venv/pyvenv.cfg").write_text("")  # names no base Python with a libpython
    job_env |= {"LD_PRELOAD": "libm.so.6", "LD_LIBRARY_PATH": "/module"}

    printed = subprocess.check_output([script, "exec", "printenv", "LD_PRELOAD"], env=job_env)

    assert printed.split() == [b",/module", b"libm.so.6"]
