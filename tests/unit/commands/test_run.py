"""The parts of `run` that need no swarm; see also tests/cluster/test_run.py."""

import pytest

from swarmcache.commands.app import run
from swarmcache.commands.run.launchers import find_launchers


@pytest.mark.parametrize(
    ("arguments", "code", "text"),
    [
        ([], 2, "Missing argument"),
        (["--hosts=a,-oProxyCommand=x", "true"], 2, "'-oProxyCommand=x' is not a host name"),
        (["--prefetch=", "true"], 2, "is empty"),
        (["no-such-program"], 127, "cannot run no-such-program: command not found"),
    ],
)
def test_bad_arguments_are_rejected(arguments, code, text, capsys):
    assert run(["run", *arguments]) == code
    assert text in capsys.readouterr().err


@pytest.mark.parametrize("variable", ["PBS_NODEFILE", "PE_HOSTFILE"])
def test_each_host_of_a_node_file_gets_one_agent(variable, tmp_path):
    (tmp_path / "nodes").write_text("n1\nn1\n\nn2 4 all.q@n2 UNDEFINED\n")
    launchers = find_launchers(None, {variable: str(tmp_path / "nodes")})
    assert [(each.command[0], *each.nodes) for each in launchers] == [("ssh", "n1"), ("ssh", "n2")]
