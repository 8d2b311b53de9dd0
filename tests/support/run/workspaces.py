"""The names of a swarm's directories, and what a killed swarm leaves."""

import os

from swarmcache.values.locations import swarm_prefix

SWARM = f"swarmcache-{os.geteuid()}-job-7-abcd"
PREFIX = swarm_prefix(os.geteuid())


def left_in(parent, name, uid=None):
    uid = os.geteuid() if uid is None else uid
    path = parent / f"{swarm_prefix(uid)}{name}"
    path.mkdir(parents=True)
    (path / "file").touch()
    os.chown(path, uid, -1)
    return path
