"""The dashboard in headless Chromium."""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
import subprocess
import threading
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from swarmcache.engine.logic.tracker.events import MessageReceived, NodeConnected, NodeLost
from swarmcache.engine.logic.tracker.nodes import LOST_S
from swarmcache.engine.wire.control import (
    EvictionReport,
    Heartbeat,
    Join,
    NodeAddress,
    NodeIncrease,
    Register,
    SiteCopy,
)
from swarmcache.system.clock import now_s
from swarmcache.system.logic.time_passed import TimePassed
from swarmcache.system.version import software_version
from swarmcache.tools.dashboard import server as dashboard_server
from swarmcache.tools.logic.document import NodeCondition
from swarmcache.values.usage import Use
from testbed.box import wait_until
from tests.support.browser import Browser
from tests.support.dashboard import busy_tracker, serving
from tests.support.fuse_server import FuseServer
from tests.support.local_daemons import LocalDaemons
from tests.support.loop_disks import loop_disk

pytestmark = [pytest.mark.box, pytest.mark.slow]

SECRET_NAME = "the-name-of-a-source"
MARKUP = "<img src=x onerror=alert(1)>&amp;"
NAMES = "#node-table tbody th"
OVERFLOW = "document.documentElement.scrollWidth - document.documentElement.clientWidth"
NODES_TILE = "#summary > :last-child dd"


@pytest.fixture(scope="module")
def chromium(tmp_path_factory):
    if shutil.which("chromium") is None and os.environ.get("CI") != "true":
        pytest.skip("chromium is not installed")
    with Browser(tmp_path_factory.mktemp("chromium")) as browser:
        yield browser


@pytest.fixture
def browser(chromium):
    """The previous test's page logs errors, because its server is gone."""
    chromium.open("about:blank")
    chromium.console()
    return chromium


def start_tracker(local):
    tracker = local.start_tracker("[tracker]\nmetrics = '127.0.0.1:0'\n")
    return tracker, tracker.said().partition(" dashboard at ")[2].split()[0]


def test_the_page_follows_a_torrent_a_fallback_a_killed_node_and_a_lost_tracker(browser, tmp_path):
    source = tmp_path / SECRET_NAME
    source.write_bytes(os.urandom(64 << 20))
    with ThreadPoolExecutor() as threads, LocalDaemons(tmp_path) as local:
        tracker, url = start_tracker(local)
        browser.open(url)
        browser.wait_for_text("#node-footer", "No node has connected yet")

        # The second download takes two minutes, so it runs until its node is killed.
        patient = "[get]\nstall = '60s'\n"  # no further fallback on an overloaded machine
        holder = local.start_daemon("holder", patient)
        slow = local.start_daemon("slow", f"{patient}[transfer]\ndownload_rate_max = '512KiB/s'\n")
        full = local.start_daemon("full", "[cache]\nmax_usage = '1MiB'\n")
        holder.get(source)
        threads.submit(slow.run, "get", source)
        assert full.run("get", source).stdout == bytes(source) + b"\n"

        browser.wait_for_text("#transfers", "1 of 2 nodes complete")
        wait_until(lambda: browser.texts("#transfers b") != ["50 %"], 60, "reported progress")
        browser.wait_for_text("#fallbacks", "no_space")
        browser.wait_for_text("#warnings", "1 fallback in the last 5 minutes")
        browser.wait_for_text("#summary .figure", "64.0 MiB")
        browser.wait_for_text("#file-servers", "64.0 MiB read")
        browser.wait_for_text("#node-table", "MiB unfinished)")
        assert software_version() in browser.texts("#node-table td")
        with urllib.request.urlopen(f"{url}dashboard.json", timeout=30) as answer:
            assert SECRET_NAME not in answer.read().decode()

        slow.kill()
        browser.wait_for_text("#warnings", "1 node lost")
        browser.press("#warnings button")
        (row,) = browser.texts("#node-table tbody tr")
        assert "Lost" in row and slow.address in row
        browser.press("#traffic", "End")
        browser.wait_for_text(".tooltip", "to now")
        assert browser.texts("#connection") == ["Live"]
        assert browser.console() == []

        tracker.kill()
        browser.wait_for_text("#outage", "The tracker does not answer")
        assert browser.texts("#connection") == ["Disconnected"]


def test_the_page_shows_a_suspended_daemon_a_hung_mount_and_a_full_disk(browser, tmp_path):
    answering = threading.Event()
    with (
        ThreadPoolExecutor() as threads,
        FuseServer(tmp_path / "nfs") as server,
        loop_disk(tmp_path, "ext4", 64) as loop,
        LocalDaemons(tmp_path) as local,
        ExitStack() as stack,
    ):
        disk = loop.path
        (disk / "other").write_bytes(bytes(shutil.disk_usage(disk).free * 3 // 4))
        subprocess.run(["sync", "--file-system", disk], check=True)

        stack.callback(answering.set)
        _, url = start_tracker(local)
        suspended, hung = local.start_daemon("suspended"), local.start_daemon("hung")
        full = local.start_daemon("full", "[cache]\nmin_free = '50%'\n", disk / "cache")
        browser.open(url)

        def wait_for_row(node, text):
            def is_shown():
                rows = browser.texts("#node-table tbody tr")
                return any(node.address in row.split() and text in row for row in rows)

            wait_until(is_shown, 90, text)

        server.on_read = lambda _: answering.wait()
        threads.submit(hung.run, "get", server.put("file", bytes(8 << 20)))
        suspended.process.send_signal(signal.SIGSTOP)

        wait_for_row(suspended, "Not responding")
        connected, others = browser.texts(NODES_TILE)
        assert connected == "2" and others.startswith("1 not responding\nNone lost")
        suspended.process.send_signal(signal.SIGCONT)

        wait_for_row(hung, "Mount hangs")
        wait_for_row(full, "Cache full")
        percent = subprocess.check_output(["df", "--output=pcent", disk], text=True).split()[1]
        wait_for_row(full, percent.replace("%", " % ("))
        warnings = " ".join(browser.texts("#warnings li"))
        assert all(f":{node.address.rpartition(':')[2]}" in warnings for node in (hung, full))

        answering.set()
        wait_for_row(hung, "Idle")
        wait_for_row(suspended, "Idle")
        assert browser.console() == []


async def watch(state, check):
    """Serve the dashboard of a tracker without connections while ``check`` uses the browser."""
    async with serving(state) as url:
        await asyncio.to_thread(check, url)


@pytest.mark.parametrize(
    ("running_s", "period"),
    [(2 * 3600, "in the last 2 h"), (3 * LOST_S, "in the last 24 h")],
)
async def test_the_summary_counts_nodes_as_the_table_does_and_gives_the_period_that_it_knows(
    browser, monkeypatch, running_s, period
):
    state = busy_tracker(4, 0)

    async with serving(state) as url:
        monkeypatch.setattr(dashboard_server, "now_s", lambda: now_s() + running_s)
        at_s = now_s() + running_s
        for session in range(4):
            state.handle(MessageReceived(session, Heartbeat(at_s)), at_s)
        await asyncio.to_thread(browser.open, url)
        await asyncio.to_thread(browser.wait_for_text, NODES_TILE, f"None lost {period}")

        state.handle(NodeLost(0, timed_out=True), at_s)
        state.handle(NodeLost(1), at_s)
        await asyncio.to_thread(browser.wait_for_text, "#conditions", "Lost 1")

        assert browser.texts("#conditions button")[-2:] == ["Not responding 1", "Lost 1"]
        assert browser.texts(NODES_TILE)[1] == f"1 not responding\n1 lost {period}"


async def test_the_focus_stays_when_the_filters_and_warnings_change(browser):
    state = busy_tracker(2, 0)

    async def report(session, text, **fields):
        state.handle(MessageReceived(session, Heartbeat(now_s(), **fields)), now_s())
        await asyncio.to_thread(browser.wait_for_text, "#conditions", text)

    async with serving(state) as url:
        await asyncio.to_thread(browser.open, url)
        await report(0, "Disk failed 1", disks_lost=1)
        browser.focus("#conditions [value=disk_failed]")

        await report(1, "Cache full 1", disk_full=True)
        assert browser.texts(":focus") == ["Disk failed 1"]
        await report(0, "Idle 1")
        assert browser.texts(":focus") == ["Disk failed 0"]

        browser.focus("#warnings button")
        await report(1, "Idle 2")
        assert browser.texts("#warnings:focus strong") == ["No warnings"]
        assert browser.texts("#conditions button") == ["All 2", "Idle 2", "Transferring 0"]


async def test_a_gap_of_the_site_list_has_one_colour(browser):
    state = busy_tracker(2, 0)
    copy = SiteCopy(b"/data", checked_s=now_s(), size_bytes=1)
    state.handle(MessageReceived(0, Heartbeat(now_s(), site=[copy])), now_s())

    def check(url):
        browser.open(url)
        browser.wait_for_text("#node-table .badge", "Gap in site list")

        parts = "document.querySelectorAll('#site .queue, tbody tr:first-child .badge')"
        text, badge = browser.evaluate(f"[...{parts}].map((it) => getComputedStyle(it).color)")
        assert text == badge and browser.texts("#warnings .warn")
        assert browser.texts(NAMES) == ["node1", "node0"]

    await watch(state, check)


async def test_the_page_fits_320_pixels_after_the_tracker_has_gone(browser):
    def check(url):
        browser.open(url, width=320)
        browser.wait_for_text("#connection", "Live")

    await watch(busy_tracker(3, 1), check)
    browser.wait_for_text("#connection", "Disconnected")

    assert browser.evaluate(OVERFLOW) == 0
    browser.focus("#theme")
    assert browser.evaluate("scrollX") == 0


async def test_the_page_shows_evictions_and_their_ages(browser):
    state = busy_tracker(1, 0)
    increase = NodeIncrease(evictions=EvictionReport(8 << 30, 3 << 30, (0, 0, 5)))

    async with serving(state) as url:
        state.handle(MessageReceived(0, Heartbeat(now_s(), increase=increase)), now_s())
        await asyncio.to_thread(browser.open, url)
        await asyncio.to_thread(browser.wait_for_text, "#eviction-figures", "8.0 GiB in 5 copies")

        assert browser.texts("#eviction-figures b") == ["8.0 GiB", "3.0 GiB"]
        assert browser.texts("#eviction-figures span")[1].startswith("37.5")
        assert browser.texts("#eviction-ages li")[2].split() == ["Up", "to", "1", "h", "5"]
        assert browser.console() == []


async def test_the_page_shows_which_nodes_are_blocked_and_why_on_a_phone(browser):
    state = busy_tracker(4, 0)  # node3 reports no usage, like an old daemon
    for session, usage in enumerate(
        (
            {Use.PINNED: 1 << 30, Use.IDLE: 90 << 30, Use.OVERHEAD: 2 << 30},
            {Use.PINNED: 2 << 30, Use.CLAIMED: 7 << 30},
            {Use.OUTPUTS: 5 << 30},
        )
    ):
        heartbeat = Heartbeat(now_s(), usage=usage, disk_full=session == 1)
        heartbeat.usage_age_s = 130 if session == 0 else None
        state.handle(MessageReceived(session, heartbeat), now_s())
    state.handle(NodeLost(2), now_s())

    def sums():
        sizes = zip(browser.texts("#usage dt"), browser.texts("#usage dd b"), strict=True)
        return {label: size for label, size in sizes if size != "0 B"}

    def check(url):
        browser.open(url, width=320)
        reasons = "Not evictable there: 7.0 GiB claimed, 2.0 GiB pinned."
        browser.wait_for_text("#warnings", reasons)
        totals = ["Not evictable on 2 nodes 10.0 GiB", "Rest of the cache 92.0 GiB"]
        assert browser.texts("#usage h3") == totals
        note = "The sums leave out 1 lost node. The figures of 1 node are up to 2 min old."
        assert browser.texts("#usage p") == [note]
        assert sums() == {
            "Pinned": "3.0 GiB",
            "Claimed": "7.0 GiB",
            "Idle": "90.0 GiB",
            "Overhead": "2.0 GiB",
        }
        assert browser.evaluate(OVERFLOW) == 0

        browser.press("#node-table button[value=kept]")
        assert browser.texts("tbody td:nth-child(3)") == [
            "9.0 GiB (7.0 GiB claimed, 2.0 GiB pinned)",
            "5.0 GiB (5.0 GiB outputs)",
            "1.0 GiB (1.0 GiB pinned) as of 2 min ago",
            "\N{EN DASH}",
        ]
        browser.type("#filter", "10.0.0.1:")
        assert sums() == {"Pinned": "2.0 GiB", "Claimed": "7.0 GiB"}
        assert browser.texts("#usage p") == []
        assert browser.console() == []

    await watch(state, check)


async def test_the_page_shows_the_site_list_without_its_paths(browser):
    state, path = busy_tracker(3, 0), SECRET_NAME.encode()
    held = SiteCopy(path, checked_s=now_s() - 600, size_bytes=5 << 30)
    failing = SiteCopy(path, "no_space", f"no room for {SECRET_NAME}", now_s())

    async with serving(state) as url:
        await asyncio.to_thread(browser.open, url)
        await asyncio.to_thread(browser.wait_for_text, "#connection", "Live")
        assert browser.texts("#site") == []

        for session, copy in enumerate((held, held, failing)):
            heartbeat = Heartbeat(now_s(), site=[copy], disk_full=copy is failing)
            state.handle(MessageReceived(session, heartbeat), now_s())
        await asyncio.to_thread(browser.wait_for_text, "#site", "2 of 3 nodes")

        facts = ["5.0 GiB, oldest check 10 min ago", "1 without room for it"]
        assert browser.texts("#site-paths .muted span") == facts
        warnings = " ".join(browser.texts("#warnings strong"))
        assert "1 listed path missing" in warnings and "1 node with a full cache" in warnings
        assert SECRET_NAME not in browser.texts("body")[0]
        assert browser.console() == []


async def test_text_from_nodes_stays_text(browser):
    state = busy_tracker(0, 0)
    for session in (1, 2):
        address = NodeAddress(f"{MARKUP}:{session}", 1, name=MARKUP, rack=MARKUP)
        for event in (
            NodeConnected(session),
            MessageReceived(session, Register(address, 0.0, version=MARKUP)),
            MessageReceived(session, Join(bytes(32), MARKUP, "ann", 1 << 30, 1 << 20)),
            TimePassed(),
        ):
            state.handle(event, now_s())
    state.handle(NodeLost(2), now_s())

    def check(url):
        browser.open(url)
        for part in ("#warnings", "#transfers", "#file-servers"):
            browser.wait_for_text(part, MARKUP)
        assert [row.count(MARKUP) for row in browser.texts("#node-table tbody tr")] == [4, 4]
        assert browser.evaluate("document.querySelectorAll('main img').length") == 0
        assert browser.console() == []
        with pytest.raises(AssertionError, match="TrustedHTML"):
            browser.evaluate("document.body.innerHTML = '<b>'")

    await watch(state, check)


async def test_the_theme_follows_the_system_until_it_is_switched(browser):
    def is_dark():
        red = "getComputedStyle(document.body).backgroundColor.match(/\\d+/)[0]"
        return browser.evaluate(f"{red} < 128")

    def check(url):
        browser.open(url)
        browser.wait_for_text("#connection", "Live")
        for scheme in ("dark", "light"):
            browser.prefer(scheme)
            assert is_dark() == (scheme == "dark")
        browser.press("#theme")
        assert is_dark()

    await watch(busy_tracker(0, 0), check)


async def test_ten_thousand_nodes_can_be_paged_sorted_and_filtered_on_a_phone(browser):
    def check(url):
        browser.open(url, width=360)
        browser.wait_for_text("#node-footer", "1 to 25 of 10,000")
        assert browser.texts(NAMES) == [f"node{number}" for number in range(25)]
        browser.press("#node-footer button:nth-child(3)")
        assert browser.texts(NAMES)[0] == "node25"

        browser.press("#node-table button[value=name]")
        browser.press("#node-table button[value=name]")
        assert browser.texts(NAMES)[:2] == ["node9999", "node9998"]

        browser.type("#filter", "NODE123")
        assert browser.texts(NAMES) == ["node123"]
        browser.type("#filter", " 10.0.4.")
        assert browser.texts(NAMES) == [f"node{number}" for number in range(1239, 1229, -1)]
        browser.type("#filter", " other")
        browser.wait_for_text("#node-footer", "No node matches")
        assert browser.evaluate("document.documentElement.scrollWidth") <= 360
        assert browser.console() == []

    await watch(busy_tracker(10_000, 0), check)


async def test_the_legend_opens_by_keyboard_and_has_each_column_state_and_colour(browser):
    def colours(selector):
        swatches = f"[...document.querySelectorAll('{selector} .swatch')]"
        return set(browser.evaluate(f"{swatches}.map((it) => getComputedStyle(it).background)"))

    def check(url):
        browser.open(url)
        browser.wait_for_text("#connection", "Live")
        assert browser.texts("#legend dt") == []

        browser.focus("#periods button:last-child")
        browser.press(":focus", "Tab")
        browser.press(":focus")

        assert set(browser.texts("#column-meanings dt")) > set(browser.texts("thead th"))
        assert len(browser.texts("#state-meanings dt")) == len(NodeCondition)
        assert browser.texts("#use-meanings dt") == browser.texts("#usage dt")
        assert all(browser.texts("#legend dd"))
        assert colours("#legend") == colours("main") and len(colours("#legend")) == 6

    await watch(busy_tracker(1, 1), check)


async def test_a_reload_keeps_the_period_and_the_order(browser):
    def check(url):
        browser.open(url)
        browser.wait_for_text("#connection", "Live")
        browser.press("#periods button:last-child")
        browser.press("#node-table button[value=name]")
        browser.press("#node-table button[value=name]")

        browser.reload()
        browser.wait_for_text("#connection", "Live")

        assert browser.texts("#periods [aria-pressed=true]") == ["24 h"]
        assert browser.texts(NAMES) == ["node2", "node1", "node0"]
        periods = browser.texts("h2 .period")
        assert len(periods) == 5 and all("since the tracker started" in each for each in periods)

    await watch(busy_tracker(3, 0), check)


async def test_the_focused_heading_and_the_tooltip_are_visible_at_320_pixels(browser):
    def edges(selector):
        box = f"document.querySelector('{selector}').getBoundingClientRect()"
        return browser.evaluate(f"[{box}.left, {box}.right].map(Math.round)")

    def check(url):
        browser.open(url, width=320)
        browser.wait_for_text("#connection", "Live")

        columns = range(2, len(browser.texts("thead th")) + 1)
        for column in (*columns, *reversed(columns)):
            browser.focus(f"thead th:nth-child({column}) button")
            left, right = edges(":focus")
            assert edges("thead th")[1] <= left < right <= 320, column

        for _ in range(60):
            browser.press("#traffic", "ArrowLeft")
            left, right = edges(".tooltip")
            assert 0 <= left < right <= 320

    await watch(busy_tracker(3, 0), check)
