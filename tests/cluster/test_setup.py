"""A head and two nodes, installed from the wheel with ``setup`` and a copy of the secret."""

from __future__ import annotations

import json
import re
import shlex
import shutil
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from testbed.box import Box, Host, Process, wait_until
from tests.support.swarm_helpers import PATIENCE_S
from tests.support.wheel import build_wheel, install_wheel

pytestmark = [pytest.mark.box, pytest.mark.slow]

# Gives a host an /etc, a /var/lib, a /var/cache and a home directory of its own.
OWN_DIRECTORIES = """
mkdir "$0/etc" "$0/home"
cp /etc/passwd /etc/group /etc/hosts "$0/etc"
mount --bind "$0/etc" /etc
mount -t tmpfs -o mode=755 private /var/lib
mount -t tmpfs -o mode=755 private /var/cache
"""


@dataclass
class Site:
    box: Box
    command: Path

    def start(self, host: Host, *words: str | Path) -> Process:
        environ = {"HOME": str(host.disk / "home"), "PYTHONPATH": ""}
        return host.start(words, env=environ)

    def run(self, hosts: list[Host], *words: str | Path) -> list[str]:
        """Run a command on several hosts at once, and return the outputs."""
        processes = [self.start(host, self.command, *words) for host in hosts]
        for process in processes:
            assert process.wait(PATIENCE_S) == 0, process.stdout + process.stderr
        return [process.stdout for process in processes]

    def start_unit(self, host: Host, name: str) -> Process:
        unit = (host.disk / "etc/systemd/system" / name).read_text()
        [line] = re.findall("ExecStart=(.*)", unit)
        words = shlex.split(line.replace("%H", host.name))
        assert words[0] == str(self.command)
        return self.start(host, *words)

    def doctor(self, hosts: list[Host]) -> list[dict[str, Any]]:
        processes = [self.start(host, self.command, "doctor", "--json") for host in hosts]
        for process in processes:
            process.wait(PATIENCE_S)
        return [json.loads(process.stdout) for process in processes]


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    directory = tmp_path_factory.mktemp("site")
    with Box(hosts=2, rate_mbit=None, directory=directory) as box:
        site = Site(box, install_wheel(build_wheel(directory), box.directory / "venv"))
        for host in (box.head, *box.nodes):
            host.run(["sh", "-euc", OWN_DIRECTORIES, host.disk])

        site.run([box.head], "setup", "--head")
        site.run(box.nodes, "setup", "--join", "head")
        for node in box.nodes:
            shutil.copy(box.head.disk / "etc/swarmcache/secret", node.disk / "etc/swarmcache")

        tracker = site.start_unit(box.head, "swarmcache-tracker.service")
        tracker.wait_for_stderr("ready on", PATIENCE_S)
        for daemon in [site.start_unit(node, "swarmcache.service") for node in box.nodes]:
            daemon.wait_for_stderr("ready on", PATIENCE_S)
            daemon.wait_for_stderr("connected to the tracker", PATIENCE_S)
        yield site


def test_files_are_cached_and_doctor_finds_nothing_wrong(site: Site) -> None:
    box = site.box
    source = box.put("corpus", b"corpus" * 100_000)

    copies = site.run(box.nodes, "get", "--strict", source)

    for node, copy in zip(box.nodes, copies, strict=True):
        assert copy.startswith("/var/cache/swarmcache/")
        node.run(["cmp", source, copy.strip()])
    # On an overloaded machine, gossip may suspect a node for a moment, which is a finding.
    reports: list[dict[str, Any]] = []

    def nothing_is_wrong() -> bool:
        reports[:] = site.doctor([box.head, *box.nodes])
        return not any(report["wrong"] for report in reports)

    with suppress(TimeoutError):
        wait_until(nothing_is_wrong, PATIENCE_S, "no findings")
    assert [report["wrong"] for report in reports] == [[], [], []]
    assert "node1:7381, node2:7381" in [note["where"] for note in reports[0]["notes"]]


def test_doctor_finds_a_name_that_leads_to_another_node(site: Site) -> None:
    node, other = site.box.nodes
    hosts = node.disk / "etc/hosts"
    text = hosts.read_text()
    hosts.write_text(text.replace(f"{node.address} node1", f"{other.address} node1"))
    try:
        [report] = site.doctor([node])
    finally:
        hosts.write_text(text)

    findings = {each["where"]: each["what"] for each in report["wrong"]}
    assert findings[f"node1:7381 ({other.address})"].endswith("leads to node2")
