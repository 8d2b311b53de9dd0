"""A real S3 server, MinIO, with one bucket on the host `fs` of a box.

    server = Minio(box)
    url = server.upload(box.export / "corpus")             # s3://data/corpus
    box.nodes[0].run(["swarmcache", "get", url], env=server.environ())
    server.traffic().sent_bytes

A box has no route out, so neither the server nor its clients can reach another machine.
"""

from __future__ import annotations

import os
import re
import sys
from dataclasses import dataclass
from pathlib import Path

from testbed import no_cloud
from testbed.box import Argument, Box, wait_until

# From conda-forge, by "make cluster-programs".
MINIO = Path(sys.prefix, "minio/bin/minio")
RCLONE = MINIO.with_name("rclone")
BUCKET = "data"
PORT = 9000
START_TIMEOUT_S = 60.0
UPLOAD_TIMEOUT_S = 600.0

_SETTINGS = {
    "MINIO_ROOT_USER": no_cloud.ACCESS_KEY_ID,
    "MINIO_ROOT_PASSWORD": no_cloud.SECRET_ACCESS_KEY,
    "MINIO_UPDATE": "off",
    "MINIO_CALLHOME_ENABLE": "off",
    "MINIO_BROWSER": "off",
    "MINIO_PROMETHEUS_AUTH_TYPE": "public",
    # The scanner would take CPU time from a measurement.
    "MINIO_SCANNER_SPEED": "slowest",
}
_PRINT_PAGE = """
import http.client, sys
connection = http.client.HTTPConnection("127.0.0.1", int(sys.argv[1]))
connection.request("GET", sys.argv[2])
reply = connection.getresponse()
sys.stdout.buffer.write(reply.read())
sys.exit(reply.status != 200)
"""


def is_installed() -> bool:
    return MINIO.exists() and RCLONE.exists()


@dataclass(frozen=True, slots=True)
class Traffic:
    """The server's own counts. `sent_bytes` includes listings, and `gets` is for objects alone."""

    sent_bytes: int
    gets: int

    def since(self, earlier: Traffic) -> Traffic:
        return Traffic(self.sent_bytes - earlier.sent_bytes, self.gets - earlier.gets)


class Minio:
    """The server, which ends with the box. The constructor returns once the bucket exists."""

    def __init__(self, box: Box) -> None:
        self._host = box.fs
        routes = self._host.keeper.call(["ip", "route", "show", "default"])
        assert not routes, f"MinIO must have no route out: {routes}"

        home = self._host.disk / "minio"
        command: list[Argument] = [
            MINIO,
            "server",
            home / "objects",
            f"--address=:{PORT}",
            "--quiet",
        ]
        self._process = self._host.start(command, env={**_SETTINGS, "HOME": str(home)})
        wait_until(self._is_ready, START_TIMEOUT_S, "MinIO")
        self._rclone("mkdir", f"s3:{BUCKET}")

    def environ(self) -> dict[str, str]:
        """The settings of a client. For rclone, the server is the remote `s3:`."""
        endpoint = f"http://{self._host.address}:{PORT}"
        return no_cloud.variables(endpoint) | {
            "no_proxy": self._host.address,
            "NO_PROXY": self._host.address,
            "RCLONE_CONFIG": os.devnull,
            "RCLONE_CONFIG_S3_TYPE": "s3",
            "RCLONE_CONFIG_S3_PROVIDER": "Minio",
            "RCLONE_CONFIG_S3_ENDPOINT": endpoint,
            "RCLONE_CONFIG_S3_ACCESS_KEY_ID": no_cloud.ACCESS_KEY_ID,
            "RCLONE_CONFIG_S3_SECRET_ACCESS_KEY": no_cloud.SECRET_ACCESS_KEY,
        }

    def upload(self, path: Path) -> str:
        """Store a file as an object, or a directory as a prefix, by its name. Returns its URL."""
        options = ["--transfers=8", "--no-check-dest", "--s3-no-head", "--s3-no-check-bucket"]
        options.append("--s3-upload-cutoff=5G")  # in one part, as most objects are stored
        self._rclone("copyto", *options, str(path), f"s3:{BUCKET}/{path.name}")
        return f"s3://{BUCKET}/{path.name}"

    def traffic(self) -> Traffic:
        """What the server has sent since its start."""
        page = self._host.run(self._page("/minio/metrics/v3/api/requests")).stdout
        return Traffic(
            _sum_of("minio_api_requests_traffic_sent_bytes{", page),
            _sum_of('minio_api_requests_total{name="GetObject"', page),
        )

    def _is_ready(self) -> bool:
        if self._process.returncode is not None:
            raise ChildProcessError(f"{self._process!r}: {self._process.stderr[-2000:]}")
        return self._host.run(self._page("/minio/health/cluster"), check=False).returncode == 0

    @staticmethod
    def _page(path: str) -> list[str]:
        return [sys.executable, "-IS", "-c", _PRINT_PAGE, str(PORT), path]

    def _rclone(self, *words: str) -> None:
        self._host.run([RCLONE, *words], env=self.environ(), timeout_s=UPLOAD_TIMEOUT_S)


def _sum_of(start: str, page: str) -> int:
    """The sum of the samples whose line has this start. MinIO leaves out those that are zero."""
    values = re.findall(rf"(?m)^{re.escape(start)}.* (\S+)$", page)
    return round(sum(map(float, values)))
