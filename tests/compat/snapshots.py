"""The snapshots of the wire formats in ``wire_formats/``. Running this module renews them."""

import json
import sys
from pathlib import Path

from tests.compat import adapter, buckets, encryption, wire
from tests.compat.releases import LISTED

DIRECTORY = Path(__file__).with_name("wire_formats")
HANDSHAKE = DIRECTORY / "handshake.json"  # the same for all protocol numbers


def _local():
    return {"messages": wire.messages(adapter.LOCAL_CHANNELS), "relay": buckets.relay()}


def _network():
    return {
        "messages": wire.messages(adapter.NETWORK_CHANNELS),
        "transfers": wire.transfers(),
        "gossip": wire.gossip(),
        "encrypted": wire.plain(encryption.records() | encryption.datagram()),
    }


FORMATS = {"local": _local, "network": _network}


def current(name):
    return {"number": adapter.PROTOCOL_NUMBERS[name], **FORMATS[name]()}


def stored(name):
    return json.loads((DIRECTORY / f"{name}.json").read_text())


def main():
    for name, number in adapter.PROTOCOL_NUMBERS.items():
        snapshot = current(name)
        if number <= LISTED[-1].protocols.get(name, 0) and snapshot != stored(name):
            sys.exit(f"{name} protocol {number} is released, and has changed: raise the number")
        text = json.dumps(snapshot, indent=1, sort_keys=True)
        (DIRECTORY / f"{name}.json").write_text(text + "\n")


if __name__ == "__main__":
    main()
