"""The binds that a job's containers get."""

import os
import subprocess

import pytest

from swarmcache.run.coordinator.handing_over import bind_variables
from swarmcache.run.logic.handover import NodeInputs, caches_to_bind
from swarmcache.run.task.wrappers import wrapper_variables

BINDS = [(b"/var/tmp/links", b"/var/tmp/links"), (b"/raid/c", b"/raid/c")]
OWN_MOUNT = "type=bind,src=/a,dst=/b"


@pytest.mark.parametrize(
    ("caches", "expected"),
    [
        ([[b"/raid/c0"], [b"/raid/c0"]], [b"/raid/c0"]),
        ([[b"/raid/c0"], [b"/raid/c1"]], [b"/raid"]),
        ([[b"/raid/c0"], [b"/local/c0"]], []),
        ([[b"/raid/c0"], []], []),
        ([[b"/tmp/c0"], [b"/tmp/c1"]], []),
    ],
)
def test_a_cache_is_bound_only_through_a_directory_that_all_nodes_have(caches, expected):
    assert caches_to_bind([("node", NodeInputs(caches=paths)) for paths in caches]) == expected


@pytest.mark.parametrize(
    ("command", "kept"),
    [
        ("sbatch job", 0),
        ("singularity exec --writable image ls", 1),
        ("singularity exec -fw --pwd /a image ls", 1),
        ("singularity exec --writable-tmpfs image ls -w", 2),
    ],
)
def test_the_wrappers_take_back_only_the_binds_that_would_fail(tmp_path, command, kept):
    for name in ("etc", "proc"):
        (tmp_path / "image" / name).mkdir(parents=True)
    for name in ("srun", "sbatch", "singularity"):
        (tmp_path / name).write_text("#!/bin/sh\nprintenv SINGULARITY_BIND APPTAINER_MOUNT")
        (tmp_path / name).chmod(0o755)
    own = {
        "PATH": f"{tmp_path}:{os.defpath}",
        "SINGULARITY_BIND": "/x",
        "APPTAINER_MOUNT": OWN_MOUNT,
    }
    environ = own | bind_variables(BINDS, own)
    environ |= wrapper_variables(environ)

    seen = subprocess.check_output(command.split(), env=environ, cwd=tmp_path, text=True)

    paths = [source.decode() for source, _ in BINDS[:kept]]
    assert seen.splitlines() == [
        ",".join(["/x", *(f"{path}:{path}" for path in paths)]),
        OWN_MOUNT,
        *(f"type=bind,src={path},dst={path}" for path in paths),
    ]
