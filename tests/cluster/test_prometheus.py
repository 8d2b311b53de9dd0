"""The files of ``swarmcache monitoring``, in a real Prometheus that scrapes real servers."""

import json
import math
import re
import shutil
import subprocess
import urllib.parse
import urllib.request
from contextlib import contextmanager
from pathlib import Path

import pytest

from testbed.box import wait_until
from tests.support.engine.daemon.metrics import SMALL_CACHE_WITH_METRICS, metrics_url, too_large
from tests.support.local_daemons import COMMAND, PATIENCE_S, LocalDaemons

pytestmark = pytest.mark.box

GRAFANA_VARIABLES = {"$__rate_interval": "5m", "$__range": "1h", "$node": ".*"}
SIZE_BYTES = 300_000
OVER_HALF_BYTES = 13_000_000  # of the room in the small cache


def output_of(*command):
    done = subprocess.run(command, capture_output=True, check=False, text=True, timeout=60)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.fixture(scope="module")
def alerts(tmp_path_factory):
    """The rules, under the name that the scrape configuration gives them."""
    path = tmp_path_factory.mktemp("prometheus") / "swarmcache-alerts.yml"
    path.write_text(output_of(*COMMAND, "monitoring", "alerts"))
    return path


def test_the_alert_rules_pass_promtool(alerts):
    cases = Path(shutil.copy(Path(__file__).with_name("alert_cases.yml"), alerts.parent))

    output_of("promtool", "check", "rules", "--lint-fatal", alerts)
    output_of("promtool", "test", "rules", cases)

    names = re.findall(r"alert: (\w+)", alerts.read_text())
    assert [name for name in names if name not in cases.read_text()] == []


@contextmanager
def prometheus(directory, servers):
    """Run with the documented configuration, and yield a function that evaluates a query."""
    config = output_of(*COMMAND, "monitoring", "prometheus")
    for documented, server in servers.items():
        config = config.replace(documented, urllib.parse.urlsplit(metrics_url(server)).netloc)
    path, log = directory / "prometheus.yml", directory / "prometheus.log"
    path.write_text("global: { scrape_interval: 1s }\n" + config)
    command = ["prometheus", f"--config.file={path}", f"--storage.tsdb.path={directory}/data"]

    def query(expression):
        body = urllib.parse.urlencode({"query": expression}).encode()
        with urllib.request.urlopen(f"http://{address}/api/v1/query", body, PATIENCE_S) as reply:
            values = [float(each["value"][1]) for each in json.load(reply)["data"]["result"]]
        return [value for value in values if not math.isnan(value)]

    with log.open("wb") as stderr:
        process = subprocess.Popen([*command, "--web.listen-address=127.0.0.1:0"], stderr=stderr)
    try:
        wait_until(lambda: "Server is ready" in log.read_text(), PATIENCE_S, "Prometheus")
        listening = re.compile(r"address=(127\.0\.0\.1:[1-9]\d*)")
        address = wait_until(lambda: listening.search(log.read_text()), PATIENCE_S, "its port")[1]
        yield query
    finally:
        process.kill()
        process.wait(PATIENCE_S)


def dashboard_queries():
    dashboard = json.loads(output_of(*COMMAND, "monitoring", "grafana"))
    for panel in dashboard["panels"]:
        for target in panel.get("targets", []):
            assert panel["datasource"]["uid"] == "${datasource}"
            yield re.sub(r"\$\w+", lambda name: GRAFANA_VARIABLES[name[0]], target["expr"])


def test_every_query_returns_data_with_the_documented_scrape(alerts, tmp_path):
    source, huge = tmp_path / "source", too_large(tmp_path / "huge")
    source.write_bytes(b"x" * SIZE_BYTES)
    evicting = [tmp_path / "first", tmp_path / "second"]
    for path in evicting:
        path.write_bytes(b"x" * OVER_HALF_BYTES)
    read_bytes = SIZE_BYTES + len(evicting) * OVER_HALF_BYTES
    with LocalDaemons(tmp_path) as local:
        tracker = local.start_tracker("[tracker]\nmetrics = '127.0.0.1:0'\n")
        settings = f"{SMALL_CACHE_WITH_METRICS}min_age = '0s'\n"
        settings += f"[site]\npaths = ['{tmp_path}/missing']\n"
        a, b = (local.start_daemon(name, settings) for name in "ab")
        servers = {"head:9381": tracker, "node1:9380": a, "node2:9380": b}
        with prometheus(alerts.parent, servers) as query:
            queries = list(dashboard_queries())
            # A rule returns nothing in a healthy cluster, but each of its selectors must.
            queries += re.findall(r"\b(?:swarmcache_\w+|up(?={))(?:{.*?})?", alerts.read_text())
            wait_until(lambda: query("sum(up)") == [3], PATIENCE_S, "the first scrapes")

            for node in (a, b, b):
                node.get(source)
            b.run("get", huge)
            for path in evicting:
                a.get(path)
                a.wait_until_idle()

            def without_data():
                return [each for each in queries if not query(each)]

            def is_complete():
                counted = ("swarmcache_fallbacks_total", "swarmcache_cluster_fallbacks_total")
                return (
                    all(query(f"sum({name})") == [1] for name in counted)
                    and query("sum(swarmcache_node_read_bytes_total)") == [read_bytes]
                    and not without_data()
                )

            try:
                wait_until(is_complete, PATIENCE_S, "the scrapes after the requests")
            finally:
                assert without_data() == []
            assert query("sum(swarmcache_file_server_read_bytes_total)") == [read_bytes]
