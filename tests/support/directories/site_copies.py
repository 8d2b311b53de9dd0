"""Honest and lying clients that get a directory as another user."""

import json
import sys
from pathlib import Path

from testbed import fork_server

CLIENT = """
import json, sys
from swarmcache import Client
copy = Client(sys.argv[1]).get(sys.argv[2], strict=True)
print(json.dumps([copy, copy.from_file_server_bytes + copy.from_peers_bytes]))
"""
# Makes a client pass the snapshot on its stdin off as its scan, and answer each read with zeros.
LIES = """
import sys
from swarmcache.directories.client import trees
snapshot = sys.stdin.buffer.read()
trees.scan_directory = lambda *_: snapshot
trees.read_pack = lambda root, pack, *_: pack.data
"""


def get(node, tree, uid, client=CLIENT, stdin=b""):
    """The copy, and the bytes that were transferred for it."""
    command = [sys.executable, "-c", client, node.socket, tree]
    done = fork_server.run(command, input=stdin, user=uid, capture_output=True, cwd="/")
    assert done.returncode == 0, done.stderr
    path, moved_bytes = json.loads(done.stdout)
    return Path(path), moved_bytes
