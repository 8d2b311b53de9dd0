"""What a caller of ``get`` receives: progress reports, and an answer for each path.

Imported on every cache hit, so its own imports must be fast: see ``local_socket.py``.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence

from swarmcache.errors import NotCached, ReasonCode, SourceUnreadable, SwarmcacheError

TYPE_CHECKING = False  # avoids importing typing
if TYPE_CHECKING:
    from typing import Any, Self

    OnProgress = Callable[["Progress"], None] | None

NAMED_MAX = 20  # entries that a warning names one by one


class Answer(str):
    """The absolute path to use for one file or directory, with details of how it was obtained.

    The string is the path of the verified copy if ``cached``, and otherwise that of the source. For
    a symbolic link to a file it ends in the link's name. Pickling gives a plain string.

    * ``asked``: the requested path.
    * ``usable``: False if the source does not exist or cannot be read.
    * ``hit``: the copy existed before the call.
    * ``reason``: why the file is not cached, or a warning about a cached one.
    * ``reason_code``: for a fallback, one word that classifies the reason; otherwise empty.
    * ``size_bytes``, ``from_peers_bytes``, ``from_file_server_bytes``: the size, and where the
      transferred bytes came from.
    * ``copy_path``: where the copy is stored, under the source's real path.
    * ``replaced``: the call replaced the user's copy of another version.
    * ``removed_indexes``: the names of the indexes of jobs that went for this call.
    * ``changed_ns``: the ctime of a cached file's source.
    * ``deferred``: the former version is still at the path. No caller of ``get`` sees this.
    """

    __slots__ = (
        "asked",
        "cached",
        "changed_ns",
        "copy_path",
        "deferred",
        "from_file_server_bytes",
        "from_peers_bytes",
        "hit",
        "reason",
        "reason_code",
        "removed_indexes",
        "replaced",
        "size_bytes",
        "source_bytes",
        "usable",
    )

    asked: str
    cached: bool
    changed_ns: int
    copy_path: bytes
    deferred: bool
    hit: bool
    removed_indexes: tuple[bytes, ...]
    replaced: bool
    usable: bool
    reason: str
    reason_code: str
    size_bytes: int
    source_bytes: int  # for ``run``: the size of an archive, or an environment's parts; else 0
    from_peers_bytes: int
    from_file_server_bytes: int

    def __new__(
        cls,
        asked: bytes,
        path: bytes,
        *,
        cached: bool = False,
        hit: bool = False,
        usable: bool = True,
        reason: str = "",
        reason_code: str = "",
        size_bytes: int = 0,
        from_peers_bytes: int = 0,
        from_file_server_bytes: int = 0,
    ) -> Answer:
        self = super().__new__(cls, os.fsdecode(path))
        self.asked = os.fsdecode(asked)
        self.cached = cached
        self.copy_path = path if cached else b""
        self.hit = hit
        self.replaced = self.deferred = False
        self.removed_indexes = ()
        self.changed_ns = 0
        self.usable = usable
        self.reason = reason
        self.reason_code = reason_code
        self.size_bytes = size_bytes
        self.source_bytes = 0
        self.from_peers_bytes = from_peers_bytes
        self.from_file_server_bytes = from_file_server_bytes
        return self

    def at(self, path: bytes) -> Answer:
        """Return the same answer with another path that leads to the same file."""
        other = Answer(b"", path)
        for name in Answer.__slots__:
            setattr(other, name, getattr(self, name))
        return other

    @property
    def path(self) -> str:
        """The path as a plain ``str``, which ``yaml.safe_dump`` and ``torch.load`` need."""
        return str(self)

    def __str__(self) -> str:
        return self[:]  # a slice of a subclass is a plain string

    def __reduce__(self) -> tuple[type[str], tuple[str]]:
        return str, (self[:],)

    def complaints(self) -> list[str]:
        """Return the warnings for the user, one line each."""
        if self.usable and self.cached and not self.reason:
            return []
        if self.usable and self.reason_code == ReasonCode.PROTOCOL_MISMATCH:
            return [f"{self.reason}; using the original paths"]  # the same line for each path
        rest = "; using the original path" if self.usable and not self.cached else ""
        return [f"{self.asked!r}: {self.reason}{rest}"]

    def __repr__(self) -> str:
        state = "hit" if self.hit else "cached" if self.cached else self.reason
        return f"<Answer {self[:]!r}: {state}>"

    def check(self) -> Answer:
        """Return this answer if it is a copy. Raises SourceUnreadable, NotCached."""
        if not self.usable:
            raise SourceUnreadable(f"{self.asked!r}: {self.reason}")
        if not self.cached:
            raise NotCached(f"{self.asked!r} is not cached: {self.reason}")
        return self


class MountedAnswer(Answer):
    """The path of a source over which ``run --mount`` has mounted its copy, until the job ends."""

    __slots__ = ()


class NoCopy(Answer):
    """The answer for a URL that is not cached. It has no original, so it is never ``usable``.

    It has a ``reason_code`` if the source is readable, and the cache is at fault.
    """

    __slots__ = ()

    @classmethod
    def of(cls, asked: bytes, error: SwarmcacheError) -> Answer:
        code = "" if isinstance(error, SourceUnreadable) else error.reason_code
        return cls(asked, asked, usable=False, reason=str(error), reason_code=code)

    def check(self) -> Answer:
        if self.reason_code:
            problem = f"{self.asked!r} is not cached: {self.reason}"
            raise NotCached(problem, reason_code=self.reason_code)
        return super().check()


class NewCopy(Answer):
    """The answer for a file whose copy was replaced, fetched or linked for the user in this call.

    It makes ``SiblingCheck`` look for outdated copies beside it. ``real_path``: the path of its
    source. ``in_selection``: from a selection, so ``replaced`` is unknown. ``latest_change_ns``:
    the ctime of its source or, in a selection, the latest among the sources in its directory.
    """

    __slots__ = ("in_selection", "latest_change_ns", "real_path")

    in_selection: bool
    latest_change_ns: int
    real_path: bytes

    @classmethod
    def of(
        cls, answer: Answer, real_path: bytes, latest_change_ns: int, *, in_selection: bool = False
    ) -> NewCopy:
        new = str.__new__(cls, answer)
        for name in Answer.__slots__:
            setattr(new, name, getattr(answer, name))
        new.real_path, new.in_selection = real_path, in_selection
        new.latest_change_ns = latest_change_ns
        return new


def removed_indexes_note(names: Sequence[bytes]) -> str:
    """The warning that names a job's indexes which went with the former versions of their files."""
    listed = ", ".join(repr(os.fsdecode(name)) for name in sorted(names)[:NAMED_MAX])
    if len(names) > NAMED_MAX:
        listed += f" and {len(names) - NAMED_MAX:,} more"
    return f"removed {listed}, which a job had built for a former version"


class Progress:
    """The progress of one file.

    ``index``: its position among the files of the call. ``joined``: the daemon was already fetching
    it for another request. ``waiting_for_slot``: what ``waiting_for`` describes is a file server's
    queue. ``disk_work_done``: not 0 if it describes work on the cache disk; the number changes
    whenever that advances. ``recovered_bytes``: already on the disk, as from an earlier attempt.
    """

    __slots__ = (
        "asked",
        "disk_work_done",
        "from_file_server_bytes",
        "from_peers_bytes",
        "index",
        "joined",
        "peers",
        "recovered_bytes",
        "size_bytes",
        "waiting_for",
        "waiting_for_slot",
    )

    def __init__(self, index: int, asked: bytes, message: dict[str, Any]) -> None:
        """Raises KeyError, TypeError or ValueError for a malformed message."""
        self.index = index
        self.asked = os.fsdecode(asked)
        self.size_bytes = int(message["size_bytes"])
        self.from_peers_bytes = int(message["from_peers_bytes"])
        self.from_file_server_bytes = int(message["from_file_server_bytes"])
        self.recovered_bytes = int(message["recovered_bytes"])
        self.peers = int(message["peers"])
        self.waiting_for = str(message.get("waiting_for", ""))
        self.waiting_for_slot = message.get("waiting_for_slot") is True
        self.disk_work_done = int(message.get("disk_work_done", 0))
        self.joined = message.get("joined") is True

    @classmethod
    def blank(cls, index: int, asked: bytes, **fields: object) -> Self:
        """A report that the client makes itself. The counts that ``fields`` lacks are zero."""
        counts = ("size_bytes", "from_peers_bytes", "from_file_server_bytes", "recovered_bytes")
        return cls(index, asked, dict.fromkeys((*counts, "peers"), 0) | fields)

    def complete(self, answer: Answer) -> None:
        """Take the final byte counts from the answer."""
        self.size_bytes = answer.size_bytes
        self.from_peers_bytes = answer.from_peers_bytes
        self.from_file_server_bytes = answer.from_file_server_bytes
        fetched_bytes = answer.from_peers_bytes + answer.from_file_server_bytes
        self.recovered_bytes = max(0, answer.size_bytes - fetched_bytes)
        self.waiting_for, self.waiting_for_slot = "", False
        self.disk_work_done = 0


class DirectoryAnswer(Answer):
    """The answer for a directory. ``originals``: the entries that link to the source, and why.

    It is not ``cached`` if a quota has room for none of the directory.
    """

    __slots__ = (
        "file_count",
        "left_out_bytes",
        "new_elsewhere",
        "originals",
        "relies_on_site_list",
        "scan_s",
        "scanned_s",
        "snapshot",
    )

    file_count: int
    new_elsewhere: list[Answer]  # new copies of large files outside it, to which its links lead
    originals: list[tuple[bytes, str]]
    snapshot: bytes  # empty unless it was requested
    left_out_bytes: int  # because of a quota
    scan_s: float  # how long the request waited for its snapshot
    scanned_s: float  # when the scan of the copy began, by ``time.monotonic``
    relies_on_site_list: bool  # ``site.max_stale`` has allowed an earlier scan

    def at(self, path: bytes) -> DirectoryAnswer:
        other = DirectoryAnswer(b"", path)
        for name in (*Answer.__slots__, *DirectoryAnswer.__slots__):
            setattr(other, name, getattr(self, name))
        return other

    def complaints(self) -> list[str]:
        lines = [
            f"{os.path.join(self.asked, os.fsdecode(name))!r}: {reason};"
            " the copy has a link to the original"
            for name, reason in self.originals[:NAMED_MAX]
        ]
        if more := len(self.originals) - len(lines):
            lines.append(f"{self.asked!r}: {more} more entries are links to the original")
        return [*super().complaints(), *lines]
