"""The common prefix of names. It replaces ``os.path.commonprefix``, which 3.15 deprecates."""

from __future__ import annotations

from collections.abc import Sequence
from typing import AnyStr


def common_start(names: Sequence[AnyStr]) -> AnyStr:
    """The longest text that all of these names begin with. There must be at least one."""
    first, last = min(names), max(names)  # all others lie between them
    for index in range(len(first)):
        if first[index] != last[index]:
            return first[:index]
    return first
