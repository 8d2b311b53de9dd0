"""Every import of an internal module. After a move or a rename, only this file changes."""

import os
import socket
import sys
from contextlib import closing
from types import SimpleNamespace
from unittest import mock

import msgspec

from swarmcache.chunks import chunk_digests
from swarmcache.directories.logic.orders import Orders
from swarmcache.directories.logic.pack_groups import pack_group
from swarmcache.directories.logic.site import encode_permit, permit_key
from swarmcache.engine.client.files.source import open_source
from swarmcache.engine.commands.app import build_app
from swarmcache.engine.daemon.sources import relayed
from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.lease_journal import LeaseJournal
from swarmcache.engine.logic.claims import Job
from swarmcache.engine.logic.groups import MEMBER_CHUNK_BYTES, Group, digests_of_files, groupable
from swarmcache.engine.net import lifecycle
from swarmcache.engine.net.data import ABSENT, BUSY, ERROR, OK, RESPONSE, ChunkRequest
from swarmcache.engine.wire import control, local, noise, relay, status
from swarmcache.engine.wire import directories as trees
from swarmcache.engine.wire.auth import Acceptor, ClusterKey, Initiator, Keyring, Release
from swarmcache.engine.wire.control import NodeAddress
from swarmcache.engine.wire.records import TAG_BYTES, record_slices
from swarmcache.engine.wire.snapshot import DirectorySource, Entry, Kind, Snapshot, encode_snapshot
from swarmcache.inputs.archives.variants import extraction_name
from swarmcache.inputs.buckets import objects, urls
from swarmcache.inputs.hub import jobs as hub_jobs
from swarmcache.inputs.hub.repository import File, Repository
from swarmcache.membership.logic.gossip.datagram_auth import DatagramAuth
from swarmcache.membership.logic.gossip.payloads import (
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
from swarmcache.membership.logic.gossip.records import (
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
    ring_id,
    status_body,
)
from swarmcache.membership.logic.sharing import VACANT, Term
from swarmcache.membership.meeting_place import MeetingPlace
from swarmcache.membership.rejection_file import RejectionFile
from swarmcache.run.logic import protocol as run
from swarmcache.run.workspace import get_writes, killed_files
from swarmcache.store.eviction.aliases import remove_dangling_aliases
from swarmcache.store.records.given import read_given
from swarmcache.values.locations import jobs_of, private_secret_dir
from swarmcache.values.path_expansion import user_name
from swarmcache.values.protocol_numbers import LOCAL_PROTOCOL, NETWORK_PROTOCOL


def _encode_frame(message):
    return trees.encode_frame(message, 7)


# Channel -> message types and their encoder.
NETWORK_CHANNELS = {
    "to_tracker": (control.ToTracker, control.encode),
    "from_tracker": (control.FromTracker, control.encode),
    "stand_in": (control.ElectionState, control.encode),
    "peer": (control.BetweenNodes, control.encode),
    "holder": (control.AboutReplicas, control.encode),
    "donor": (control.WantFiles | control.FilesOffered, control.encode),
    "from_admin": (control.FromAdmin, control.encode),
    "to_admin": (control.ToAdmin, control.encode),
    "prefetch_request": (control.PlaceReplica, control.encode),
    "prefetch_reply": (control.FromPlaced, control.encode),
    "to_agent": (run.Plan | run.Order, run.encode),
    "from_agent": (run.Report, run.encode),
}
LOCAL_CHANNELS = {
    "request": (local.AnyRequest, local.encode_request),
    "reply": (local.Answer, local.encode_answer),
    "session_from_client": (trees.FromClient, _encode_frame),
    "session_from_daemon": (trees.FromDaemon, _encode_frame),
}
PROTOCOL_NUMBERS = {"local": LOCAL_PROTOCOL, "network": NETWORK_PROTOCOL}
STATUS_DOCUMENT = status.Document
SENDER, RECEIVER = "node1:7381", "node2:7381"


def local_hello():
    """The first line on a connection to a daemon."""
    return msgspec.json.encode(local.Hello(LOCAL_PROTOCOL)) + b"\n"


def typer_app():
    return build_app()


def user(uid, name):
    return User(uid, name)


def own_user():
    return User(os.geteuid(), user_name(os.geteuid()))


def claim(cache, variables, session, user, path):
    """Give a source's copy to the job with these variables, or else to a session."""
    job = Job(user.uid, jobs_of(variables)[0]) if variables else Job(user.uid, session=session)
    cache.disks.all[0].registry.claims.claim(job, [path])


def end_job(cache, variables, user):
    cache.end_jobs([Job(user.uid, jobs_of(variables)[0])])


def write_marks(cache, version_id, user, directory, written_s):
    """Record that a user has prefetched a replica, and that their ``cp`` wrote into a directory."""
    cache.note_prefetched(version_id, user.name)
    cache.disks.all[0].index.results.mark(user.uid, [directory], written_s)


def read_marks(cache, version_id, user, directory):
    """Who has prefetched a replica, and when the user last wrote below a directory."""
    index = cache.disks.all[0].index
    names = [name for _, name in index.prefetches.among([version_id])]
    return names, index.results.latest_below(user.uid, directory)


def claimants(cache, user, path):
    """The jobs that keep the copy of a path."""
    jobs = cache.disks.all[0].registry.claims.jobs_on([user.uid], path)
    return [job.scheduler_id or job.session for job in jobs]


def job_id(variables):
    return jobs_of(variables)[0]


def tidy(cache):
    """What a daemon does every few seconds, if it finds no process of any job."""
    cache.end_jobs(cache.claiming_jobs())
    cache.disks.all[0].flush()
    list(remove_dangling_aliases(cache.trees.disks()))


def tell_of_killed(directory):
    """What a job stores when it names a killed job's directory to its user."""
    with mock.patch.object(killed_files, "send_problem"):
        killed_files.announce([bytes(directory)])


def expire_killed(cache, until_s):
    """Remove the killed jobs' directories that were named before this time."""
    cache.disks.all[0].views.remove_told(until_s)


def note_saved(directory, path):
    """What a job stores beside a kept cache when it has saved a file that it wrote into a copy."""
    get_writes.note_saved(directory, [bytes(path)])


def unsaved_writes(directory):
    """The files that killed jobs have written into the copies of a kept cache."""
    return [os.fsdecode(file.path) for file in get_writes.find(directory, lambda: None).files]


def given_entries(view):
    """The fields of each entry that the daemon has put into a job's tree, by path."""
    fd = os.open(view, os.O_RDONLY)
    try:
        return {path: list(given) for path, given in read_given(fd).items()}
    finally:
        os.close(fd)


def private_key_tag(directory, config):
    """The tag of the key that servers without a secret file take from this directory."""
    with mock.patch.object(lifecycle, "private_secret_dir", lambda _: str(directory)):
        return lifecycle.cluster_keys(config)[0].tag


def private_directory(uid):
    return private_secret_dir(uid)


def open_journal(directory):
    return LeaseJournal(directory)


def open_rejection_file(directory, config):
    return RejectionFile([str(directory)], config)


def vacate_term(root, name, number):
    """Leave a meeting place as the last job of a shared swarm does."""
    MeetingPlace(str(root), name).bid(Term(number, VACANT))


def slurm_epilog(sockets):
    """The installed epilog's command, with a directory in place of /var/tmp."""
    code = (
        "import importlib.metadata as m, swarmcache.run.workspace.places as places\n"
        f"places.SWARMS_DIRS = [{str(sockets)!r}]\n"
        "(epilog,) = m.entry_points(name='swarmcache-slurm-epilog')\n"
        "raise SystemExit(epilog.load()())"
    )
    return [sys.executable, "-c", code]


def name_of_extraction(archive):
    with closing(open_source(os.fsencode(archive))) as source:
        return extraction_name(source)


def store_hub_file_list(repository, commit, files):
    """``files``: the size and the blob of each name."""
    tree = {name: File(*fields) for name, fields in files.items()}
    Repository(str(repository.parent), repository.name).set_tree(commit, tree)


def resolve_hub_name(name, environ):
    """The commit, and the variables that ``run`` adds to those of its job."""
    pinned = hub_jobs.pin(name.encode(), environ)
    return pinned.commit, hub_jobs.job_variables([pinned], None, environ)


def keyring(encryption):
    keys = Keyring([ClusterKey.from_secret(b"the secret of the fixtures", "compat")], encryption)
    keys.release = Release("0.15.0", 5)  # so that the handshake's bytes never change
    return keys


def node_identity():
    """The identity that a node sends in a handshake."""
    return msgspec.msgpack.encode(NodeAddress(SENDER, 7382, "node1", "rack1"))


def refusal():
    return control.encode(control.Refused("problem", remedy="remedy"))


def handshake_sides(purpose, identity, modes):
    return (
        Initiator(keyring(modes[0]), purpose, bytes(range(32)), identity),
        Acceptor(keyring(modes[1]), purpose, bytes(range(32, 64)), b"acceptor"),
    )


def fixed_ephemeral_keys():
    """A context in which an encrypted handshake always has the same bytes."""
    real = noise.Handshake

    def fixed(*arguments, initiator):
        key = (b"i" if initiator else b"a") * 32
        return real(*arguments, initiator=initiator, ephemeral=key)

    return mock.patch.object(noise, "Handshake", fixed)


def skip_bytes(ciphers, size_bytes):
    """Continue as if messages of this size had been sent."""
    ciphers._send._used_bytes = size_bytes


def sent_response_data(ciphers, data, section_bytes):
    """What a server writes to an encrypted data connection after the header of a response."""
    sent = bytearray()
    for record in record_slices(len(data), section_bytes):
        sealed = memoryview(bytearray(len(data[record]) + TAG_BYTES))
        ciphers.seal_record(data[record], sealed)
        sent += sealed
    return bytes(sent)


def data_plane_frames():
    return {
        "span_request": ChunkRequest(bytes(range(32)), 3, 70_000, 9, 1 << 20).encode(),
        "ok": RESPONSE.pack(OK, 262144),
        "absent": RESPONSE.pack(ABSENT, 0),
        "busy": RESPONSE.pack(BUSY, 0),
        "error": RESPONSE.pack(ERROR, 0),
    }


def group_of(contents, split=False):
    """The id and the chunks of the group of these versions, in the order that nodes agree on."""
    group = Group.of(groupable(list(contents)), split=split)
    layout = group.layout
    own = [chunk_digests(MEMBER_CHUNK_BYTES, contents[member]) for member in group.members]
    digests = digests_of_files(
        layout, zip(layout.fragments(0, layout.chunk_count), own, strict=True)
    )
    return {
        "id": group.version_id,
        "chunk_size_bytes": layout.chunk_size_bytes,
        "chunks": [
            [layout.length_bytes(chunk), digests[chunk]] for chunk in range(layout.chunk_count)
        ],
    }


def group_of_packs(source, snapshot, split):
    """The id and the chunk sizes of the group of all packs of a snapshot."""
    packs = [source.pack_version(segment) for segment in snapshot.segments]
    group = pack_group(packs, snapshot.segments, split=split)
    sizes_bytes = map(group.layout.length_bytes, range(group.layout.chunk_count))
    return {"id": group.version_id, "chunks": list(sizes_bytes)}


def permit_of(source):
    """The content and the id of a permit that allows the first of two packs."""
    permit = encode_permit(permit_key([b"a" * 32, b"b" * 32]), [True, False])
    return {"content": permit, "id": source.permit_version(bytes(32), len(permit)).version_id}


def snapshot_of(rows, sparse=None, listings=None):
    """Encode entries that are given as their fields in order, and the listings of directories."""
    orders = Orders()
    for directory, names in (listings or {}).items():
        orders.add(directory, names)
    entries = (Entry(name, Kind(kind), *rest) for name, kind, *rest in rows)
    return encode_snapshot(entries, sparse, orders.encode())


def listed_order(snapshot, directory, names):
    """The names of a directory as the file server has listed them; None if that is unknown."""
    names = sorted(names)
    return names if Orders.decode(snapshot.orders).arrange(directory, names) else None


def open_snapshot(data):
    return Snapshot(data)


def tree_source(root, uid, home, identity, selection, unneeded=()):
    return DirectorySource(root, uid, home, identity, selection, aliased=True, unneeded=unneeded)


def claim_of(endpoint, bucket, key, facts):
    """The packet of a claim. ``facts``: an object's size, mtime and ETag, or None for a prefix."""
    version = facts and objects.version_of(*facts)
    return msgspec.msgpack.encode(relay.Claim(relay.bucket_path(endpoint, bucket, key), version))


def claim_with_room(endpoint, bucket, key, facts):
    """The packet of an object's claim, from a client that can send further requests."""
    path = relay.bucket_path(endpoint, bucket, key)
    return msgspec.msgpack.encode(relay.Claim(path, objects.version_of(*facts), has_room=True))


def source_path_of_url(endpoint, bucket, rest):
    url = urls.BucketUrl(f"s3://{bucket}/{rest}".encode())
    url.bucket = SimpleNamespace(
        endpoint=endpoint, name=bucket, owner=SimpleNamespace(qualifier="")
    )
    return url.source_path


def source_path_after_reading(url):
    """The path of a URL once the keys in the environment have read its bucket. Sends nothing."""
    url = urls.BucketUrl(url.encode())
    url.bucket.owner.claim()
    return url.source_path


def object_behind(packet, uid):
    return _examine_relay(relayed.claimed_object, packet, uid)


def prefix_behind(packet, uid):
    return _examine_relay(relayed.claimed_prefix, packet, uid)


def _examine_relay(examine, packet, uid):
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with ours, theirs:
        ours.send(packet)
        return examine(theirs.fileno(), uid)


def bucket_server(path):
    return relayed.bucket_server(path)


def entries_of_prefix(prefix, facts_by_key):
    listing = [objects.Listed(key, objects.version_of(*each)) for key, each in facts_by_key.items()]
    return objects.entries_of(prefix, listing)


def relay_frames(offset, size_bytes):
    statuses = {"fine": relay.FINE, "changed": relay.CHANGED, "failed": relay.FAILED}
    return {"question": relay.QUESTION.pack(offset, size_bytes), "statuses": statuses}


def seal_datagram(payload, time_us):
    return DatagramAuth(keyring("off"), SENDER, time_us - 1).seal(payload, RECEIVER, time_us)


def encrypt_datagram(payload, time_us):
    """The encrypted datagram, and its copy for nodes that do not encrypt."""
    sender = DatagramAuth(keyring("prefer"), SENDER, time_us - 1)
    sender.learn(True, time_us)
    return sender.datagrams(payload, RECEIVER, time_us)


def gossip_sections(payload):
    return decode_payload(payload)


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
