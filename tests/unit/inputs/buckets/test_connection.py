"""The host and the signature that botocore chooses at AWS. No request leaves the process."""

import io
import os
import socket

import pytest
from botocore.awsrequest import AWSResponse
from botocore.httpsession import URLLib3Session
from urllib3 import HTTPResponse

from swarmcache.inputs.buckets.connection import Connection

SESSION = b"""<CreateSessionResult><Credentials>
<AccessKeyId>of-the-session</AccessKeyId><SecretAccessKey>made-up</SecretAccessKey>
<SessionToken>made-up</SessionToken><Expiration>2999-01-01T00:00:00Z</Expiration>
</Credentials></CreateSessionResult>"""


@pytest.fixture
def sent(monkeypatch):
    """The requests that botocore would have sent to its default endpoint."""
    requests = []

    def answer(_session, request):
        requests.append(request)
        body = SESSION if request.url.endswith("?session") else b""
        return AWSResponse(
            request.url, 200, {}, HTTPResponse(io.BytesIO(body), preload_content=False)
        )

    monkeypatch.setattr(URLLib3Session, "send", answer)
    # Should botocore get another transport, that can neither resolve a name nor connect.
    monkeypatch.setattr(socket, "getaddrinfo", None)
    monkeypatch.setattr(socket.socket, "connect", None)
    monkeypatch.delenv("AWS_ENDPOINT_URL")
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    return requests


@pytest.mark.parametrize(
    ("bucket", "region"),
    [("data", "eu-south-2"), ("data", "us-east-1"), ("with.dots", "eu-south-2")],
)
def test_the_route_is_that_of_a_real_request(sent, monkeypatch, bucket, region):
    monkeypatch.setenv("AWS_REGION", region)
    connection = Connection(bucket)

    route = connection._route_finder.find()
    connection.client.head_object(Bucket=bucket, Key="set/a")

    (request,) = sent
    assert request.url == f"{route.bucket_url}/set/a"
    assert f"/{route.region}/s3/" in request.headers["Authorization"].decode()


@pytest.mark.parametrize(("prefix", "proxy"), [("", None), ("data.", "http://proxy.test")])
def test_the_endpoint_decides_on_the_proxy_and_not_the_host_of_the_bucket(
    sent, monkeypatch, prefix, proxy
):
    monkeypatch.setenv("https_proxy", "proxy.test")
    monkeypatch.setenv("no_proxy", prefix + Connection("data").endpoint)

    assert Connection("data")._route_finder.find().proxy == proxy


def test_a_directory_bucket_is_asked_with_the_keys_of_a_session(sent, monkeypatch):
    bucket = "data--use1-az4--x-s3"
    monkeypatch.setenv("AWS_REGION", "us-east-1")

    Connection(bucket).client.head_object(Bucket=bucket, Key="a")

    signature = sent[-1].headers["Authorization"].decode()
    assert "Credential=of-the-session/" in signature
    assert "/s3express/" in signature


def test_a_profile_does_not_bring_back_an_old_signature(sent, monkeypatch, tmp_path):
    (tmp_path / "config").write_text("[default]\ns3 =\n  signature_version = s3\n")
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "config"))

    Connection("data").client.head_object(Bucket="data", Key="a")

    assert sent[-1].headers["Authorization"].startswith(b"AWS4-HMAC-SHA256 ")
