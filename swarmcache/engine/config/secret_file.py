"""Reads the cluster secrets."""

from __future__ import annotations

import os
import re
import shlex
import stat
from pathlib import Path

from swarmcache.errors import ConfigError

SECRET_MIN_BYTES = 16
SECRETS_MAX_BYTES = 4096  # of the whole file
SECRETS_MAX = 4  # the current one, its successor, and leftovers
_MARKS_OF_ENCODINGS = re.compile(rb"\0|\xef\xbb\xbf|\xff\xfe|\xfe\xff")  # NUL and byte order marks


def load_secrets(path: Path, uid: int | None = None) -> list[bytes]:
    """Read the cluster secrets: one per line, stripped of white space, at least 16 bytes each.

    The first is used for sending, and all are accepted. The file must belong to ``uid`` (default:
    this process's user) or root, and be inaccessible to other users. Raises ConfigError.

    A line of ASCII text gives the same secret in any encoding. Lines are taken singly, because
    ``cat`` mixes encodings when a secret is changed.
    """
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
        try:
            _check_secret_file(path, os.fstat(descriptor), os.getuid() if uid is None else uid)
            content = os.read(descriptor, SECRETS_MAX_BYTES + 1)
        finally:
            os.close(descriptor)
    except OSError as error:
        raise ConfigError(f"{path}: cannot read the secret: {error.strerror}") from error
    if len(content) > SECRETS_MAX_BYTES:
        raise ConfigError(f"{path}: longer than {SECRETS_MAX_BYTES} bytes")

    secrets = list(filter(None, map(_as_ascii, _lines(content))))
    if min(map(len, secrets), default=0) < SECRET_MIN_BYTES:  # its bytes may be long enough
        secrets = _lines(content)
    if len(secrets) > SECRETS_MAX:
        raise ConfigError(f"{path}: more than {SECRETS_MAX} secrets (one per line)")
    shortest_bytes = min(map(len, secrets), default=0)
    if shortest_bytes < SECRET_MIN_BYTES:
        raise ConfigError(
            f"{path}: a secret of {shortest_bytes} bytes, expected {SECRET_MIN_BYTES} or more",
            remedy=f"run (umask 077; head -c 32 /dev/urandom | base64 > {shlex.quote(str(path))})",
        )
    return secrets


def _as_ascii(line: bytes) -> bytes:
    """The line without what an encoding adds to ASCII text; unchanged if it is no such text."""
    text = _MARKS_OF_ENCODINGS.sub(b"", line).strip()
    return text if text.isascii() else line


def _lines(content: bytes) -> list[bytes]:
    return [line.strip() for line in content.split(b"\n") if line.strip()]


def _check_secret_file(path: Path, status: os.stat_result, uid: int) -> None:
    """Raise ConfigError unless it is a regular, private file of ``uid`` or root."""
    name = shlex.quote(str(path))
    if not stat.S_ISREG(status.st_mode):
        raise ConfigError(f"{path}: the secret must be in a regular file")
    if status.st_uid not in (uid, 0):
        raise ConfigError(
            f"{path}: the secret belongs to uid {status.st_uid}, expected {uid} or root",
            remedy=f"run chown {uid} {name}",
        )
    if status.st_mode & 0o077:
        raise ConfigError(
            f"{path}: the secret is open to others (mode {status.st_mode & 0o777:03o})",
            remedy=f"run chmod 600 {name}",
        )
