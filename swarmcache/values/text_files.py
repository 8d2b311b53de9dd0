"""Decodes the text files that people write: settings, secrets, bundles and ``.cmclient``.

The result is bytes, because a bundle may list names that are not UTF-8.
"""

from __future__ import annotations

import json

BYTE_ORDER_MARK = "\ufeff".encode()


def to_utf8(data: bytes) -> bytes:
    """Convert Unicode text to UTF-8 without a byte order mark. Other bytes stay as they are."""
    try:
        text = data.decode(json.detect_encoding(data), "surrogateescape")
    except UnicodeDecodeError:  # binary data that begins like UTF-16
        return data
    return text.encode(errors="surrogateescape")
