"""The requests to a bucket: what is repeated, what fails, and with which settings."""

import itertools
import os
import socket
import threading
import time
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import pytest
from botocore.exceptions import ClientError
from botocore.retries.standard import ThrottledRetryableChecker, TransientRetryableChecker

from swarmcache.errors import SourceChanged, SourceUnreadable
from swarmcache.inputs.buckets import bucket as module
from swarmcache.inputs.buckets import fast_reads
from swarmcache.inputs.buckets.bucket import bucket_named
from swarmcache.inputs.buckets.failures import failure_of
from swarmcache.inputs.buckets.objects import version_of
from swarmcache.inputs.buckets.outages import OUTAGE_MAX_S, Outage
from swarmcache.system import lazy_imports
from testbed import no_cloud
from tests.support.inputs import mock_bucket
from tests.support.inputs.mock_bucket import Cut, Drop, MockBucket, Refuse

SIZE = 700_000
DATA = os.urandom(SIZE)
TOKEN = "made-up-token"


def ignore(_reason):
    pass


@pytest.fixture
def server(monkeypatch):
    monkeypatch.setattr(module, "PAUSE_FIRST_S", 0.001)
    with MockBucket({"set/a": DATA, "set/b": b"b", "set2": b""}) as server:
        for name, value in server.environ().items():
            monkeypatch.setenv(name, value)
        yield server


@pytest.fixture(autouse=True)
def _own_process(monkeypatch):
    monkeypatch.setattr(lazy_imports, "_is_own_process", True)


@pytest.fixture(params=["obstore", "botocore"])
def library(request, monkeypatch):
    """With botocore, the process looks like a user's program."""
    monkeypatch.setattr(lazy_imports, "_is_own_process", request.param == "obstore")
    return request.param


def read(key="set/a", offset=0, size=SIZE, version=None):
    bucket = bucket_named("data")
    version = version or bucket.head(key, ignore)
    return b"".join(bucket.read(key, version, offset, size, ignore, Outage()))


def in_turn(*faults, method="GET"):
    """A hook that gives the first requests of a method these faults."""
    remaining = itertools.chain(faults, itertools.repeat(None))
    return lambda request: next(remaining) if request.method == method else None


def gets(server):
    return [request for request in server.requests if request.method == "GET"]


def test_a_range_takes_one_get(server, library):
    assert read(offset=5, size=600_000) == DATA[5:600_005]
    assert [request.range for request in gets(server)] == ["bytes=5-600004"]


@pytest.fixture
def without_ranges(monkeypatch):
    """The endpoint ignores each range, and sends the whole object."""
    content = mock_bucket._content
    monkeypatch.setattr(
        mock_bucket, "_content", lambda it, found: content(replace(it, range=None), found)
    )


def test_an_endpoint_without_ranges_serves_a_whole_object(server, without_ranges):
    assert read() == DATA


@pytest.mark.parametrize(("offset", "size"), [(0, 5), (5, SIZE)])
def test_an_endpoint_without_ranges_serves_no_part(server, without_ranges, offset, size):
    with pytest.raises(SourceUnreadable, match="another range"):
        read(offset=offset, size=size)


def test_obstore_makes_the_first_attempt(server, monkeypatch):
    monkeypatch.setattr(module.Bucket, "_get", None)

    assert read() == DATA


@pytest.fixture
def by_botocore(monkeypatch):
    """The keys of the GETs that botocore makes."""
    keys, get = [], module.Bucket._get

    def note_and_get(bucket, connection, key, *rest):
        keys.append(key)
        return get(bucket, connection, key, *rest)

    monkeypatch.setattr(module.Bucket, "_get", note_and_get)
    return keys


def test_a_child_that_is_forked_after_a_read_leaves_obstore_alone(server, monkeypatch, by_botocore):
    monkeypatch.setattr(fast_reads, "_stores", {os.getppid(): []})

    assert read() == DATA
    assert (len(gets(server)), by_botocore) == (1, ["set/a"])


FAILS_ALONE = [Refuse(403, "AccessDenied"), None]
FAILS_TWICE = [Refuse(503, "SlowDown"), Refuse(503, "SlowDown"), None]
WORKS = [None]


@pytest.mark.parametrize(
    ("reads", "is_given_up"),
    [
        ([FAILS_ALONE] * 2, False),
        ([FAILS_ALONE] * 3, True),
        ([FAILS_TWICE] * 4, False),
        ([FAILS_ALONE, FAILS_TWICE, FAILS_ALONE, FAILS_ALONE], True),
        ([WORKS, *[FAILS_ALONE] * 4], False),
    ],
)
def test_obstore_is_given_up_only_if_it_never_works_where_botocore_does(
    server, monkeypatch, by_botocore, reads, is_given_up
):
    for faults in reads:
        server.hook = in_turn(*faults)
        assert read() == DATA

    monkeypatch.setattr(module, "SETTINGS_KEPT_S", 0)
    bucket = bucket_named("data")
    assert bucket.renew(bucket._connection)  # new keys do not give it another chance
    by_botocore.clear()

    assert read() == DATA
    assert bool(by_botocore) == is_given_up


@pytest.mark.parametrize("key", ["a b+c%20d?e#f", "é/~$&=;,:@*'[]{}|^<>\"\\`", "tab\tand\nline"])
def test_a_key_is_taken_literally(server, key):
    server.put(key, b"content")

    assert read(key, size=7) == b"content"
    assert {request.key for request in server.requests} == {key}


def test_throttling_and_broken_connections_cost_no_byte_twice(server, library):
    faults = [Refuse(503, "SlowDown"), Drop(), Refuse(500, "InternalError"), Cut(300_000)]
    server.hook = in_turn(*faults, Refuse(400, "RequestTimeout"), Cut(0))

    assert read() == DATA
    assert server.bytes_sent() < len(DATA) + fast_reads.PART_BYTES


def test_a_reply_that_is_cut_is_continued(server, library):
    server.hook = in_turn(Cut(600_000))

    assert read() == DATA
    assert gets(server)[1].range != f"bytes=0-{len(DATA) - 1}"


def test_an_endpoint_that_comes_back_costs_only_time(server):
    bucket, reasons = bucket_named("data"), []
    server.stop()

    def on_wait(reason):
        reasons.append(reason)
        if len(reasons) == 3:
            server.start()

    assert bucket.head("set/b", on_wait).size_bytes == 1
    assert reasons[0] == "the connection to the endpoint failed: Connection refused"


def test_an_outage_ends_a_request_after_its_limit(server, monkeypatch):
    monkeypatch.setattr(module, "OUTAGE_MAX_S", 0.05)
    server.hook = lambda _: Refuse(503, "SlowDown")

    with pytest.raises(SourceUnreadable, match=r"127.0.0.1:\d+ .* answered 503 SlowDown"):
        bucket_named("data").list_page(ignore)


def test_progress_restarts_the_limit_of_an_outage(server, monkeypatch, library):
    clock = SimpleNamespace(now_s=0)

    def sleep(seconds):
        clock.now_s += seconds

    def cut_late(request):
        clock.now_s += module.OUTAGE_MAX_S * 0.6
        return Cut(fast_reads.PART_BYTES + 1)

    content = os.urandom(6 * fast_reads.PART_BYTES)
    server.put("long", content)
    version = bucket_named("data").head("long", ignore)
    monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: clock.now_s, sleep=sleep))
    server.hook = cut_late

    assert read("long", size=len(content), version=version) == content
    assert clock.now_s > 2 * module.OUTAGE_MAX_S


@pytest.mark.parametrize("method", ["HEAD", "GET", "LIST"])
def test_a_refusal_names_the_host_without_its_password(server, monkeypatch, method):
    host = server.endpoint.removeprefix("http://")
    monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://ann:made-up@{host}")
    server.hook = lambda request: Refuse(403, "Denied") if request.method == method else None
    request = partial(bucket_named("data").list_page, ignore) if method == "LIST" else read

    with pytest.raises(SourceUnreadable, match=f"^the endpoint {host} answered 403"):
        request()


def test_a_refusal_of_keys_is_not_blamed_on_the_endpoint():
    reply = {"Error": {"Code": "AccessDenied"}, "ResponseMetadata": {"HTTPStatusCode": 403}}

    failure = failure_of(ClientError(reply, "AssumeRole"), "store.test")

    assert str(failure) == "the service that issues your keys answered 403 AccessDenied"


def test_the_bucket_of_a_tenant_is_read(server, library, by_botocore):
    server.name = "tenant:data"
    bucket = bucket_named(server.name)

    assert bucket.list_page(ignore, Prefix="set/")["KeyCount"] == 2
    assert (
        b"".join(bucket.read("set/a", bucket.head("set/a", ignore), 0, SIZE, ignore, Outage()))
        == DATA
    )
    assert bool(by_botocore) == (library == "botocore")


@pytest.mark.parametrize("change", ["replace", "shorten", "remove"])
def test_a_read_gives_nothing_of_another_version(server, library, change):
    version = bucket_named("data").head("set/a", ignore)
    if change == "remove":
        server.delete("set/a")
    else:
        server.put("set/a", DATA[::-1] if change == "replace" else b"x")

    with pytest.raises(SourceChanged):
        next(bucket_named("data").read("set/a", version, 10, 10, ignore, Outage()))


def test_a_continued_reply_is_checked_too(server, library):
    def cut_and_replace(request):
        if len(gets(server)) == 2:
            server.put("set/a", DATA[::-1])
        return Cut(600_000) if len(gets(server)) == 1 else None

    server.hook = cut_and_replace
    with pytest.raises(SourceChanged):
        read()


def test_more_bytes_than_requested_are_refused(server, monkeypatch):
    reply = fast_reads.Reply("a", iter([memoryview(b"12"), memoryview(b"34")]))
    monkeypatch.setattr(fast_reads.FastReads, "get", lambda *_: reply)

    with pytest.raises(SourceUnreadable, match="another range"):
        read(size=3, version=version_of(4, 0, "a"))


def test_a_server_that_ignores_the_range_is_refused(server, library):
    server.hook = lambda request: setattr(request, "range", None)

    with pytest.raises(SourceUnreadable, match="another range"):
        read(offset=1, size=10)


@pytest.mark.parametrize("token", [TOKEN, TOKEN + "\n"])
def test_a_refusal_shows_no_token(server, monkeypatch, token):
    monkeypatch.setenv("AWS_SESSION_TOKEN", token)
    server.hook = lambda request: Refuse(400, "ExpiredToken") if request.range else None

    with pytest.raises(SourceUnreadable) as raised:
        read()

    assert TOKEN not in str(raised.value)
    assert raised.value.__cause__ is None
    assert raised.value.__context__ is None or raised.value.__suppress_context__
    assert ("400 ExpiredToken" in str(raised.value)) == (token == TOKEN)


@pytest.mark.parametrize("how", ["no keys", "AWS_SKIP_SIGNATURE"])
def test_nothing_is_signed_without_keys(server, monkeypatch, how):
    server.public_prefix = "set/a"
    if how == "no keys":
        monkeypatch.delenv("AWS_ACCESS_KEY_ID")
        monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    else:
        monkeypatch.setenv(how, "True")

    assert read() == DATA
    assert [request.access_key for request in server.requests] == [None, None]
    with pytest.raises(SourceUnreadable, match="403 AccessDenied to a request without keys"):
        read("set/b", version=version_of(1, 0, "any"))


def use_key_file(monkeypatch, path, key):
    path.write_text(f"[default]\naws_access_key_id = {key}\naws_secret_access_key = made-up\n")
    monkeypatch.delenv("AWS_ACCESS_KEY_ID", raising=False)
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY", raising=False)
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(path))


def test_a_key_file_is_read_again_after_a_refusal(server, monkeypatch, tmp_path):
    monkeypatch.setattr(module, "SETTINGS_KEPT_S", 0)
    use_key_file(monkeypatch, tmp_path / "keys", "old")
    version = bucket_named("data").head("set/a", ignore)
    server.access_keys = {"new"}

    with pytest.raises(SourceUnreadable, match="403 InvalidAccessKeyId"):
        read(version=version)
    use_key_file(monkeypatch, tmp_path / "keys", "new")
    assert read(version=version) == DATA


def test_keys_that_botocore_renews_reach_obstore(server, monkeypatch, tmp_path):
    expiry = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() + 60))
    keys = '{"Version": 1, "AccessKeyId": "%s", "SecretAccessKey": "s", "Expiration": "%s"}'
    (tmp_path / "config").write_text(f"[default]\ncredential_process = /bin/cat {tmp_path}/keys\n")
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "config"))

    for key in ("first", "second"):
        (tmp_path / "keys").write_text(keys % (key, expiry))
        assert read() == DATA
    assert [request.access_key for request in gets(server)] == ["first", "second"]


def test_changed_variables_apply_to_the_next_call(server, monkeypatch):
    read()
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "another")
    read()

    assert gets(server)[-1].access_key == "another"


@pytest.mark.parametrize(
    ("name", "value", "reason"),
    [
        ("AWS_PROFILE", "typo", r"profile \(typo\) could not be found"),
        ("AWS_ENDPOINT_URL", "no-scheme", "no valid URL"),
    ],
)
def test_a_wrong_setting_is_named(server, monkeypatch, name, value, reason):
    monkeypatch.setenv(name, value)

    with pytest.raises(SourceUnreadable, match=reason):
        bucket_named("data")


def test_obstore_follows_botocore_to_another_region(server, monkeypatch):
    regions, new_store = [], fast_reads._new_store

    def note_and_make(access):
        regions.append(access.route.region)
        return new_store(access)

    monkeypatch.setattr(fast_reads, "_new_store", note_and_make)
    monkeypatch.setenv("AWS_REGION", "eu-west-1")
    read()

    server.region = "ap-south-1"
    server.hook = in_turn(Refuse(301, "PermanentRedirect"), method="HEAD")
    read()
    read()

    assert regions == ["eu-west-1", "ap-south-1"]


@pytest.fixture
def _no_proxies(monkeypatch):
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)


@pytest.mark.usefixtures("_no_proxies")
@pytest.mark.parametrize(
    "variables",
    [
        {"http_proxy": "{proxy}", "no_proxy": "{host}"},
        {"http_proxy": "{proxy}", "no_proxy": "*"},
        {"http_proxy": "{proxy}", "no_proxy": "127.0.0.1", "NO_PROXY": "other.test"},
        {"all_proxy": "{proxy}"},
        {"AWS_PROXY_URL": "{proxy}"},
    ],
)
def test_obstore_uses_no_proxy_that_botocore_does_not(server, monkeypatch, by_botocore, variables):
    with MockBucket() as proxy:
        host = server.endpoint.removeprefix("http://")
        for name, value in variables.items():
            monkeypatch.setenv(name, value.format(proxy=proxy.endpoint, host=host))

        assert read() == DATA
        assert (proxy.requests, by_botocore) == ([], [])


@pytest.mark.usefixtures("_no_proxies")
@pytest.mark.parametrize(
    "exemption",
    [{}, {"no_proxy": "127.0.0.0/8"}, {"AWS_PROXY_EXCLUDES": "127.0.0.1"}],  # botocore has neither
)
def test_both_libraries_use_the_proxy(server, monkeypatch, library, by_botocore, exemption):
    monkeypatch.setenv("AWS_ENDPOINT_URL", no_cloud.variables()["AWS_ENDPOINT_URL"])  # it is closed
    monkeypatch.setenv("http_proxy", server.endpoint.removeprefix("http://"))
    for name, value in exemption.items():
        monkeypatch.setenv(name, value)

    assert read() == DATA
    assert bool(by_botocore) == (library == "botocore")


@pytest.mark.slow
def test_a_private_authority_is_trusted_only_with_its_bundle(server, monkeypatch, tmp_path):
    server.serve_tls(tmp_path)
    monkeypatch.setenv("AWS_ENDPOINT_URL", server.endpoint)
    monkeypatch.delenv("REQUESTS_CA_BUNDLE", raising=False)
    monkeypatch.delenv("AWS_CA_BUNDLE", raising=False)
    with pytest.raises(SourceUnreadable, match=r"not trusted .* AWS_CA_BUNDLE"):
        read()

    monkeypatch.setenv("AWS_CA_BUNDLE", str(tmp_path / "authority.pem"))
    monkeypatch.setattr(module.Bucket, "_get", None)
    assert read() == DATA


def test_an_outage_lasts_until_data_arrives_or_nobody_has_asked_for_long():
    outage = Outage()
    assert [outage.note_failure(now_s) for now_s in (5, 105, 205)] == [0, 100, 200]

    outage.note_data()
    assert [outage.note_failure(now_s) for now_s in (206, 207)] == [0, 1]
    assert outage.note_failure(208 + OUTAGE_MAX_S) == 0


def test_the_data_of_one_read_ends_the_outage_for_all(server, library):
    bucket, outage = bucket_named("data"), Outage()
    outage.note_failure(5)

    list(bucket.read("set/a", bucket.head("set/a", ignore), 0, SIZE, ignore, outage))

    assert outage.note_failure(6) == 0


def test_all_that_botocore_repeats_is_repeated():
    codes = ThrottledRetryableChecker._THROTTLED_ERROR_CODES
    replies = [(400, code) for code in (*codes, *TransientRetryableChecker._TRANSIENT_ERROR_CODES)]

    for status, code in [*replies, (509, "")]:
        reply = {"ResponseMetadata": {"HTTPStatusCode": status}, "Error": {"Code": code}}
        assert failure_of(ClientError(reply, "GetObject")).is_transient, code


@pytest.mark.parametrize("body", [b"", b"<html><body>Down for maintenance</body></html>"])
def test_a_reply_that_is_no_listing_is_asked_for_again(server, monkeypatch, body):
    replies, listing = [mock_bucket._Reply(200, body)], server._list
    monkeypatch.setattr(server, "_list", lambda *it: replies.pop() if replies else listing(*it))

    assert len(bucket_named("data").list_page(ignore)["Contents"]) == 3


@pytest.mark.parametrize(("scheme", "status"), [("https", 403), ("https", 407), ("http", 407)])
def test_the_refusal_of_a_proxy_is_final_and_named(server, monkeypatch, scheme, status):
    def refuse():
        with proxy.accept()[0] as client:
            client.recv(1 << 16)
            client.sendall(b"HTTP/1.1 %d No\r\nContent-Length: 0\r\n\r\n" % status)

    with socket.create_server(("127.0.0.1", 0)) as proxy:
        threading.Thread(target=refuse, daemon=True).start()
        address = f"http://ann:password@127.0.0.1:{proxy.getsockname()[1]}"
        monkeypatch.setenv("AWS_ENDPOINT_URL", server.endpoint.replace("http", scheme))
        monkeypatch.setenv(f"{scheme}_proxy", address)
        for name in ("no_proxy", "NO_PROXY"):
            monkeypatch.setenv(name, "")

        with pytest.raises(SourceUnreadable, match=f"the proxy answered {status}") as raised:
            bucket_named("data").head("set/a", pytest.fail)

    assert "password" not in str(raised.value)
