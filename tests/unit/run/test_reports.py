"""A node's reports fit on one line of srun, whatever paths they name."""

import pytest

from swarmcache.run.reports import send_problem


@pytest.mark.timeout(20)
@pytest.mark.parametrize("directory", ["/home/j\udcfcrgen", "/deep" * 300], ids=["latin-1", "long"])
def test_a_problem_may_name_any_directory(capfd, directory):
    send_problem(f"saved in {directory}", kind=directory)

    line = capfd.readouterr().out
    assert f"saved in {directory[:7]}" in line
    assert len(line.encode()) <= 1024
