"""The kinds of hashes, as types that mypy tells apart. At run time each is 32 plain bytes.

A value gets its type where it is computed, or read from a disk or the network.
"""

from collections.abc import Iterable
from typing import NewType, cast

# Names a file version. Snapshots, packs and groups travel as file versions, so they have one too.
VersionId = NewType("VersionId", bytes)
# Names one user's copy of a directory on a node.
DirectoryId = NewType("DirectoryId", bytes)
# The checksum of some content, such as one chunk. Several digests in a row are plain bytes.
Digest = NewType("Digest", bytes)

# A replica or a cached directory, in the code that holds, lists and evicts both alike.
CopyId = VersionId | DirectoryId

NO_VERSION = VersionId(b"")
NO_DIRECTORY = DirectoryId(b"")
NO_DIGEST = Digest(b"")


def as_version_ids(copy_ids: Iterable[CopyId]) -> list[VersionId]:
    """The ids for a question about replicas, in which a directory's id names a missing replica."""
    return cast("list[VersionId]", list(copy_ids))
