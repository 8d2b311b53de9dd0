"""What a capture on a link of the box shows with and without encryption."""

from __future__ import annotations

import re
import signal
import socket
import sys
import zlib
from contextlib import suppress

import pytest

from swarmcache.system.version import software_version
from testbed.box import Box
from tests.support.swarm_helpers import MIB, PATIENCE_S, TRANSFER_S, Swarm

pytestmark = [pytest.mark.box, pytest.mark.slow]

# Writes the IP packets of this host's link until SIGTERM, each after its length.
CAPTURE = """
import signal, socket, sys
sock = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(3))
sock.setsockopt(socket.SOL_SOCKET, 33, 64 << 20)  # SO_RCVBUFFORCE
sock.bind(("eth0", 3))
signal.signal(signal.SIGTERM, lambda *_: sys.exit())
with open(sys.argv[1], "wb") as file:
    print("capturing", file=sys.stderr, flush=True)
    while True:
        packet, (_, protocol, *_) = sock.recvfrom(1 << 17)
        if protocol == 0x800:
            file.write(len(packet).to_bytes(4) + packet)
"""
LARGE, SMALL, NAME = b"in a large file ", b"in a small file ", "patient-0815"


def packets(capture):
    data, at = capture.read_bytes(), 0
    while at < len(data):
        size = int.from_bytes(data[at : at + 4])
        yield data[at + 4 : at + 4 + size]
        at += 4 + size


def inflated(data):
    """The starts of its zlib streams: the names of a directory travel compressed."""
    for header in re.finditer(rb"\x78[\x01\x5e\x9c\xda]", data):
        with suppress(zlib.error):
            yield zlib.decompressobj().decompress(data[header.start() : header.start() + 1000])


@pytest.mark.parametrize("mode", ["off", "require"])
def test_contents_names_and_gossip_are_on_the_link_only_with_off(mode, tmp_path):
    with Box(hosts=2, directory=tmp_path) as box:
        holder, receiver = box.nodes
        capture = receiver.start([sys.executable, "-c", CAPTURE, tmp_path / "capture"])
        capture.wait_for_stderr("capturing", PATIENCE_S)
        swarm = Swarm(box, {"cluster.encryption": mode})
        swarm.start()
        (box.export / "study").mkdir()
        box.put(f"study/{NAME}", SMALL * 10)
        sources = [box.put("large", LARGE * (MIB // 8)), box.export / "study"]
        for node in box.nodes:
            get = swarm.cluster.get(node, *sources, options=["--strict", "--max-stale=1h"])
            large, study = swarm.cluster.paths(get, TRANSFER_S)
            assert large.read_bytes() == LARGE * (MIB // 8)
            assert (study / NAME).read_bytes() == SMALL * 10
        for node in box.nodes:
            swarm.wait_for(node, lambda it: it["node"]["gossip"]["others"] == 1, "gossip")
        assert swarm.cluster.command(holder, "replicas", sources[0]).wait(PATIENCE_S) == 0
        node = swarm.status(receiver)["node"]
        capture.signal(signal.SIGTERM)
        assert capture.wait(PATIENCE_S) == 0
        file_server = socket.inet_aton(box.fs.address)

    own = [it for it in packets(tmp_path / "capture") if file_server not in (it[12:16], it[16:20])]
    tcp, udp = (b"".join(it for it in own if it[9] == protocol) for protocol in (6, 17))
    assert node["read_bytes"] == 0
    assert len(tcp) > 2 * MIB and udp
    tcp += b"".join(inflated(tcp))
    seen = [marker in tcp for marker in (LARGE, SMALL, NAME.encode(), b"registered")]
    assert [*seen, software_version().encode() in udp] == [mode == "off"] * 5
    assert node["connections"]["encrypted" if mode == "off" else "plain"] == 0
