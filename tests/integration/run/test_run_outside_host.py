"""`run --data` on a host that is none of the job's nodes, as under `salloc`."""

import os

import pytest

from tests.support.run.jobs import SWARMCACHE, run
from tests.support.run.other_host import HOSTS_OPTION, write_ssh
from tests.support.trees import write

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("user_namespaces")]


@pytest.fixture
def run_outside(tmp_path):
    """Runs a script, in a session of its own. Its srun prints the arguments that it gets."""
    write(tmp_path, {"bin/srun": '#!/bin/sh\necho "$@"', "d/sub/a": "a"})
    (tmp_path / "bin/srun").chmod(0o755)
    write_ssh(tmp_path / "bin")

    def run_outside(script, *options, before=()):
        program = (*before, "env", "--default-signal", "setsid", "--wait", SWARMCACHE)
        words = [HOSTS_OPTION, "--interface=lo", "--data=D=d", *options, "--", "bash", "-c", script]
        return run(tmp_path, *words, program=program, PATH=f"{tmp_path}/bin:{os.defpath}")

    return run_outside


def test_the_original_stays_read_only_and_the_command_outside_the_namespace(run_outside, tmp_path):
    write(tmp_path, {"mounted": "m", "list.bundle": "d/sub/a\n"})
    script = """trap : INT; kill -INT 0; readlink /proc/self/ns/mnt
        echo result >d/result; cd $D; rm -rf $D/sub sub "$(env pwd -P)/sub" $B; cat $D/sub/a"""

    done = run_outside(script, "--mount=mounted", "--data=B=list.bundle")

    assert done.stdout.split() == [os.readlink("/proc/self/ns/mnt"), "a"], done.stderr
    assert sorted(os.listdir(tmp_path / "d")) == ["result", "sub"]
    assert done.stderr.count("Read-only file system") == 4
    assert done.stderr.count("here it lists the writable originals") == 1


def test_srun_starts_its_tasks_at_the_path_of_data(run_outside, tmp_path):
    write(tmp_path, {"year=1/e/sub/a": "a"})
    (tmp_path / "year=1/link").symlink_to("e")
    script = "srun ls; for input in $D $L; do echo $input; (cd $input/sub; srun ls); done"

    done = run_outside(script, "--data=L=year=1/link")

    elsewhere, *lines = done.stdout.splitlines()
    assert (elsewhere, len(lines)) == ("ls", 4), done.stderr
    assert lines[1::2] == [f"--chdir={path}/sub ls" for path in lines[::2]]


def test_a_path_from_getcwd_in_a_mounted_original_leads_to_the_copy_on_a_node(tmp_path):
    write(tmp_path, {"d/sub/a": "a"})
    script = f'test $D/sub/a -ef "$_SWARMCACHE_DATA/original-0/mounted{tmp_path.resolve()}/d/sub/a"'

    done = run(tmp_path, "--data=D=d", "sh", "-c", script)

    assert done.returncode == 0, done.stderr


def test_a_relative_link_into_another_file_system_resolves(run_outside, tmp_path):
    (tmp_path / "d/far").symlink_to(os.path.relpath("/proc/version", tmp_path.resolve() / "d"))

    done = run_outside("cat $D/far; echo lost >$_SWARMCACHE_DATA/original-0/entry/result")

    assert done.stdout.startswith("Linux"), done.stderr
    assert "Read-only file system" in done.stderr


def test_a_submitted_job_and_a_task_beside_the_input_start_in_the_original(run_outside, tmp_path):
    write(tmp_path, {"bin/sbatch": "#!/bin/sh\nenv pwd -P"})
    (tmp_path / "bin/sbatch").chmod(0o755)

    done = run_outside("cd $D/sub; sbatch; cd ../../bin; srun ls")

    top = tmp_path.resolve()
    assert done.stdout == f"{top}/d/sub\n--chdir={top}/bin ls\n", done.stderr


def test_a_program_finds_its_directory_below_one_that_it_cannot_list(run_outside, tmp_path):
    write(tmp_path, {"homes/ann/e/a": "a"})
    (tmp_path / "homes").chmod(0o311)
    as_user = ("unshare", "--map-user=1000", "--map-group=1000")

    done = run_outside('cd $E; cat "$(env pwd -P)/a"', "--data=E=homes/ann/e", before=as_user)

    (tmp_path / "homes").chmod(0o755)
    assert (done.returncode, done.stdout) == (0, "a"), done.stderr


def test_without_namespaces_the_command_starts_with_a_warning(run_outside):
    # The limit allows one namespace for this user, and two for the stand-in of the node.
    script = (
        "echo 3 >/proc/sys/user/max_user_namespaces;"
        ' exec unshare --map-user=1000 --map-group=1000 "$@"'
    )
    before = ("unshare", "--map-root-user", "sh", "-ec", script, "sh")

    done = run_outside("cat $D/sub/a", before=before)

    assert (done.returncode, done.stdout) == (0, "a"), done.stderr
    assert "--data D: this host is not one of the job's nodes, and a write here" in done.stderr
