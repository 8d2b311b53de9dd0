"""A bucket's endpoint, region and keys, which botocore finds as the AWS tools do."""

from __future__ import annotations

import json
import os
import threading
import time
from datetime import datetime
from typing import Any
from urllib.parse import urlsplit

import botocore.session
from blake3 import blake3
from botocore import UNSIGNED
from botocore.config import Config
from botocore.credentials import RefreshableCredentials
from botocore.handlers import validate_bucket_name
from botocore.httpsession import ProxyConfiguration, get_cert_path
from botocore.utils import get_environ_proxies, parse_timestamp

from swarmcache.inputs.buckets.failures import RequestFailed, failure_of
from swarmcache.inputs.buckets.fast_reads import Access, FastReads, Keys, Route

CONNECT_MAX_S = 10
SILENCE_MAX_S = 30
POOLED_MAX = 64
_TRUE = ("1", "on", "true", "y", "yes")
_AWS_DOMAINS = (".amazonaws.com", ".amazonaws.com.cn", ".api.aws")
_IDENTITY_BYTES = 8  # it only tells apart the keys of one user

_KEY = "k"


class Connection:
    """One reading of the user's settings, and the clients that use it. Thread-safe.

    ``client`` is botocore's. It makes a single attempt at each request. ``endpoint``: its HOST or
    HOST:PORT. ``identity``: a digest that differs if the keys may be another project's. It is empty
    at AWS, where a bucket's name is unique.
    """

    def __init__(self, bucket: str) -> None:
        """Raises RequestFailed."""
        self.made_s = time.monotonic()
        self._bucket = bucket
        self._lock = threading.Lock()
        self._route: Route | None = None
        self._fast: tuple[tuple[Route, Keys | None], FastReads] | None = None

        try:
            self._session = botocore.session.Session()
            # botocore would refuse Ceph's TENANT:BUCKET. ``urls.py`` has checked the name.
            self._session.unregister("before-parameter-build.s3", validate_bucket_name)
            parsers = self._session.get_component("response_parser_factory")
            parsers.set_parser_defaults(timestamp_parser=_parse_time)
            skips_signing = os.environ.get("AWS_SKIP_SIGNATURE", "").lower() in _TRUE
            self._credentials = None if skips_signing else self._session.get_credentials()
            self.client = self._new_client()
            self.identity = self._identity()
        except ValueError:  # its text may have a password
            raise RequestFailed("the endpoint in your AWS settings is no valid URL") from None
        except Exception as error:
            raise failure_of(error) from None

        self._route_finder = _RouteFinder(self.client, bucket)
        self.client.meta.events.register_first("needs-retry.s3", self._note_attempt)
        self.endpoint: str = urlsplit(self.client.meta.endpoint_url).netloc.rpartition("@")[2]

    @property
    def signs(self) -> bool:
        return self._credentials is not None

    def fast_reads(self) -> FastReads:
        """The reader for the current keys and route. Raises what botocore does."""
        keys = None if self._credentials is None else self._credentials.get_frozen_credentials()
        with self._lock:
            self._route = self._route or self._route_finder.find()
            wanted = (self._route, keys and Keys(keys.access_key, keys.secret_key, keys.token))
            if self._fast is None or self._fast[0] != wanted:
                self._fast = wanted, FastReads(self._access(*wanted))
            return self._fast[1]

    def _identity(self) -> str:
        host = urlsplit(self.client.meta.endpoint_url).hostname or ""
        if host.endswith(_AWS_DOMAINS):
            return ""
        return blake3(json.dumps(self._origin_of_keys()).encode()).hexdigest(_IDENTITY_BYTES)

    def _origin_of_keys(self) -> list[str | None]:
        """The key's id or, since temporary keys change often, the settings that give them."""
        keys = self._credentials
        if keys is None:
            return []
        is_temporary = isinstance(keys, RefreshableCredentials) or keys.token
        if keys.method == "env" or not is_temporary:
            return [keys.access_key]

        files = map(self._session.get_config_variable, ("config_file", "credentials_file"))
        role = os.environ.get("AWS_ROLE_ARN")
        return [keys.method, self._session.profile, role, *map(os.path.expanduser, files)]

    def _new_client(self) -> Any:
        config = Config(
            # With keys botocore chooses, since AWS's directory buckets have their own signature.
            signature_version=None if self.signs else UNSIGNED,
            retries={"total_max_attempts": 1},
            connect_timeout=CONNECT_MAX_S,
            read_timeout=SILENCE_MAX_S,
            max_pool_connections=POOLED_MAX,
            response_checksum_validation="when_required",  # a range has no checksum
        )
        region = os.environ.get("AWS_REGION") or None  # botocore ignores it, unlike the CLI
        return self._session.create_client("s3", region_name=region, config=config)

    def _note_attempt(self, attempts: int, **_: object) -> None:
        """Forget the route after a redirect, which is botocore's only reason for a second attempt.

        obstore follows no redirect itself.
        """
        if attempts > 1:
            with self._lock:
                self._route = None

    def _access(self, route: Route, keys: Keys | None) -> Access:
        authorities = self._session.get_config_variable("ca_bundle")
        return Access(
            bucket=self._bucket,
            route=route,
            keys=keys,
            ca_file=authorities or os.environ.get("REQUESTS_CA_BUNDLE") or get_cert_path(True),
            connect_max_s=CONNECT_MAX_S,
            silence_max_s=SILENCE_MAX_S,
        )


def _parse_time(text: str) -> datetime:
    """Parse a timestamp. botocore's own parser takes most of the time of a listing."""
    try:
        parsed = datetime.fromisoformat(text)
    except ValueError:
        parsed = None
    return parsed if parsed and parsed.tzinfo else parse_timestamp(text)


class _Stopped(Exception):
    """Ends a request before it is signed and sent."""

    def __init__(self, url: str, region: str | None) -> None:
        self.url = url
        self.region = region


class _RouteFinder:
    """Where botocore sends a bucket's requests, so that obstore can send its own the same way.

    botocore has no call that tells this: a presigned URL can name another host than a request does.
    So it is given a request, which is stopped just before it is signed. This takes over the
    client's ``get_object_acl``.
    """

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
