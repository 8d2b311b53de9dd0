"""The environment variables that say how to reach a bucket."""

from __future__ import annotations

import os
from collections.abc import Mapping

_PREFIX = b"AWS_"
_OTHERS = (b"BOTO_CONFIG", b"REQUESTS_CA_BUNDLE", b"HTTP_PROXY", b"HTTPS_PROXY", b"NO_PROXY")
_PATHS = (
    b"AWS_CA_BUNDLE",
    b"AWS_CONFIG_FILE",
    b"AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE",
    b"AWS_SHARED_CREDENTIALS_FILE",
    b"AWS_WEB_IDENTITY_TOKEN_FILE",
    b"BOTO_CONFIG",
    b"REQUESTS_CA_BUNDLE",
)


def bucket_variables(environ: Mapping[bytes, bytes]) -> dict[bytes, bytes]:
    """Those variables of an environment that botocore reads. They may hold the user's keys."""
    names = [name for name in environ if name.startswith(_PREFIX) or name.upper() in _OTHERS]
    return {name: environ[name] for name in names}


def with_absolute_paths(variables: Mapping[bytes, bytes], directory: bytes) -> dict[bytes, bytes]:
    """These variables for a process that has another working directory than ``directory``."""
    result = dict(variables)
    for name in _PATHS:
        if path := variables.get(name):
            result[name] = os.path.join(directory, os.path.expanduser(os.path.expandvars(path)))
    return result
