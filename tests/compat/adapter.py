"""Every import of an internal module. After a move or a rename, only this file changes."""

import msgspec

from swarmcache.commands.app import build_app
from swarmcache.core.directories.snapshot import (
    DirectorySource,
    Entry,
    Kind,
    Snapshot,
    encode_snapshot,
)
from swarmcache.core.gossip.datagram_auth import DatagramAuth
from swarmcache.core.gossip.payloads import (
    decode_payload,
    encode_ack,
    encode_digests,
    encode_introductions,
    encode_introductions_wanted,
    encode_nack,
    encode_numbered,
    encode_ping,
    encode_ping_for,
    encode_profiles,
    encode_profiles_wanted,
    encode_received,
    encode_rumours,
    encode_statuses,
    encode_statuses_wanted,
)
from swarmcache.core.gossip.records import (
    DiskHealth,
    NodeProfile,
    NodeStatus,
    Rumour,
    RumourKind,
    StatusRecord,
    pack_profile,
    pack_rumour,
    pack_status,
    profile_tag,
    read_body,
    ring_id,
    status_body,
)
from swarmcache.protocol import directories as trees
from swarmcache.protocol.auth import Acceptor, ClusterKey, Initiator, Keyring
from swarmcache.protocol.control import (
    AboutReplicas,
    BetweenNodes,
    FromAdmin,
    FromPlaced,
    FromTracker,
    NodeAddress,
    PlaceReplica,
    StandsIn,
    ToAdmin,
    ToTracker,
    decode_about_replicas,
    decode_between_nodes,
    decode_from_admin,
    decode_from_placed,
    decode_from_tracker,
    decode_stands_in,
    decode_to_admin,
    decode_to_placed,
    decode_to_tracker,
    encode,
)
from swarmcache.protocol.data import (
    ABSENT,
    BUSY,
    ERROR,
    OK,
    RESPONSE,
    ChunkRequest,
    FilesRequest,
)
from swarmcache.protocol.local import Answer, AnyRequest, decode_request, encode_answer
from swarmcache.protocol.local import encode_request as encode_local_request
from swarmcache.protocol.path_digests import path_digest
from swarmcache.storage.lease_journal import LeaseJournal
from swarmcache.storage.user_tree import User

# Channel -> (message types, decoder, encoder). The channel names are keys in the fixtures.
CHANNELS = {
    "to_tracker": (ToTracker, decode_to_tracker, encode),
    "from_tracker": (FromTracker, decode_from_tracker, encode),
    "stand_in": (StandsIn, decode_stands_in, encode),
    "peer": (BetweenNodes, decode_between_nodes, encode),
    "holder": (AboutReplicas, decode_about_replicas, encode),
    "from_admin": (FromAdmin, decode_from_admin, encode),
    "to_admin": (ToAdmin, decode_to_admin, encode),
    "prefetch_request": (PlaceReplica, decode_to_placed, encode),
    "prefetch_reply": (FromPlaced, decode_from_placed, encode),
    "local_request": (AnyRequest, decode_request, encode_local_request),
    "local_reply": (Answer, msgspec.json.Decoder(Answer).decode, encode_answer),
}
# The session of a directory. Its messages travel in frames.
DIRECTORY_CHANNELS = {"from_client": trees.FromClient, "from_daemon": trees.FromDaemon}
SENDER, RECEIVER = "node1:7381", "node2:7381"


def typer_app():
    return build_app()


def user(uid, name):
    return User(uid, name)


def open_journal(directory):
    return LeaseJournal(directory)


def digest_of_path(path):
    return path_digest(path)


def keyring():
    return Keyring([ClusterKey.from_secret(b"the secret of the fixtures", "compat")])


def node_identity():
    """The identity that a node sends in a handshake."""
    return msgspec.msgpack.encode(NodeAddress(SENDER, 7382, "node1", "rack1"))


def handshake_sides(purpose, identity):
    return (
        Initiator(keyring(), purpose, bytes(range(32)), identity),
        Acceptor(keyring(), purpose, bytes(range(32, 64)), b"acceptor"),
    )


def data_plane_frames():
    return {
        "chunk_request": ChunkRequest(bytes(range(32)), 3, 5).encode(),
        "files_request": FilesRequest(bytes(range(64))).encode(),
        "ok": RESPONSE.pack(OK, 262144),
        "absent": RESPONSE.pack(ABSENT, 0),
        "busy": RESPONSE.pack(BUSY, 0),
        "error": RESPONSE.pack(ERROR, 0),
    }


def encode_frame(message, payload):
    return trees.encode_frame(message, len(payload)) + payload


def decode_frame(channel, frame):
    """The message and the payload."""
    message_bytes, payload_bytes = trees.HEADER.unpack_from(frame)
    body = frame[trees.HEADER.size :]
    assert len(body) == message_bytes + payload_bytes
    message = msgspec.msgpack.decode(body[:message_bytes], type=DIRECTORY_CHANNELS[channel])
    return message, body[message_bytes:]


def snapshot_of(rows):
    """Encode entries that are given as their fields in order."""
    return encode_snapshot(Entry(name, Kind(kind), *rest) for name, kind, *rest in rows)


def open_snapshot(data):
    return Snapshot(data)


def tree_source(root, uid, home, identity, selection):
    return DirectorySource(root, uid, home, identity, selection)


def seal_datagram(payload, time_us):
    return DatagramAuth(keyring(), SENDER, time_us - 1).seal(payload, RECEIVER, time_us)


def open_datagram(datagram, time_us):
    """The id of the sender and the payload, or None."""
    return DatagramAuth(keyring(), RECEIVER, time_us - 1).open(datagram, time_us)


def gossip_sections(payload):
    return decode_payload(payload)


def gossip_status(body):
    return read_body(body)


def gossip_status_bodies():
    sizes = (5 << 30, 3 << 30, 1 << 30)
    return [
        status_body(NodeStatus(*sizes, 2, 3, health, b"held", True), profile_tag(_profile()))
        for health in DiskHealth
    ]


def gossip_payloads():
    """One encoded payload of each type."""
    one, two = ring_id(SENDER), ring_id(RECEIVER)
    epoch = 1_700_000_000_000
    records = [pack_status(StatusRecord(one, epoch, 70_000, 9, b)) for b in gossip_status_bodies()]
    rumours = [pack_rumour(Rumour(kind, one, epoch, 70_000, two, 9)) for kind in RumourKind]
    return {
        "ping": encode_ping(1, SENDER),
        "ack": encode_ack(2),
        "ping_for": encode_ping_for(3, two),
        "nack": encode_nack(4),
        "numbered": encode_numbered(5),
        "received": encode_received([6, 7]),
        "rumours": encode_rumours(two, rumours),
        "statuses": encode_statuses(two, records),
        "profiles": encode_profiles([pack_profile(_profile())]),
        "profiles_wanted": encode_profiles_wanted([one, two]),
        "statuses_wanted": encode_statuses_wanted([two, one]),
        "digests": encode_digests(range(1, 129), answered=True),
        "introductions": next(encode_introductions([(records[1], _profile())])),
        "introductions_wanted": encode_introductions_wanted(one, two, b"\1\0\0\1\1\0\1\0\1"),
    }


def _profile():
    return NodeProfile(NodeAddress(SENDER, 7382, "node1"), "rack1", "0.2.0", 1 << 40)
