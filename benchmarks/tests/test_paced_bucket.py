"""The server of ``bucket_rate``, and the check of a copy."""

import http.client
import time
from contextlib import ExitStack, closing
from xml.etree import ElementTree

import pytest

from testbed.paced_bucket import UNLIMITED, Objects, Pace, PacedBucket

MIB = 1 << 20
MODEL = Objects("model", 1, 3 * MIB)
IMAGES = Objects("images", 3, 100)


def connect(bucket):
    return closing(http.client.HTTPConnection("127.0.0.1", bucket.server_port, timeout=60))


def get(bucket, path, **headers):
    with connect(bucket) as connection:
        connection.request("GET", f"/data{path}", headers=headers)
        return connection.getresponse().read()


@pytest.fixture
def bucket():
    with PacedBucket([MODEL, IMAGES], UNLIMITED) as server:
        yield server


def test_ranges_make_a_whole_copy_only_in_their_order(bucket, tmp_path):
    spans = [f"0-{MIB - 1}", f"{MIB}-{2 * MIB - 1}", f"{2 * MIB}-"]
    first, second, third = (get(bucket, "/model", Range=f"bytes={span}") for span in spans)
    copy = tmp_path / "copy"

    copy.write_bytes(first + second + third)
    MODEL.check_copy(copy)
    assert bucket.traffic.sent_bytes == MODEL.size_bytes

    for wrong in (first + third + second, first + second, first + second + bytes(MIB)):
        copy.write_bytes(wrong)
        with pytest.raises(ChildProcessError, match="differs"):
            MODEL.check_copy(copy)


def test_a_copy_of_a_prefix_needs_each_object_under_its_own_name(bucket, tmp_path):
    copy = tmp_path / IMAGES.name
    copy.mkdir()
    for key in IMAGES.list_keys():
        (tmp_path / key).write_bytes(get(bucket, f"/{key}"))
    first, second, _ = sorted(copy.iterdir())
    IMAGES.check_copy(copy)

    second.write_bytes(first.read_bytes())
    with pytest.raises(ChildProcessError, match="differs"):
        IMAGES.check_copy(copy)

    second.unlink()
    with pytest.raises(ChildProcessError, match="only in the bucket"):
        IMAGES.check_copy(copy)


def test_a_listing_continues_after_its_token(bucket):
    query = "?list-type=2&prefix=images/&max-keys=2"

    first = ElementTree.fromstring(get(bucket, query))
    token = first.findtext("NextContinuationToken")
    last = ElementTree.fromstring(get(bucket, f"{query}&continuation-token={token}"))

    keys = [key.text for page in (first, last) for key in page.iterfind("Contents/Key")]
    assert keys == IMAGES.list_keys()
    assert [page.findtext("IsTruncated") for page in (first, last)] == ["true", "false"]


def test_no_answer_is_complete_before_its_delay_and_its_bytes_are_due():
    pace = Pace(first_byte_s=0.02, bytes_per_s=MODEL.size_bytes / 0.02).slowed(2)

    with PacedBucket([MODEL], pace) as bucket:
        began_s = time.monotonic()
        get(bucket, "/model")

        assert time.monotonic() - began_s >= 0.08  # a busy machine can only add to it


def test_unread_answers_count_as_requests_in_flight():
    huge = Objects("huge", 1, 1 << 40)

    with PacedBucket([huge], UNLIMITED) as bucket, ExitStack() as stack:
        for _ in range(3):
            connection = stack.enter_context(connect(bucket))
            connection.request("GET", "/data/huge")
            stack.enter_context(connection.getresponse())

        assert bucket.traffic.in_flight_max == 3
