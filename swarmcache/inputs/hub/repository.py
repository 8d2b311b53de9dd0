"""One repository in a Hub cache, in the layout of ``huggingface_hub``.

======================== ===========================================================================
``refs/REVISION``        the commit of a branch or tag
``trees/COMMIT.json``    the files that a commit has; old clients and ``from_pretrained`` write none
``snapshots/COMMIT/``    for each file that was downloaded, a link into ``blobs/``
======================== ===========================================================================
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterable, Sequence
from contextlib import suppress

import msgspec

from swarmcache.inputs.hub import files
from swarmcache.inputs.hub.name import is_commit, is_inside

_TREE_FORMAT = 1


class File(msgspec.Struct, omit_defaults=True):
    """An entry of a tree. The Hub's client defines the keys."""

    size_bytes: int = msgspec.field(name="size")
    blob_id: str
    lfs_sha256: str | None = None
    lfs_size: int | None = None
    xet_hash: str | None = None

    @property
    def is_masked(self) -> bool:
        """Whether the hash is asterisks, as a gated repository lists it without access."""
        return (self.lfs_sha256 or "").startswith("*")

    @property
    def blob(self) -> str:
        """Equal for equal contents. Unless the hash is masked, it is the name in ``blobs/``."""
        if self.lfs_sha256 and not self.is_masked:
            return self.lfs_sha256
        return self.blob_id


Tree = dict[str, File]


class _StoredTree(msgspec.Struct):
    format_version: int
    files: Tree


class _ShardIndex(msgspec.Struct):
    weight_map: dict[str, str]


class Repository:
    def __init__(self, cache: str, folder: str) -> None:
        self.cache, self.folder = cache, folder
        self.path = os.path.join(cache, folder)

    def snapshot(self, commit: str) -> str:
        return f"{self.path}/snapshots/{commit}"

    def has_snapshot(self, commit: str) -> bool:
        files.revalidate(self.snapshot(commit))
        return os.path.isdir(self.snapshot(commit))

    def is_writable(self) -> bool:
        """Whether this user can download into it."""
        path = self.path
        while not os.path.exists(path):
            path = os.path.dirname(path)
        return os.access(path, os.W_OK, effective_ids=True)

    def ref_path(self, revision: str) -> str:
        return f"{self.path}/refs/{revision}"

    def commit_of(self, revision: str) -> str:
        """The commit that a revision stands for; empty if the cache does not know it."""
        if is_commit(revision):
            return revision
        commit = files.read(self.ref_path(revision)).decode(errors="replace").strip()
        return commit if is_commit(commit) else ""

    def set_commit(self, revision: str, commit: str) -> None:
        """Store a revision's commit. Errors are ignored: only later offline use depends on it."""
        if self.commit_of(revision) != commit:
            with suppress(OSError):
                files.write(self.ref_path(revision), commit.encode())

    def tree_path(self, commit: str) -> str:
        return f"{self.path}/trees/{commit}.json"

    def tree(self, commit: str) -> Tree | None:
        """The stored list of a commit's files; None if it is missing or invalid."""
        try:
            stored = msgspec.json.decode(files.read(self.tree_path(commit)), type=_StoredTree)
        except (ValueError, msgspec.DecodeError):
            return None
        valid = stored.format_version == _TREE_FORMAT and all(map(is_inside, stored.files))
        return stored.files if valid else None

    def set_tree(self, commit: str, tree: Tree) -> None:
        """Store the list of a commit's files. Raises OSError."""
        files.write(self.tree_path(commit), msgspec.json.encode(_StoredTree(_TREE_FORMAT, tree)))
        os.makedirs(f"{self.path}/snapshots", exist_ok=True)  # or ``hf cache`` calls it corrupt

    def present(self, commit: str) -> set[str]:
        """The names in a snapshot. A link among them may have lost its blob."""
        files.revalidate(self.snapshot(commit))
        return set(files.names_below(self.snapshot(commit)))

    def shards(self, commit: str, names: Iterable[str]) -> set[str]:
        """The files that the indexes of sharded checkpoints among these names refer to."""
        found: set[str] = set()
        for name in names:
            if name.endswith(".index.json"):
                with suppress(ValueError, msgspec.DecodeError):
                    content = files.read(f"{self.snapshot(commit)}/{name}")
                    shards = msgspec.json.decode(content, type=_ShardIndex).weight_map.values()
                    found.update(os.path.join(os.path.dirname(name), each) for each in shards)
        return set(filter(is_inside, found))

    def unfinished(self) -> list[str]:
        """The temporary files of downloads. Each name starts with that of its blob and a dot."""
        blobs = f"{self.path}/blobs"
        return [f"{blobs}/{each}" for each in files.names_in(blobs) if each.endswith(".incomplete")]


def view_of(top: str, names: Sequence[str], parent: str) -> str:
    """Return a *view* in ``parent``: a directory of links to these files below ``top``.

    It lies on the shared file system and never changes, so it is cached like any directory, and it
    is the original path of a fallback. Raises OSError.
    """
    view = f"{parent}/{files.digest(top, *names)}"
    files.revalidate(view)
    if not os.path.isdir(view):
        temporary = files.temporary_beside(view)
        try:
            _link(top, names, temporary)
            os.rename(temporary, view)
        except OSError:
            files.revalidate(view)
            if not os.path.isdir(view):  # or else another process was first
                raise
        finally:
            shutil.rmtree(temporary, ignore_errors=True)
    elif lost := set(names).difference(files.names_below(view)):  # to a cleaner of old files
        _link(top, sorted(lost), view)
    return view


def _link(top: str, names: Sequence[str], view: str) -> None:
    for directory in {os.path.dirname(name) for name in names}:
        os.makedirs(os.path.join(view, directory), exist_ok=True)
    for name in names:
        try:
            os.symlink(f"{top}/{name}", f"{view}/{name}")
        except FileExistsError:
            continue
