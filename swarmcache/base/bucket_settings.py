"""The environment variables that say how to reach a bucket."""

from __future__ import annotations

from collections.abc import Mapping

_PREFIX = b"AWS_"
_OTHERS = (b"BOTO_CONFIG", b"REQUESTS_CA_BUNDLE", b"HTTP_PROXY", b"HTTPS_PROXY", b"NO_PROXY")


def bucket_variables(environ: Mapping[bytes, bytes]) -> dict[bytes, bytes]:
    """Those variables of an environment that botocore reads. They may hold the user's keys."""
    names = [name for name in environ if name.startswith(_PREFIX) or name.upper() in _OTHERS]
    return {name: environ[name] for name in names}
