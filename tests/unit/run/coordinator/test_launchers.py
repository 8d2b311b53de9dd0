"""What `run` does for mpiexec and Flux. tests/cluster/launchers has whole jobs."""

import os
import shlex
import socket
import subprocess

import pytest

from swarmcache.run.coordinator import ranks
from swarmcache.run.coordinator.hosts import find_launchers
from swarmcache.run.coordinator.launcher import Launcher, local_launcher
from swarmcache.run.coordinator.ranks import rank_variables
from swarmcache.run.task.wrappers import ENTER_VARIABLE, wrapper_variables
from tests.support.programs import run, write_program
from tests.support.run.workspaces import SWARM

HERE = socket.gethostname()
AGENT_5, AGENT_4 = "PRTE_MCA_odls_base_exec_agent", "OMPI_MCA_orte_fork_agent"
TWO_NODES = [local_launcher({}), Launcher(["ssh"], ["other"], {})]


def flux_script(tmp_path, hosts=f"{HERE} b c", owner=None, version="0.88.0"):
    """The variables of a batch script of Flux."""
    owner = os.geteuid() if owner is None else owner
    answers = f"getattr) echo {owner};; hostlist) echo {hosts};; *) echo commands: {version};;"
    write_program(tmp_path / "flux", f"#!/bin/sh\ncase $1 in {answers} esac")
    return {"PATH": str(tmp_path), "FLUX_URI": "local://x"}


def nodes_of(environ):
    return [node for launcher in find_launchers(None, environ) for node in launcher.nodes]


# --- the job's nodes ------------------------------------------------------------------------------


def test_a_flux_script_gets_all_nodes_even_within_a_slurm_job(tmp_path):
    assert nodes_of(flux_script(tmp_path) | {"SLURM_JOB_ID": "7"}) == [HERE, "b", "c"]


@pytest.mark.parametrize(
    ("instance", "variables"),
    [
        ({"owner": 54321}, {}),
        ({"hosts": "b c"}, {}),
        ({"hosts": f"{HERE} {HERE}"}, {}),
        ({}, {"FLUX_JOB_ID": "f1"}),
        ({}, {"PMI_SIZE": "2", "PMI_RANK": "1"}),
        ({}, {"PATH": "/nowhere"}),
    ],
)
def test_other_users_of_flux_stay_on_their_host(tmp_path, capsys, instance, variables):
    assert nodes_of(flux_script(tmp_path, **instance) | variables) == [HERE]
    assert capsys.readouterr().err == ""


def test_several_brokers_on_a_node_need_hosts(tmp_path, capsys):
    assert nodes_of(flux_script(tmp_path, hosts=f"{HERE} b b")) == [HERE]
    assert "use --hosts" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("variables", "launcher"),
    [
        ("PMI_SIZE=2 PMI_RANK=0", "mpiexec"),
        ("OMPI_COMM_WORLD_SIZE=2 PMIX_RANK=0", "mpiexec"),
        ("FLUX_JOB_SIZE=2 FLUX_TASK_RANK=0 PMI_SIZE=2 PMI_RANK=0", "flux run"),
        ("SLURM_JOB_ID=7 SLURM_STEP_NUM_TASKS=2 PMI_SIZE=2 PMI_RANK=0", "srun"),
        ("PMI_SIZE=2 PMI_RANK=1", None),
        ("PMI_SIZE=1 PMI_RANK=0", None),
        ("PMI_SIZE=2 PMI_RANK=0 SLURM_PTY_PORT=1", None),
        ("OMPI_COMM_WORLD_SIZE=2 OMPI_COMM_WORLD_RANK=0", None),  # after "mpiexec flux start"
    ],
)
def test_the_first_of_several_tasks_says_that_run_belongs_in_front(capsys, variables, launcher):
    find_launchers(None, dict(each.split("=") for each in variables.split()))

    advice = [line.split("'")[1] for line in capsys.readouterr().err.splitlines()]
    assert advice == ([f"swarmcache run -- {launcher} ..."] if launcher else [])


# --- the hooks ------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "launcher", [local_launcher({}), Launcher(["srun"], ["a", "b"], {}, is_step=True)]
)
def test_one_node_and_slurm_need_no_hook(launcher):
    assert rank_variables(SWARM, [launcher], {}) == {}


def test_the_plugin_of_flux_follows_those_of_the_user(tmp_path):
    environ = flux_script(tmp_path) | {"FLUX_CLI_PLUGINPATH": "/a:/b"}

    *own, added = rank_variables(SWARM, [], environ)["FLUX_CLI_PLUGINPATH"].split(":")

    assert own == ["/a", "/b"]
    assert "swarmcache_mounts.py" in os.listdir(added)


def test_an_old_flux_keeps_the_plugins_of_its_site(tmp_path):
    assert rank_variables(SWARM, [], flux_script(tmp_path, version="0.83.1")) == {}


@pytest.mark.parametrize(
    ("variable", "file", "text", "expected"),
    [
        ("", "unused", "", {AGENT_4, AGENT_5}),
        (AGENT_4, "unused", "", {AGENT_5}),
        (AGENT_5, "unused", "", {AGENT_4}),
        ("OMPI_MCA_odls_base_exec_agent", "unused", "", {AGENT_4}),
        ("", ".openmpi/mca-params.conf", "btl = self\n orte_fork_agent = own", {AGENT_5}),
        ("", ".openmpi/mca-params.conf", "# orte_fork_agent = own", {AGENT_4, AGENT_5}),
        ("", "etc/prte-mca-params.conf", "odls_base_exec_agent=own", {AGENT_4}),
    ],
)
def test_an_agent_of_the_user_or_the_site_stays(tmp_path, variable, file, text, expected):
    write_program(tmp_path / "bin/mpirun", "")
    write_program(tmp_path / file, text)
    environ = {"HOME": str(tmp_path), "PATH": f"{tmp_path}/bin", variable: "own"}

    assert rank_variables(SWARM, TWO_NODES, environ).keys() == {ENTER_VARIABLE, *expected}


def test_a_linked_mpirun_leads_to_the_agent_of_its_installation(tmp_path):
    (tmp_path / "openmpi").mkdir()
    write_program(tmp_path / "openmpi/bin/mpirun", "")
    write_program(tmp_path / "openmpi/etc/prte-mca-params.conf", "odls_base_exec_agent=own")
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin/mpirun").symlink_to("../openmpi/bin/mpirun")

    variables = rank_variables(SWARM, TWO_NODES, {"PATH": f"{tmp_path}/bin"})

    assert variables.keys() == {ENTER_VARIABLE, AGENT_4}


@pytest.mark.parametrize(("value", "has_hooks"), [("true", True), ("false", False)])
def test_a_setting_turns_all_hooks_off(tmp_path, value, has_hooks):
    environ = flux_script(tmp_path) | {"SWARMCACHE_RUN__LAUNCHER_HOOKS": value}
    hooks = {ENTER_VARIABLE, AGENT_4, AGENT_5, "FLUX_CLI_PLUGINPATH"}

    assert rank_variables(SWARM, TWO_NODES, environ).keys() == (hooks if has_hooks else set())


@pytest.mark.parametrize("variable", [ENTER_VARIABLE, AGENT_4])
def test_a_hook_reads_no_start_up_file(tmp_path, variable):
    start_up = write_program(tmp_path / ".bashrc", "echo read")
    hook = rank_variables(SWARM, TWO_NODES, {})[variable]
    words = shlex.split(hook) if variable == ENTER_VARIABLE else hook.split(" ")

    # Bash takes a socket as its input for a sign that a remote shell's server has started it.
    ours, theirs = socket.socketpair()
    with ours, theirs:
        environ = {"HOME": str(tmp_path), "BASH_ENV": start_up, "SSH_CLIENT": "node1"}
        output = subprocess.check_output([*words, "/bin/echo", "rank"], env=environ, stdin=theirs)

    assert output == b"rank\n"


@pytest.mark.parametrize("arguments", ['"$@"', "$@"])
def test_an_agent_survives_open_mpi_an_ssh_script_and_a_login_shell(arguments):
    agent = ranks.as_agent("""x='a b=é%\\!`"'; printf '%s|' "$x" "$@" """)
    ssh_script = f'set -- {arguments}; exec /bin/sh -c "$*"'
    received = run(["/bin/sh", "-c", ssh_script, "ssh", "printf", "%s", f'"{agent}"']).stdout

    assert "=" not in agent and "!" not in agent
    assert run([*received.split(" "), "c d", ""]).stdout == 'a b=é%\\!`"|c d||'


@pytest.mark.parametrize("place", ["path", "exec_path", "."])
def test_without_the_namespace_a_rank_starts_where_open_mpi_has_found_it(tmp_path, place):
    write_program(tmp_path / place / "rank", '#!/bin/sh\necho "$@"; exit 3')
    agent = rank_variables(SWARM, TWO_NODES, {})[AGENT_4].split(" ")
    environ = {"PATH": f"{tmp_path}/path", "OMPI_exec_path": f"{tmp_path}/exec_path"}

    done = subprocess.run(
        [*agent, "rank", "a"], env=environ, cwd=tmp_path, capture_output=True, check=False
    )

    assert (done.returncode, done.stdout, done.stderr) == (3, b"a\n", b"")


@pytest.mark.parametrize(
    ("before", "command", "enters"),
    [
        ("-x node", """'"/opt/my mpi/hydra_pmi_proxy"' --id 1""", True),
        ("-p 22 -oA=b node -l ann --", "hydra_pmi_proxy", True),
        ("node", "pgrep hydra_pmi_proxy", False),
        ("node", "'ls /opt/hydra_pmi_proxy'", False),
        ("node", "'true;/opt/hydra_pmi_proxy'", False),
        ("node", "/opt/hydra_pmi_proxy.sh", False),
        ("-i /hydra_pmi_proxy node", "'' 'a  b'", False),
        ("hydra_pmi_proxy", "", False),
        ("-V", "", False),
        ("", "", False),
    ],
)
def test_ssh_changes_only_the_command_of_mpichs_proxy(tmp_path, before, command, enters):
    write_program(tmp_path / "ssh", '#!/bin/sh\nprintf "%s\\n" "$PATH" "$@"')
    environ = {"PATH": str(tmp_path), ENTER_VARIABLE: "enter"}
    before, command = shlex.split(before), shlex.split(command)

    done = run(["ssh", *before, *command], **environ | wrapper_variables(environ))

    assert done.stdout.splitlines() == [str(tmp_path), *before, *["enter"] * enters, *command]
    assert done.stderr == ""
