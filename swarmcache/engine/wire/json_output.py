"""The objects that the commands print with ``--json``. ``status.py`` has those inside a status.

The keys are frozen. The manual's reference is generated from the classes of both modules, so each
class has a docstring for users, and each key a comment beside or above it.
"""

from __future__ import annotations

from typing import Literal, NotRequired, TypedDict

from swarmcache.engine.wire.status import Cluster, Directory, Member, Node


class PathKeys(TypedDict):
    """The keys that name an original."""

    path: str  # the real path of the original
    path_base64: NotRequired[str]  # the exact bytes of ``path``, if they are not UTF-8


class Keeper(TypedDict):
    """A job or process that keeps a copy from being evicted."""

    # ``job`` of a scheduler, ``session``, ``process``, or ``another user`` if you may not see it
    kind: str
    id: str  # the number of the job, session or process; empty for ``another user``
    user: str  # the name of its user; empty for ``another user``
    pid: int | None  # of a job or session with a claim: one of its processes


class CachedFile(PathKeys):
    """A cached file, an unpacked archive or, with ``--directories``, a cached directory."""

    version_id: str  # identifies the cached state of the original, in hex
    size_bytes: int  # the size of the file, or of all files in the directory
    age_s: float  # the time since it was cached
    idle_s: float  # the time since its last use
    copies: list[str]  # the path of your copy; for root, those of the first few users
    pinned_by: list[str]  # the names of the users who have pinned it
    verified: bool  # false while it must be checked before its next use, as after a crash
    in_use: bool  # a process has it open, or a client holds it
    # why it stays: ``pinned``, ``claimed``, ``held``, ``in_use`` or ``young``; otherwise ``idle``
    reason: str
    kept_by: list[Keeper]  # up to eight of those that keep it
    replicas_elsewhere: int | None  # the number of other nodes that have it; null if unknown
    files: NotRequired[int]  # for a directory, the number of its files
    unpacked: NotRequired[bool]  # true for an unpacked archive, whose ``path`` is the archive's
    outdated: NotRequired[bool]  # true if the node knows that the original has changed since
    cached_by: NotRequired[list[str]]  # only for root: the first few users who are charged for it


class Outcome(PathKeys):
    """The result for one cached file, or for a path that matches none."""

    done: bool  # the command has succeeded for this path
    note: str  # the cause of a failure, or a remark; otherwise empty
    size_bytes: int | None  # the size of the file; null if the path matches none
    rotten_chunks: NotRequired[int]  # if ``verify`` has hashed the file, its corrupt chunks


class Location(TypedDict):
    """A copy of a file on one node."""

    node: str  # the node's host name
    path: str  # the path of your copy on that node
    path_base64: NotRequired[str]  # the exact bytes of ``path``, if they are not UTF-8
    linked: bool  # that path exists; if not, your next ``get`` there creates it without a transfer


class LocatedFile(PathKeys):
    """A file, with the nodes that have its current version."""

    size_bytes: int  # the size of the file
    replicas: list[Location]  # its copies
    more: int  # the number of further nodes that the tracker lists, but that were not asked
    reason: str  # why ``replicas`` may be incomplete; otherwise empty


class Host(TypedDict):
    """A node that has some of the files. The one with the most bytes comes first."""

    node: str  # the node's host name
    size_bytes: int  # the total size of the files that it has


class PrefetchedFile(PathKeys):
    """The result for one file on one node."""

    size_bytes: int  # the size of the file
    node: str  # the node's address, as ``HOST:PORT``
    name: str  # the node's host name, or else its address
    placed: bool  # the node has the file now
    hit: bool  # the node had the file before
    reason: str  # the cause of a failure; otherwise empty


class Holder(TypedDict):
    """A user who has or keeps a file on one node."""

    node: str  # the node's host name; its address if two nodes share a name
    user: str  # the user's name; ``site.paths`` for a pin of the site list, or empty for no user
    reason: str  # ``pinned``, ``claimed``, ``held``, ``in_use``, ``young`` or ``idle``
    job: str  # the job that has claimed or holds it, such as ``job 4711``; otherwise empty


class ReplicatedFile(PathKeys):
    """One version of a file, with the nodes that have it."""

    version_id: str  # identifies the cached state of the original, in hex
    size_bytes: int  # the size of the file
    idle_s: float  # the time since its last use on any node
    nodes: list[str]  # the nodes' host names; their addresses if two nodes share a name
    holders: list[Holder]  # who has it on each node, and why it stays there
    # for an unpacked archive, whose ``path`` is a name in the cache: the archive's real path
    archive: NotRequired[str]
    archive_base64: NotRequired[str]  # the exact bytes of ``archive``, if they are not UTF-8


class ForgottenFiles(TypedDict):
    """What one node has removed."""

    node: str  # the node's host name; its address if two nodes share a name
    dropped: int  # the number of files that it has removed; for the selected users, if any
    dropped_bytes: int  # their total size, with what jobs had added to the removed directories
    kept: int  # the number of selected files that it could not remove, such as pinned ones


class Setting(TypedDict):
    """The value of one setting, and where it comes from."""

    value: str | bool | float | list[str]  # as in a settings file, so a size or duration is text
    origin: Literal["default", "file", "environment", "option"]  # the kind of its source
    place: str  # the file, variable or option that has set it, or ``default``


class Configuration(TypedDict):
    """The settings that a daemon or tracker would get now."""

    file: str | None  # the settings file; null if there is none
    settings: dict[str, Setting]  # all settings, by their dotted names
    warnings: list[str]  # messages about ambiguous values
    ignored_variables: list[str]  # the ``SWARMCACHE_`` variables that name no setting


class Finding(TypedDict):
    """A problem that ``doctor`` has found, or a note."""

    what: str  # the problem or remark
    where: str  # what it concerns, such as a setting, a path or a node
    do: NotRequired[str]  # the remedy; absent from a note that needs no action


class Diagnosis(TypedDict):
    """The result of all checks."""

    wrong: list[Finding]  # the problems, any of which makes the exit code 1
    notes: list[Finding]  # remarks, and warnings about other nodes


class UserShare(TypedDict):
    """The bytes of one user on one node."""

    node: str  # the node's address, as ``HOST:PORT``
    user: str  # the user's name; empty for what belongs to no user, such as the site list
    usage: dict[str, int]  # the bytes, by reason
    kept_bytes: int  # the part that cannot be evicted


class SilentNode(TypedDict):
    """A node that has not answered."""

    node: str  # the node's address, as ``HOST:PORT``
    reason: str  # the cause


class Users(TypedDict):
    """Who has the room in the caches, as the nodes have told on request."""

    shares: list[UserShare]  # the one with the most ``kept_bytes`` comes first
    silent: list[SilentNode]  # the nodes that were asked in vain
    unasked: int  # the number of nodes for which no time was left; those that keep least


class Status(TypedDict):
    """The state of this node and of the cluster."""

    node: Node | None  # this node's daemon; null on a host without one
    cluster: Cluster | None  # the tracker's view; null if the tracker does not answer
    reason: str  # why ``cluster`` is null; otherwise empty
    members: list[Member] | None  # all nodes as gossip knows them; null without gossip or daemon
    kept_cache: NotRequired[Directory]  # on a host without a daemon: what ``--keep-cache`` has left
    users: NotRequired[Users]  # only for an admin on the tracker's host


class Update(TypedDict):
    """The further key of each object under ``--watch``, also with ``--tracker``."""

    time_s: float  # the Unix time of the update
