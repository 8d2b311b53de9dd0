"""Real daemons that reach the tracker but not each other."""

import os
import socket
from pathlib import Path

import pytest

from tests.support.local_daemons import LocalDaemons


@pytest.mark.slow
def test_files_of_a_holder_with_a_wrong_address_are_read_under_a_lease(tmp_path):
    secret = tmp_path / "secret"
    secret.write_text("the secret of this cluster")
    secret.chmod(0o600)
    files = [tmp_path / name for name in ("first", "second")]
    for file in files:
        file.write_bytes(os.urandom(2 << 20))
    common = f'cluster.secret_file = "{secret}"\n'
    with LocalDaemons(tmp_path) as local, socket.socket() as one, socket.socket() as two:
        local.start_tracker(common)
        nodes = []
        for name, closed in (("holder", one), ("reader", two)):
            closed.bind(("127.0.0.1", 0))
            # The daemon takes "127.1" for a host name; it resolves to the loopback address.
            address = f"127.1:{closed.getsockname()[1]}"
            settings = f'daemon.advertise = "{address}"\nfile_servers.fs.paths = ["{tmp_path}"]\n'
            nodes.append((local.start_daemon(name, common + settings), address))
        (holder, holder_address), (reader, _) = nodes
        holder.get(*files)

        for file in files:
            (copy,) = reader.get(file)
            assert Path(os.fsdecode(copy)).read_bytes() == file.read_bytes()

        assert reader.said().count(f"peer {holder_address} is unreachable") == 1
        assert f"advertises {holder_address} but listens on the loopback address" in holder.said()
