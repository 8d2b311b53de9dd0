"""`run --data s3://` with real MinIO on real Slurm."""

import hashlib
import os

import pytest

from testbed import minio
from tests.support.run.run_site import site_with, wait_for_text

pytestmark = [pytest.mark.box, pytest.mark.conda, pytest.mark.slow, pytest.mark.timeout(600)]

MIB = 1 << 20
SIZES = {
    "model": 20 * MIB,
    "set/shard": 18 * MIB,
    "set/medium": 3 * MIB,
    "set/empty": 0,
    "set/a name+with%20signs": 10,
    **{f"set/class{number % 3}/{number}.jpg": 100_000 for number in range(60)},
}
# Prints the node, the name and the hash of each file.
TASK = """#!/bin/bash
set -euo pipefail
hash_of() { echo "$SLURMD_NODENAME $1 $(sha256sum <"$2")"; }
hash_of model "$MODEL"
find -L "$SET" ! -type d -printf '%P\\n' | while read -r name; do
    hash_of "set/$name" "$SET/$name"
done
"""


@pytest.fixture
def site(tmp_path):
    if not minio.is_installed():
        (pytest.fail if os.environ.get("CI") == "true" else pytest.skip)("no MinIO")
    with site_with(2, tmp_path) as site:
        yield site


def test_two_nodes_get_their_data_and_the_bucket_sends_it_once(site):
    files = {name: os.urandom(size) for name, size in SIZES.items()}
    for name, content in files.items():
        (site.box.export / name).parent.mkdir(parents=True, exist_ok=True)
        (site.box.export / name).write_bytes(content)
    server = minio.Minio(site.box)
    model, dataset = (server.upload(site.box.export / name) for name in ("model", "set"))
    (site.shared / "task").write_text(TASK)
    (site.shared / "task").chmod(0o755)
    before = server.traffic()

    _, output = site.submit(
        f"swarmcache run --data MODEL={model} --data SET={dataset} -- srun ./task; echo exit $?",
        f"--chdir={site.shared}",
        **server.environ(),
    )

    text = wait_for_text(output, "exit ")
    assert "exit 0" in text, text
    assert sorted(line for line in text.splitlines() if line.endswith("  -")) == sorted(
        f"{node} {name} {hashlib.sha256(content).hexdigest()}  -"
        for node in ("node1", "node2")
        for name, content in files.items()
    ), text
    assert 1 <= server.traffic().since(before).sent_bytes / sum(SIZES.values()) <= 1.1, text
