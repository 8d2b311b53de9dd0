"""``os.fsencode`` and ``os.fsdecode`` for whole mappings, such as environment variables."""

from __future__ import annotations

import os
from collections.abc import Mapping


def fsencoded(mapping: Mapping[str, str]) -> dict[bytes, bytes]:
    return {os.fsencode(key): os.fsencode(value) for key, value in mapping.items()}


def fsdecoded(mapping: Mapping[bytes, bytes]) -> dict[str, str]:
    return {os.fsdecode(key): os.fsdecode(value) for key, value in mapping.items()}
