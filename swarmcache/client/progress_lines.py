"""Decodes the daemon's ``Progress`` replies without ``json``, whose import would delay a short get.

Invariant: ``parse_progress`` returns what ``parse_answer`` would.
"""

from __future__ import annotations

from swarmcache.client.local_socket import parse_answer

TYPE_CHECKING = False  # avoids importing typing
if TYPE_CHECKING:
    from typing import Any

_CONSTANTS = {"true": True, "false": False, "null": None}
_DIGITS_MAX = 19  # of a size in bytes


def parse_progress(line: bytes) -> dict[str, Any]:
    """Decode a line for which ``is_progress`` holds. Raises BadMessage."""
    # Without escapes, a quote after a comma ends a string or begins a name.
    if not line.isascii() or b"\\" in line or not line.endswith(b"}"):
        return parse_answer(line)
    message: dict[str, Any] = {}
    for field in line[2:-1].decode().split(',"'):
        name, _, value = field.partition('":')
        if value in _CONSTANTS:
            message[name] = _CONSTANTS[value]
        elif value.isdigit() and len(value) <= _DIGITS_MAX:
            message[name] = int(value)
        elif value.count('"') == 2 and value[0] == value[-1] == '"':
            message[name] = value[1:-1]
        else:
            return parse_answer(line)
    return message
