"""``crt_copy.py URL TARGET``: copy an object, or a flat prefix, with AWS's CRT client.

The AWS CLI and Mountpoint are built on that client. This script runs in an environment of its own,
because botocore behaves differently if ``awscrt`` is installed. Endpoint, region and keys come from
the usual variables, and from nowhere else.
"""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlencode, urlsplit
from xml.etree import ElementTree

from awscrt import auth, http, s3

TARGET_GBIT = 25.0
# Each holds an open file. The client has far fewer connections, so this limit does not slow it.
DOWNLOADS_MAX = 512


class Bucket:
    """One bucket at a plain HTTP endpoint."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._host = urlsplit(os.environ["AWS_ENDPOINT_URL"]).netloc
        self._free_downloads = threading.Semaphore(DOWNLOADS_MAX)

        region = os.environ["AWS_REGION"]
        keys = auth.AwsCredentialsProvider.new_static(
            os.environ["AWS_ACCESS_KEY_ID"], os.environ["AWS_SECRET_ACCESS_KEY"]
        )
        signing = s3.create_default_s3_signing_config(region=region, credential_provider=keys)
        self._client = s3.S3Client(
            region=region,
            tls_mode=s3.S3RequestTlsMode.DISABLED,
            signing_config=signing,
            throughput_target_gbps=TARGET_GBIT,
        )

    def list_keys(self, prefix: str) -> Iterator[str]:
        """The keys below a prefix, each as soon as its page has arrived."""
        query = {"list-type": "2", "prefix": prefix}
        while True:
            page = self._page(query)
            yield from (key.text or "" for key in page.iterfind("Contents/Key"))

            token = page.findtext("NextContinuationToken")
            if not token:
                return
            query["continuation-token"] = token

    def start_download(self, key: str, file: Path) -> Any:
        """Returns the CRT's request."""
        self._free_downloads.acquire()
        return self._client.make_request(
            type=s3.S3RequestType.GET_OBJECT,
            request=self._get(f"/{quote(key)}"),
            recv_filepath=str(file),
            on_done=lambda **_: self._free_downloads.release(),
        )

    def _page(self, query: dict[str, str]) -> ElementTree.Element:
        body = bytearray()
        request = self._client.make_request(
            type=s3.S3RequestType.DEFAULT,
            operation_name="ListObjectsV2",
            request=self._get(f"?{urlencode(query)}"),
            on_body=lambda chunk, **_: body.extend(chunk),
        )
        request.finished_future.result()
        return ElementTree.fromstring(body)

    def _get(self, rest: str) -> Any:
        headers = http.HttpHeaders([("Host", self._host)])
        return http.HttpRequest("GET", f"/{self._name}{rest}", headers)


def main(url: str, target: Path) -> None:
    name, _, path = url.removeprefix("s3://").partition("/")
    bucket = Bucket(name)

    keys: Iterator[str] = iter([path])
    if path.endswith("/"):
        target.mkdir()
        keys = bucket.list_keys(path)

    # Only the futures are kept, since a request keeps its file open.
    downloads = [
        bucket.start_download(key, target / key.removeprefix(path)).finished_future for key in keys
    ]
    for download in downloads:
        download.result()


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]))
