"""The owners of the site list's pins.

A pin belongs to a uid. Each listed path pins under a number of its own, beyond all uids. So the
cache itself records which path has pinned which copy, even if that path is a symbolic link or
cannot be reached, and the pins of users, root's among them, are never touched.

A pin also records whether its copy came from a file server: its number then has ``FROM_SERVER``
added.
"""

from __future__ import annotations

from blake3 import blake3

OWNER_MIN = 1 << 32  # above every uid
OWNER_NAME = "site.paths"  # what listings show in place of a user name
_DIGEST_BYTES = 7  # the owner must fit a signed integer of 64 bits
FROM_SERVER = 1 << 60  # a bit that ``owner_of`` never sets


def owner_of(path: bytes) -> int:
    """The owner of the pin of a listed path. It is stored, so it must never change."""
    return OWNER_MIN + int.from_bytes(blake3(path).digest(_DIGEST_BYTES))


def owner_of_pin(pin: int) -> int:
    """The owner of a stored pin: that of a listed path, or a uid."""
    return pin & ~FROM_SERVER
