"""Checks where the cache directories of a node with several disks are."""

from __future__ import annotations

import logging
import os
from collections.abc import Sequence
from pathlib import Path

from swarmcache.errors import CacheDirUnusable

log = logging.getLogger(__name__)


def check_places(roots: Sequence[Path]) -> None:
    """Reject directories that share a disk or are mount points. Raises CacheDirUnusable.

    A shared disk's space would count twice, and a mount point looks empty when its disk is not
    mounted.
    """
    devices: dict[int, Path] = {}
    for root in roots:
        try:
            device = os.lstat(root).st_dev
            device_above = os.lstat(os.path.dirname(root)).st_dev
        except OSError as error:
            log.debug("%s: %s", root, error)  # opening it will report the error
            continue
        if device != device_above:
            raise CacheDirUnusable(
                f"{root} is a mount point, so an unmounted disk would look like an empty cache",
                remedy=f"name a directory below it in cache.dir, such as {root}/swarmcache",
            )
        if device in devices:
            raise CacheDirUnusable(
                f"{devices[device]} and {root} are on one disk, whose space would count twice",
                remedy="name only one of them in cache.dir",
            )
        devices[device] = root
