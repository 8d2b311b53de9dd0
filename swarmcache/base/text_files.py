"""Decodes the text files that people write: settings, secrets, bundles and ``.cmclient``.

The result is bytes, because a bundle may list names that are not UTF-8.

Invariant: data that starts with an ASCII byte and has no NUL is returned unchanged. A cache hit
relies on this to skip the import of this module.
"""

from __future__ import annotations

BYTE_ORDER_MARK = "\ufeff".encode()


def to_utf8(data: bytes) -> bytes:
    """Convert UTF-16 to UTF-8 and remove a byte order mark. Other data is returned unchanged."""
    # In UTF-16, every ASCII character has a NUL byte. No other text has one.
    if b"\0" in data and (encoding := _utf16_variant(data)):
        try:
            converted = data.decode(encoding).encode()
        except UnicodeDecodeError:
            return data
        if b"\0" in converted:  # a binary file
            return data
        data = converted
    return data.removeprefix(BYTE_ORDER_MARK)


def to_unix_text(data: bytes) -> bytes:
    """``to_utf8``, with LF for every line end: CRLF, CR, or CRLF that was converted twice."""
    return to_utf8(data).replace(b"\r\r\n", b"\n").replace(b"\r\n", b"\n").replace(b"\r", b"\n")


def _utf16_variant(data: bytes) -> str | None:
    """Recognise UTF-16 by its byte order mark, or by four ASCII characters at the start."""
    for encoding, mark, low, high in (
        ("utf-16-le", b"\xff\xfe", data[0:8:2], data[1:8:2]),
        ("utf-16-be", b"\xfe\xff", data[1:8:2], data[0:8:2]),
    ):
        if data.startswith(mark) or (high == bytes(4) and low.isascii()):
            return encoding
    return None
