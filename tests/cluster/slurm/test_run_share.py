"""`run --share` as an ordinary user, in an array on three nodes of a real Slurm.

`SHARE_TASKS` sets the number of tasks, of which each node runs up to four at a time.
"""

import os

import pytest

from swarmcache.values.protocol_numbers import NETWORK_PROTOCOL
from testbed.box import wait_until
from testbed.slurm import TIMEOUT_S
from tests.support.run.run_site import copies_in, site_with, wait_for_text

pytestmark = [pytest.mark.box, pytest.mark.slow]

TASKS = int(os.environ.get("SHARE_TASKS", "3"))
EARLY = (TASKS + 1) // 2
SIZE_BYTES = 4 << 20


def test_an_array_reads_one_copy_although_its_first_task_is_cancelled(tmp_path):
    with site_with(3, tmp_path, PartitionName="DEFAULT OverSubscribe=FORCE:4") as site:
        file = site.box.put("corpus", os.urandom(SIZE_BYTES))
        # Not on the export, where new files belong to root. All nodes see this local directory.
        state, gate = site.shared / "state", site.shared / "gate"
        # The first task has the tracker. The later half starts after it has been cancelled.
        script = f"""
            wait_for() {{ until [ -e {gate}.$1 ]; do sleep .2; done; }}; export -f wait_for
            (( SLURM_ARRAY_TASK_ID == 0 )) || wait_for $(( SLURM_ARRAY_TASK_ID >= {EARLY} ))
            swarmcache run --share sweep --prefetch {file} -- \\
                bash -c 'swarmcache get {file}; echo ready; wait_for end'
            echo exit $?"""
        options = ("-N1", f"--array=0-{TASKS - 1}", f"--output={site.shared}/%a.out")
        job, _ = site.submit(script, *options, XDG_STATE_HOME=str(state))
        outputs = [site.shared / f"{task}.out" for task in range(TASKS)]

        wait_for_text(outputs[0], "ready")
        gate.with_suffix(".0").touch()
        for output in outputs[1:EARLY]:
            wait_for_text(output, "ready")
        site.slurm.call("scancel", f"{job}_0")
        wait_until(lambda: f"{job}_0" not in site.slurm.jobs(), TIMEOUT_S, "the first task's end")
        gate.with_suffix(".1").touch()
        for output in outputs[EARLY:]:
            wait_for_text(output, "ready")
        nodes = [node for _, node in site.slurm.jobs().values()]
        gate.with_suffix(".end").touch()

        texts = [wait_for_text(output, "exit 0") for output in outputs[1:]]
        assert all(copies_in(text, file) for text in texts), texts
        assert all("is on a local disk" in text and "alone" not in text for text in texts), texts
        assert site.box.file_server.bytes_read(file) <= 1.1 * SIZE_BYTES, texts
        assert len(set(nodes)) > 1
        assert (
            len(os.listdir(state / f"swarmcache/share/sweep@{NETWORK_PROTOCOL}@encrypted.swarm"))
            <= 2
        )
        site.wait_until_clean()
