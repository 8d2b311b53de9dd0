"""The messages between the coordinator of ``run`` and its agents, one line of JSON each.

The coordinator sends ``Plan``, ``Join``, ``Started``, many ``Heartbeat`` and ``Stop``. srun copies
its stdin to all tasks, so all agents get the same lines. A node sends ``Hello``, ``Linked``, any
``Probed``, ``Chosen``, ``Serving``, many ``Fetching``, ``Timed``, ``Ready``, ``Observing``, many
``Alive``, ``Observed`` and finally ``Totals``, amid many ``Leaving``. Its output may be mixed with
other text, such as a login banner or a traceback.

Through any launcher, ``SealedPlan``, ``KeyWanted`` and ``PlanKey`` take the place of ``Plan``.
"""

from __future__ import annotations

from enum import StrEnum

import msgspec

from swarmcache.engine.wire.status import Encryption
from swarmcache.values.locations import BUCKET_SCHEME
from swarmcache.values.protocol_numbers import NETWORK_PROTOCOL

PROTOCOL = NETWORK_PROTOCOL
ALONE = "this job runs alone, without --share"
NCCL_VARIABLE = "NCCL_SOCKET_IFNAME"


class InputKind(StrEnum):
    DATA = "data"
    ARCHIVE = "archive"
    ENVIRONMENT = "environment"
    PACKED_ENVIRONMENT = "packed environment"
    MOUNT = "mount"


class Input(msgspec.Struct, frozen=True):
    """A path that each node caches before the command starts.

    * ``path``: an absolute path, an ``s3://`` URL, or an ``hf://`` name that is not yet resolved.
    * ``name``: the ``D`` of ``--data D=PATH``; empty for ``--prefetch`` and ``--mount``.
    * ``pinned``: for a resolved ``hf://`` name, the encoded ``Pinned`` of ``inputs/hub/jobs.py``.
    * ``typed``: the path as the user has given it.
    """

    kind: InputKind
    path: bytes
    name: str = ""
    pinned: bytes = b""
    typed: bytes = b""

    @property
    def is_url(self) -> bool:
        return self.path.startswith(BUCKET_SCHEME)

    @property
    def original(self) -> bytes | None:
        """What a node without a copy reads instead. An archive or a URL has no such path."""
        is_archive = self.kind in (InputKind.ARCHIVE, InputKind.PACKED_ENVIRONMENT)
        return None if is_archive or self.is_url else self.path

    @property
    def needs_copy(self) -> bool:
        """Whether the job cannot start without its copy: it gets a path, but has no original."""
        return bool(self.name) and self.original is None

    @property
    def promises_copy(self) -> bool:
        """Whether the job may edit or remove what is at its path, although it has an original."""
        return self.kind is InputKind.DATA and bool(self.name) and self.original is not None

    @property
    def is_linked(self) -> bool:
        """Whether the job reaches it through the node's directory of ``links``."""
        is_hub_name = bool(self.pinned) or not (self.path.startswith(b"/") or self.is_url)
        return bool(self.name) or is_hub_name or self.kind is InputKind.MOUNT

    @property
    def is_environment(self) -> bool:
        return self.kind in (InputKind.ENVIRONMENT, InputKind.PACKED_ENVIRONMENT)

    @property
    def option(self) -> str:
        """The command-line option by which a message names this input."""
        if self.is_environment:
            return "--env"
        if not self.name:
            return "--mount" if self.kind is InputKind.MOUNT else "--prefetch"
        return f"--{'data' if self.kind is InputKind.DATA else 'extract'} {self.name}"


class Mount(msgspec.Struct, tag=True):
    """A copy that is mounted over its original, or is to be."""

    point: bytes  # a real path, once it is mounted
    source: bytes  # the path under which the original was cached
    copy: bytes
    disk: bytes  # the user's directory in the cache that has the copy
    size_bytes: int = 0
    mtime_ns: int = 0  # of the original, like the mode
    mode: int = 0
    is_whole: bool = False  # it is a directory
    originals: list[bytes] = []  # the names in that directory whose originals are mounted back
    overlay: bytes = b""  # what shows that directory's copy in the file server's order, if any


class Link(msgspec.Struct, tag=True):
    """The link of the input with this index, which leads to a copy on a ``Mount.disk``."""

    index: int
    copy: bytes
    disk: bytes


class Message(msgspec.Struct, tag_field="swarmcache", tag=True):
    """Base class."""


class Options(msgspec.Struct):
    """The user's options for each node. Paths are absolute. ``logs``: the job's output files."""

    inputs: list[Input]
    cache_dir: bytes | None
    keep_cache: bool
    interface: str | None
    share: str | None = None
    encrypt: bool | None = None  # None: neither --encrypt nor --no-encrypt
    max_stale_s: float = 0.0
    writable: list[bytes] = []
    extract_limit_bytes: int | None = None
    logs: list[bytes] = []
    no_wait: bool = False
    exclude: list[bytes] = []
    working_directory: bytes = b""  # to which the globs may be relative
    recent_work: list[bytes] = []  # entries of projects in which the coordinator has found changes
    observe: bool = True  # the setting ``run.observe``
    trusts_site_list: bool = False  # the job has one node, and no ``--max-stale``

    def is_project(self, directory: bytes) -> bool:
        """Whether the mounted directory with this real path is treated as a project.

        A project contains the working directory. Its recently changed entries are not cached.
        """
        return (self.working_directory + b"/").startswith(directory + b"/")

    def awaits(self, job_input: Input) -> bool:
        """Whether the command starts only once this input is cached.

        It always waits for one with a name, whose path it takes for that of a copy.
        """
        return bool(job_input.name) or not self.no_wait

    @property
    def hands_over(self) -> bool:
        """Whether the job gets paths, for which the nodes need links."""
        return any(job_input.is_linked for job_input in self.inputs)

    @property
    def mounts(self) -> bool:
        return any(job_input.kind is InputKind.MOUNT for job_input in self.inputs)


class Plan(Message):
    """What to start. ``name`` is that of the swarm's directories.

    Without ``daemons``, the nodes have theirs already, and the agents only fetch the inputs.
    ``alone``: there are no other nodes. ``environ``: variables that ssh does not pass on.
    ``memory_bytes``: what Slurm allows the job on a node, if it says so. ``swarms_per_node``: how
    many swarms share that memory. ``meeting_root``: the directory of the meeting places, if
    ``--share`` is in effect. ``working_directory``: that of the coordinator, if it exists.
    ``bucket_environ``: for a job with URLs, the variables that reach their buckets. They may hold
    keys, so only the fetcher gets them. ``has_reader``: the job's stderr is not /dev/null.
    """

    name: str
    job: str
    secret: bytes
    options: Options
    alone: bool
    environ: list[tuple[bytes, bytes]]
    memory_bytes: int | None
    swarms_per_node: int
    daemons: bool = True
    meeting_root: bytes | None = None
    working_directory: bytes = b""
    bucket_environ: list[tuple[bytes, bytes]] | None = None
    only_observes: bool = False  # the job needs nothing else from its one agent
    encryption: Encryption = "require"  # of the job's own daemons
    has_reader: bool = True

    @property
    def stays(self) -> bool:
        """Whether the agents stay until the end of the job."""
        return self.daemons or self.options.hands_over or self.options.no_wait or self.only_observes

    @property
    def shares_cache(self) -> bool:
        """Whether the jobs on a node may use one cache.

        That takes ``--share``, and a job that has not declared writes to a named input's copy.
        """
        may_edit_copies = bool(self.options.writable) and self._has_named_input
        return self.meeting_root is not None and not may_edit_copies

    @property
    def editable(self) -> bool:
        """Whether the cached files get write permission, so that a job's ``cp`` of one has it too.

        A job should not be able to change another job's files. So a shared cache is editable only
        if the job's inputs are mounts, which are read-only. That leaves the paths from ``get``
        open. But otherwise a task of a sweep could not edit its ``cp -r`` of a mounted template.
        """
        if self.shares_cache:
            return self.options.mounts and not self._has_named_input
        if not self.daemons:  # the cache is not this job's own
            return False

        inputs = self.options.inputs
        has_data = any(job_input.name and not job_input.is_environment for job_input in inputs)
        return has_data or self.options.mounts or self.options.keep_cache

    @property
    def _has_named_input(self) -> bool:
        return any(job_input.name for job_input in self.options.inputs)


class SealedPlan(Message):
    """An encrypted ``Plan``, and the coordinator's public key. See ``plan_sealing.py``."""

    sender: bytes
    ciphertext: bytes


class KeyWanted(Message):
    """An agent's reply to ``SealedPlan``, with its own public key."""

    public_key: bytes


class PlanKey(Message):
    """The key of the ``SealedPlan``, wrapped for the agent whose public key ends in ``to``."""

    to: bytes
    wrapped: bytes


class CacheUsers(StrEnum):
    """Which of the user's jobs use a node's cache."""

    THIS_JOB = "this job"
    SHARE_NAME = "share name"
    ALL_JOBS = "all jobs"  # it is a permanent daemon's


class Fetch(Message):
    """From an agent to its fetcher. ``directories``: those of the node's links.

    ``has_daemon``: False after a reported failure.
    """

    options: Options
    directories: list[bytes]
    editable: bool
    has_daemon: bool
    cache_users: CacheUsers = CacheUsers.THIS_JOB


class Join(Message):
    """The tracker's address. The server that offered it runs the tracker.

    With ``--share`` the offers are the daemons' addresses, and this one is the job's delegate.
    An agent gives an empty one to a server that it starts later, which needs no delegate.
    With ``trial``, the servers only probe those addresses, and a second ``Join`` has the winner.
    """

    tracker: str
    trial: list[str] = []


class Activate(Message):
    """A request of ``activation.py``, for the agent on this host."""

    host: str
    request: bytes


class Protect(Message):
    """Mount read-only the originals of those inputs with these indexes that have no copy.

    ``directory``: the directory of links that the job gets. A node with such inputs replies.
    """

    indexes: list[int]
    directory: str


class Observe(msgspec.Struct):
    """The command whose opens are to be observed, and its ``PATH``.

    ``explorers``: the hosts that also look for what it may read on file servers.
    """

    command: list[bytes]
    search_path: bytes
    explorers: list[str]


class Started(Message):
    """The job starts, whether or not the node is ready. ``observe`` asks for ``Observing``."""

    observe: Observe | None = None


class Wish(msgspec.Struct):
    """What a copy tool on one node waits for; see ``deliveries.py``.

    ``points``: the mounts to release. ``kept``: the paths that are not to be released from now on.
    """

    key: str
    points: list[bytes]
    kept: list[bytes]


class Release(Message):
    """The wishes of one round of ``release_rounds.py``. Each node answers ``Released``."""

    round: int
    points: list[bytes]
    kept: list[bytes]


class Granted(Message):
    """All nodes have carried out the wishes with these keys."""

    keys: list[str]


class CutOff(Message):
    """From an agent to its watcher: there is no other node, or the coordinator is gone."""


class CacheRemoved(Message):
    """From an agent to its watcher: the cache with this ``Mount.disk`` has been removed."""

    disk: bytes


class Heartbeat(Message):
    """The coordinator is alive."""


class Stop(Message):
    """Clean up now. If stdin ends without this, an agent waits for the job's processes.

    ``comparer``: the one host that first looks for changes to the originals of its mounts.
    """

    comparer: str = ""


class Hello(Message):
    """A node's greeting, sent first by its agent and then by its server.

    The agent leaves ``tracker`` empty. The server offers to run the tracker at that address.
    ``offers``: ``tracker`` and the server's addresses on its other networks, best first.
    """

    host: str
    tracker: str
    offers: list[str] = []


class Probed(Message):
    """Whether the node has connected to an address of the trial."""

    offer: str
    reached: bool


class Chosen(Message):
    """Where the node caches, and its interface, if it has peers. ``better``: one it prefers."""

    directory: str
    free_bytes: int
    interface: str = ""
    better: str = ""


class Linked(Message):
    """The node has the links to its inputs in each of these directories, best first."""

    directories: list[str]


class Storing(Message):
    """Names one of the node's cache directories, which ``run`` must bind into containers."""

    directory: bytes


class Serving(Message):
    """The daemon accepts clients.

    While the fetcher is silent, the message is repeated with ``advanced`` false.
    """

    advanced: bool = True


class Fetching(Message):
    """The progress of the node's inputs. ``total_bytes`` is None while it is unknown.

    ``advanced``: since the last such message it has got bytes, its disk work has advanced, or it
    has waited for a slot or a scan.
    ``waiting_for``: what delays it, in words. The files are those in directories.
    """

    advanced: bool
    done_bytes: int
    total_bytes: int | None
    waiting_for: str
    done_files: int = 0
    total_files: int = 0


class Cached(Message):
    """From a fetcher to its agent: the input with this index has a copy at ``path``.

    ``since_ns``: the wall-clock time of this report. Later changes to the copy count as the job's.
    """

    index: int
    path: bytes
    since_ns: int


class TookView(Message):
    """From a fetcher to its agent, which is to hold this view until the job's files are saved."""

    view: bytes


class Placed(Message):
    """The link of the input with this index leads to its copy."""

    index: int


class MemberMounts(Message):
    """The list of the bundle with this index needs read-only mounts (``mounts/members.py``).

    A fetcher tells its agent, which passes it on if it has made them.
    """

    index: int


class Protected(Message):
    """The reply to ``Protect``: the inputs whose originals are mounted, or why they are not."""

    indexes: list[int]
    problem: str = ""


class Origins(Message):
    """Where the bytes of a job's inputs have come from on one node, so far.

    ``is_daemon_shared``: the ``Totals`` of the node's daemon include other jobs.
    """

    file_server_bytes: int = 0
    peers_bytes: int = 0
    cache_bytes: int = 0
    is_daemon_shared: bool = False


class Mounted(Message):
    """The job sees read-only copies on this node."""


class Unusable(Message):
    """The node can neither cache nor read the input with this index."""

    index: int
    text: str


class Unfit(Message):
    """The job must not start on this node, which fetches nothing."""

    text: str


class Timed(Message):
    """How long the node's phases have taken, which may overlap. None: it has not had that one.

    A fetcher sends it before ``Ready``. It may send it again after late copies, with new totals.
    ``busy_s`` is the time with at least one phase running.
    """

    scan_s: float | None = None
    copy_s: float | None = None
    mount_s: float | None = None
    busy_s: float = 0.0


class Ready(Message):
    """The node has finished fetching the inputs."""


class Reply(Message):
    """A part of the reply to ``Activate``. An empty one ends it."""

    part: bytes


class Observing(Message):
    """The command need not wait for the node's observer any longer."""


class Disturbed(Message):
    """The job may have got originals in place of copies that it had."""


class ReleaseWanted(Message):
    """A part of a ``Wish``. An empty one ends it."""

    part: bytes


class Released(Message):
    """The node has carried out the ``Release`` of this round."""

    round: int


class Accompanying(Message):
    """From a watcher to its agent: a process may still work for a copy tool after the job's end."""


class Undelivered(Message):
    """The job fails: a result that it has copied to a mounted path could only be saved."""


class Observed(Message):
    """A part of the node's result, see ``observations.py``. An empty one ends it."""

    part: bytes


class Alive(Message):
    """An agent's heartbeat, needed because srun has no usable report of a killed task."""


class Leaving(Message):
    """The agent's clean-up advances. The bytes are those of the added files that it saves."""

    saved_bytes: int = 0
    total_bytes: int = 0


class Unsaved(Message):
    """Files that the job has added to a copy could not be saved."""

    text: str


class Terminated(Message):
    """The agent has received SIGTERM."""


class Problem(Message):
    """A problem to report. After a ``fatal`` one the node has no daemon.

    Of all problems of one ``kind``, only one is shown. By default the text is the kind.
    ``locates_files``: it says where a job's files are, so no limit of lines may hide it.
    """

    text: str
    fatal: bool = False
    kind: str = ""
    locates_files: bool = False


class Totals(Message):
    """Where the bytes that the node's clients requested came from, and what it sent to peers.

    ``cache_bytes`` lacks the job's inputs, which have their ``Origins``. ``files``: checksums of
    the paths of a few files that it fetched.
    """

    file_server_bytes: int
    peers_bytes: int
    cache_bytes: int
    uploaded_bytes: int
    files: list[int]


class OtherVersion(Message):
    """In place of an agent: the node's swarmcache has another ``PROTOCOL``.

    The coordinator's driver adds ``refusal``, which names both releases.
    """

    version: str
    protocol: int
    refusal: str = ""


class Exited(Message):
    """The agent has exited. Its wrapper script sends this."""


Order = PlanKey | Join | Activate | Protect | Started | Heartbeat | Stop | Release | Granted
WatcherOrder = Release | Granted | CutOff | CacheRemoved
_StartReport = KeyWanted | Hello | Probed | Chosen | Serving
_InputReport = Linked | Storing | Fetching | Cached | Origins | Mounted | Unusable | Unfit
_DeliveryReport = ReleaseWanted | Released | Accompanying | Undelivered
_LinkReport = TookView | Placed | MemberMounts | Protected
_EndReport = Terminated | Leaving | Unsaved | Totals | OtherVersion | Exited
_JobReport = Reply | Observing | Disturbed | Observed | Alive | Problem | _DeliveryReport
Report = _StartReport | _InputReport | _LinkReport | Timed | Ready | _JobReport | _EndReport


def encode(message: Message) -> bytes:
    return msgspec.json.encode(message) + b"\n"


def decode_report(line: bytes) -> Report | None:
    """Return the message that ends a line of an agent's output, or None for other text."""
    try:
        report: Report = msgspec.json.decode(line[line.index(b'{"swarmcache"') :], type=Report)
    except ValueError:
        return None
    return report
