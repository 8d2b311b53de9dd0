"""Turns the exceptions of botocore into causes that are safe to show.

The text of such an exception can quote a request's headers or the endpoint's reply, and with them
the session token. So only a status, an error code or an ``errno`` is taken from it.
"""

from __future__ import annotations

import re
import ssl
from http import HTTPStatus

from botocore import exceptions

from swarmcache.errors import SourceUnreadable, causes_of

# These include all that botocore's own rules repeat.
_TRANSIENT_STATUSES = (408, 429, 500, 502, 503, 504, 509)
_TRANSIENT_CODES = (
    "BandwidthLimitExceeded",
    "EC2ThrottledException",
    "LimitExceededException",
    "PriorRequestNotComplete",
    "ProvisionedThroughputExceededException",
    "RequestLimitExceeded",
    "RequestThrottled",
    "RequestThrottledException",
    "RequestTimeout",
    "RequestTimeoutException",
    "SlowDown",
    "ThrottledException",
    "Throttling",
    "ThrottlingException",
    "TooManyRequestsException",
    "TransactionInProgressException",
)
_BROKEN_CONNECTIONS = (
    exceptions.ConnectionError,
    exceptions.ConnectionClosedError,
    exceptions.IncompleteReadError,
    exceptions.ReadTimeoutError,
    exceptions.ResponseStreamingError,
)
_BUCKET_OPERATIONS = ("CreateSession", "GetObject", "HeadBucket", "HeadObject", "ListObjectsV2")
_CODE = re.compile(r"[A-Za-z.]{1,40}")
# ``http.client`` gives the status of a proxy's reply only as text.
_TUNNEL_REFUSED = re.compile(r"Tunnel connection failed: (403|407)\b")
_PROXY_ADVICE = "check HTTPS_PROXY, HTTP_PROXY and NO_PROXY"


class RequestFailed(SourceUnreadable):
    """A request to an endpoint has failed. ``status`` is 0 if it got no reply."""

    def __init__(self, reason: str, status: int = 0, *, is_transient: bool = False) -> None:
        super().__init__(reason)
        self.status = status
        self.is_transient = is_transient

    @property
    def is_refusal(self) -> bool:
        """Whether other keys might help. An expired token gives 400."""
        return self.status in (400, 401, 403)


def failure_of(error: Exception, endpoint: str = "") -> RequestFailed:
    """The cause of an exception that a request has raised. ``endpoint``: HOST or HOST:PORT."""
    if isinstance(error, RequestFailed):
        return error
    if isinstance(error, exceptions.ClientError):
        return _failure_of_reply(error, endpoint)

    causes = causes_of(error)
    for cause in causes:
        if isinstance(cause, ssl.SSLCertVerificationError):
            problem = f"the endpoint's certificate is not trusted ({cause.verify_message})"
            return RequestFailed(f"{problem}: name its authority's file in AWS_CA_BUNDLE")
        if isinstance(cause, OSError) and (refused := _TUNNEL_REFUSED.match(str(cause))):
            return _refusal_of_proxy(int(refused[1]), endpoint)

    if isinstance(error, _BROKEN_CONNECTIONS) or _is_of_urllib3(error):
        details = [cause.strerror for cause in causes if isinstance(cause, OSError)]
        detail = next(filter(None, reversed(details)), type(error).__name__)
        return RequestFailed(f"the connection to the endpoint failed: {detail}", is_transient=True)

    # These describe the user's settings. Those of the HTTP client may quote a header.
    is_about_settings = not isinstance(error, exceptions.HTTPClientError)
    if isinstance(error, exceptions.BotoCoreError) and is_about_settings:
        return RequestFailed(" ".join(str(error).split()))
    return RequestFailed(f"the request to the endpoint failed: {type(error).__name__}")


def _failure_of_reply(error: exceptions.ClientError, endpoint: str) -> RequestFailed:
    status = error.response.get("ResponseMetadata", {}).get("HTTPStatusCode", 0)
    if status == HTTPStatus.PROXY_AUTHENTICATION_REQUIRED:
        return _refusal_of_proxy(status, endpoint)

    code = error.response.get("Error", {}).get("Code") or ""
    shown = f"{status} {code}" if _CODE.fullmatch(code) else str(status)
    is_transient = status in _TRANSIENT_STATUSES or code in _TRANSIENT_CODES

    if error.operation_name not in _BUCKET_OPERATIONS:  # botocore was assuming a role, or the like
        party = "the service that issues your keys"
    elif is_transient:  # the progress line and the error of an outage name the host themselves
        party = "the endpoint"
    else:
        party = f"the endpoint {endpoint}"
    return RequestFailed(f"{party} answered {shown}", status, is_transient=is_transient)


def _refusal_of_proxy(status: int, endpoint: str) -> RequestFailed:
    """The endpoint has not replied, so this has no ``status``. The proxy's URL may be secret."""
    target = endpoint or "the service that issues your keys"
    return RequestFailed(f"the proxy answered {status} to a request for {target}: {_PROXY_ADVICE}")


def _is_of_urllib3(error: Exception) -> bool:
    """Whether botocore has let an error of its transport through, as it does while it streams."""
    return type(error).__module__.startswith("urllib3.")
