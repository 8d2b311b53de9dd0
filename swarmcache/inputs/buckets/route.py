"""Where botocore sends a bucket's requests, so that obstore can send its own the same way.

botocore has no call that tells this: a presigned URL can name another host than a request does.
So it is given a request, which is stopped just before it is signed.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from botocore.httpsession import ProxyConfiguration
from botocore.utils import get_environ_proxies

_KEY = "k"


@dataclass(frozen=True)
class Route:
    """The URL of an object is ``bucket_url``, a slash and its key. ``region`` is for signing."""

    bucket_url: str
    region: str
    proxy: str | None = field(repr=False)  # it may have a password


class _Stopped(Exception):
    """Ends a request before it is signed and sent."""

    def __init__(self, url: str, region: str | None) -> None:
        self.url = url
        self.region = region


class RouteFinder:
    """Asks a botocore client for its route. It takes over the client's ``get_object_acl``."""

    def __init__(self, client: Any, bucket: str) -> None:
        self._client = client
        self._bucket = bucket
        client.meta.events.register("before-call.s3.GetObjectAcl", _stop)

    def find(self) -> Route:
        """The route after the redirects so far. Sends nothing, and raises what botocore does."""
        try:
            self._client.get_object_acl(Bucket=self._bucket, Key=_KEY)
        except _Stopped as stopped:
            url, region = stopped.url, stopped.region
        else:
            raise AssertionError("botocore has not stopped the request")

        # botocore applies NO_PROXY to its first endpoint, not to the host of each request.
        proxies = get_environ_proxies(self._client.meta.endpoint_url)
        return Route(
            bucket_url=url.partition("?")[0].removesuffix(f"/{_KEY}"),
            region=region or self._client.meta.region_name or "us-east-1",
            proxy=ProxyConfiguration(proxies).proxy_url_for(url),
        )


def _stop(params: dict[str, Any], context: dict[str, Any], **_: object) -> None:
    raise _Stopped(params["url"], context.get("signing", {}).get("region"))
