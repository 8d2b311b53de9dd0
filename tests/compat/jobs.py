"""What jobs leave for each other on the shared file system, where two releases can meet."""

import json
import os
import subprocess
import sys

from tests.compat import adapter, processes
from tests.compat.frozen import listing, restore
from tests.support import mock_hub

MODEL = "hf://org/model"
FILES = {"config.json": b"{}", "weights/part": b"old"}
# The variables of one task of a job, by scheduler.
JOBS = {
    "slurm": {"SLURM_JOB_ID": "11", "SLURM_CLUSTER_NAME": "north"},
    "slurm array": {"SLURM_JOB_ID": "14", "SLURM_ARRAY_JOB_ID": "12"},
    "pbs": {"PBS_JOBID": "15[3].head"},
    "grid engine": {"JOB_ID": "16", "SGE_TASK_ID": "1"},
    "lsf": {"LSB_JOBID": "17"},
    "flux": {"FLUX_JOB_ID": "f18"},
}
_UID = "-@UID@/"
_JOB = """
import glob, json, os, subprocess, sys
root, *command = sys.argv[1:]
node = {}
while not node.get("tracker_connected"):
    status = subprocess.run([*command, "status", "--json"], stdout=subprocess.PIPE)
    node = json.loads(status.stdout)["node"]
terms = {
    name: os.readlink(f"{root}/{name}").replace(node["tracker"], "@ADDRESS@")
    for name in glob.glob("*/*", root_dir=root)
}
print(json.dumps({"key_tags": node["key_tags"], "terms": terms}))
"""


def meet(home):
    """The terms of the meeting place as a job sees them, and the fingerprint of its key.

    The job encrypts. Another swarm, which did not, has ended.
    """
    root = home / ".local/state/swarmcache/share"
    root.mkdir(0o700, parents=True)
    (root / "secret").touch(0o600)
    (root / "secret").write_bytes(bytes(range(32)))
    adapter.vacate_term(root, "ended", 7)
    env = {"HOME": str(home), "PATH": os.defpath, "SSL_CERT_FILE": os.devnull}
    env |= {"SWARMCACHE_CONFIG": os.devnull, "SWARMCACHE_SOCKET": str(home / "no-daemon")}
    options = ["--share", "sweep", "--encrypt", "--interface", "lo", "--cache-dir", home]
    job = [sys.executable, "-I", "-c", _JOB, root, *processes.COMMAND]
    command = [*processes.COMMAND, "run", *options, "--", *job]
    return json.loads(subprocess.check_output(command, env=env))


def resolve(cache, variables):
    """The commit of the model, and the variables that ``run`` would add. No Hub is asked."""
    offline = {"HOME": str(cache), "HF_HUB_CACHE": str(cache), "HF_HUB_OFFLINE": "1"}
    return adapter.resolve_hub_name(MODEL, offline | variables)


def write_hub_cache(cache):
    """A Hub cache whose branch has moved on since the jobs and a ``run`` got their commit."""
    snapshot = mock_hub.fill_cache(cache, FILES, tree=False)
    files = {name: (len(content), mock_hub.blob_of(content)) for name, content in FILES.items()}
    adapter.store_hub_file_list(snapshot.parent.parent, snapshot.name, files)
    for variables in JOBS.values():
        resolve(cache, variables)
    _, of_run = resolve(cache, {})
    latest = mock_hub.fill_cache(cache, FILES | {"weights/part": b"new"}, tree=False)
    return {
        "commit": snapshot.name,
        "latest_commit": latest.name,
        "variables_of_run": of_run,
        "files": _renamed(listing(cache), f"-{os.geteuid()}/", _UID),
    }


def restore_hub_cache(stored, cache):
    restore(_renamed(stored["files"], _UID, f"-{os.geteuid()}/"), cache)


def _renamed(listed, old, new):
    return {name.replace(old, new): entry for name, entry in listed.items()}
