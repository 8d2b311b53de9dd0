"""What jobs leave for each other on a node or the shared file system, where releases can meet."""

import json
import os
import subprocess
import sys
import tarfile
from contextlib import contextmanager
from pathlib import Path

from tests.compat import adapter, processes, stored, wire
from tests.compat.frozen import listing, restore
from tests.support.inputs import mock_hub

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
KILLED_JOB = "900000019"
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


def environment(home):
    """That of a user without settings, on a node without a daemon or Slurm's programs."""
    env = {"HOME": str(home), "PATH": str(home), "SSL_CERT_FILE": os.devnull}
    return env | {"SWARMCACHE_CONFIG": os.devnull, "SWARMCACHE_SOCKET": str(home / "no-daemon")}


def slurm_job(number):
    """The variables of a job with one node."""
    return {"SLURM_JOB_ID": number, "SLURM_JOB_NUM_NODES": "1", "SLURMD_NODENAME": "node1"}


def directories(top):
    """The records in the directories of a running job, which are what a killed one leaves."""
    return {
        "temporary": _records(top / "a"),
        "kept": _records(top / "b", "--keep-cache"),
        "shared": _records(top / "c", "--share=sweep"),
    }


@contextmanager
def _running_job(base, *options):
    """A job with an input of ``--data``. Yields the directory of its socket."""
    base.mkdir(parents=True)
    (base / "input").touch()
    command = [*processes.COMMAND, "run", *options, "--interface", "lo", "--cache-dir", base]
    command += [
        "--data",
        f"A={base}/input",
        "--",
        "/bin/sh",
        "-c",
        "echo $SWARMCACHE_SOCKET; read x",
    ]
    env, pipe = environment(base) | slurm_job(KILLED_JOB), subprocess.PIPE
    with subprocess.Popen(command, env=env, stdin=pipe, stdout=pipe, text=True) as job:
        yield Path(job.stdout.readline()).parent


def _records(base, *options):
    with _running_job(base, *options) as own:
        found = {
            f"{place}/{path.relative_to(parent)}": {"link": os.readlink(path)}
            for place, parent in {"sockets": own.parent, "base": base}.items()
            for owner in parent.glob("swarmcache-*/")
            if (owner / ".owner").resolve().name == own.name
            for path in owner.iterdir()
            if path.is_symlink()
        }
        found |= {f"base/{it.relative_to(base)}": {"text": ""} for it in base.glob("*/.member-*")}
    text = json.dumps(found).replace(str(base), "@BASE@")
    return json.loads(text.replace(f"swarmcache-{os.geteuid()}-", "swarmcache-@UID@-"))


def write_view(base, archive):
    """Pack the tree of a running job with its lock file. Returns what the daemon has put there."""
    with _running_job(base, "--keep-cache"), tarfile.open(archive, "w:gz") as tar:
        (lock,) = base.glob("*-kept/files/*/*-view-*.lock")
        for path in (lock, lock.with_suffix("")):
            tar.add(path, path.name)
        return given_entries(lock.with_suffix(""))


def restore_view(archive, root):
    """Put the tree from ``write_view`` into a new cache, as that of an old job. Returns it."""
    top = stored.make_users_directory(root)
    stored.unpack(archive, top)
    (lock,) = top.glob("*.lock")
    # The jobs of concurrent tests may name the same directories, which would keep the tree.
    lock.write_bytes(lock.read_bytes().replace(b".paths", b"-%d.paths" % os.getpid()))
    os.utime(lock, (1, 1))
    return lock.with_suffix("")


def write_killed(root, view_archive, archive):
    """Pack what stays of a killed job that has written ``result``, after its user was told."""
    view = restore_view(view_archive, root)
    (view / "result").write_text("9")
    with stored.open_cache(root) as cache:
        adapter.tidy(cache)

    (kept,) = view.parent.glob("*-killed-*")
    adapter.tell_of_killed(kept)
    with tarfile.open(archive, "w:gz") as tar:
        tar.add(kept, kept.name)


def write_unsaved(base):
    """The mark that a killed job leaves beside a kept cache, and the record of a saved file."""
    with _running_job(base, "--keep-cache"):
        (mark,) = base.glob("*-kept/.unsaved-*")
        found = {mark.name: {"text": mark.read_text()}}

    saved, records = _write_saved(base), base / "records"
    records.mkdir()
    adapter.note_saved(records, saved)
    text = json.dumps(found | listing(records))
    return json.loads(text.replace(f'"{saved.stat().st_ino} ', '"@INODE@ '))


def restore_unsaved(records, kept, copy):
    """Leave a kept cache as a killed job would, and put an earlier job's saved file into a copy."""
    inode = _write_saved(copy).stat().st_ino
    restore(json.loads(json.dumps(records).replace("@INODE@", str(inode))), kept)
    for name in records:
        os.utime(kept / name, (1, 1))


def _write_saved(directory):
    (path := directory / "saved").write_text("8")
    os.utime(path, ns=(stored.MTIME_NS, stored.MTIME_NS))
    return path


def given_entries(view):
    return wire.plain(sorted(adapter.given_entries(view).items()))


def restore_directories(records, top):
    """Creates ``top/sockets``, which stands for /var/tmp, and ``top/base``, for the caches."""
    text = json.dumps(records).replace("@BASE@", f"{top}/base")
    restore(json.loads(text.replace("@UID@", str(os.geteuid()))), top)
    for directory in top.glob("*/swarmcache-*"):
        directory.chmod(0o700)


def meet(home):
    """The terms of the meeting place as a job sees them, and the fingerprint of its key.

    The job encrypts. Another swarm, which did not, has ended.
    """
    root = home / ".local/state/swarmcache/share"
    root.mkdir(0o700, parents=True)
    (root / "secret").touch(0o600)
    (root / "secret").write_bytes(bytes(range(32)))
    adapter.vacate_term(root, "ended", 7)
    options = ["--share", "sweep", "--encrypt", "--interface", "lo", "--cache-dir", home]
    job = [sys.executable, "-I", "-c", _JOB, root, *processes.COMMAND]
    command = [*processes.COMMAND, "run", *options, "--", *job]
    return json.loads(subprocess.check_output(command, env=environment(home)))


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
