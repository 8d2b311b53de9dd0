"""Which processes read with obstore: swarmcache's own, and never a user's program."""

import subprocess
import sys

import pytest

from tests.support.inputs import mock_bucket
from tests.support.run.jobs import SWARMCACHE, run

pytestmark = pytest.mark.slow

PROGRAM = """
import sys, swarmcache
with swarmcache.Client(sys.argv[1]) as client:
    client.get_many(["s3://data/model", "s3://data/set"])
print("obstore" in sys.modules)
"""


@pytest.fixture
def readers(bucket, monkeypatch):
    """The libraries that have read from a bucket with an object and a prefix."""
    bucket.put("model", b"model")
    bucket.put("set/a", b"a")
    libraries, send = set(), mock_bucket._Handler._send

    def note_and_send(handler, request, *rest):
        if request.method == "GET":
            libraries.add("botocore" if "Botocore" in handler.headers["User-Agent"] else "obstore")
        send(handler, request, *rest)

    monkeypatch.setattr(mock_bucket._Handler, "_send", note_and_send)
    return libraries


def test_a_program_does_not_load_obstore(readers, nodes):
    printed = subprocess.check_output([sys.executable, "-c", PROGRAM, nodes[0].socket], text=True)

    assert (printed, readers) == ("False\n", {"botocore"})


def test_the_command_reads_with_obstore(readers, nodes):
    urls = ["s3://data/model", "s3://data/set"]

    subprocess.run([SWARMCACHE, "get", f"--socket={nodes[0].socket}", *urls], check=True)

    assert readers == {"obstore"}


def test_the_fetcher_of_a_run_reads_with_obstore(bucket, readers, tmp_path):
    inputs = ["--data=M=s3://data/model", "--data=D=s3://data/set"]

    done = run(tmp_path, *inputs, "--", "true", **bucket.environ())

    assert (done.returncode, readers) == (0, {"obstore"}), done.stderr
