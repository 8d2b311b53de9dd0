"""How the soak chooses a worker to kill."""

import random
import subprocess

from benchmarks.cases.soak import workers

# Starts a child whose command line has the word from stdin, and prints how it has ended.
OWNER = 'read word; sh -c "echo ready; read line" "$word"; echo $?'


def start_owner(word: str) -> subprocess.Popen[str]:
    pipe = subprocess.PIPE
    owner = subprocess.Popen(["sh", "-c", OWNER], stdin=pipe, stdout=pipe, text=True, bufsize=1)
    print(word, file=owner.stdin)
    assert owner.stdout.readline() == "ready\n"
    return owner


def test_only_a_worker_of_the_given_processes_is_killed() -> None:
    with (
        start_owner("file_worker") as owner,
        start_owner("file_worker") as stranger,
        start_owner("fetcher") as other,
    ):
        assert not workers.kill_one([other.pid], random.Random(1))
        assert workers.kill_one([other.pid, owner.pid], random.Random(1))

        ends = [each.communicate("\n")[0] for each in (owner, stranger, other)]

    assert ends == ["137\n", "0\n", "0\n"]
