"""Samples of encrypted traffic, made with fixed nonces and ephemeral keys."""

import itertools

from blake3 import blake3

from swarmcache.errors import EncryptionMismatch
from tests.compat import adapter, wire

MODES = ("off", "prefer", "require")
# Around the end of a Noise message, and longer than a section of several records.
PAYLOAD_BYTES = (0, 65_518, 65_519, 65_520, 10_000_000)
SECTION_BYTES = 9 << 20


def _shake_hands(modes):
    """Both sides, and the frames that they have exchanged."""
    sides = adapter.handshake_sides("tracker", adapter.node_identity(), modes)
    frames = [sides[0].first()]
    with adapter.fixed_ephemeral_keys():
        while (reply := sides[len(frames) % 2].handle(frames[-1])) is not None:
            frames.append(reply)
    return *sides, frames


def _ciphers():
    """The initiator's end of a new encrypted connection."""
    return _shake_hands(("require", "require"))[0].session_keys()


def handshake(modes):
    """The frames, then a message in each direction, or the acceptor's refusal."""
    initiator, acceptor, frames = _shake_hands(modes)
    try:
        ends = [initiator.session_keys(), acceptor.session_keys()]
    except EncryptionMismatch:
        return [*frames, acceptor.seal_refusal(adapter.refusal())]
    for sending, receiving in (ends, reversed(ends)):
        frames.append(sending.seal(b"message"))
        assert receiving.open(frames[-1]) == b"message"
    return frames


def handshakes():
    return {" to ".join(modes): handshake(modes) for modes in itertools.product(MODES, repeat=2)}


def records():
    """Long payloads are given by their digests."""
    found = {}
    for size_bytes in PAYLOAD_BYTES:
        payload = blake3(b"").digest(size_bytes)
        found[f"message of {size_bytes}"] = blake3(_ciphers().seal(payload)).digest()
        sent = adapter.sent_response_data(_ciphers(), payload, SECTION_BYTES)
        found[f"response of {size_bytes}"] = blake3(sent).digest()
    # Both ends change the key after a number of bytes, without a signal.
    for power in range(34, 39):
        end = _ciphers()
        adapter.skip_bytes(end, 1 << power)
        found[f"after {1 << power} bytes"] = end.seal(b"message")
    return found


def datagram():
    """The time is not round, since the nonce of a plain copy is."""
    sealed, copy = adapter.encrypt_datagram(adapter.gossip_payloads()["ping"], wire.TIME_US + 1)
    return {"sealed": sealed, "copy": copy}
