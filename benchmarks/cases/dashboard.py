"""The CPU time that the dashboard costs a tracker with 10,000 nodes.

This process holds a real ``TrackerState`` and the real HTTP server. The nodes are events without
connections, and send nothing during the measurement, so all CPU time is the dashboard's. Every node
downloads the same files. A child process is the viewers, which poll as the page does.
"""

from __future__ import annotations

import asyncio
import sys
import time
from contextlib import suppress

import aiohttp
import uvloop

from benchmarks.tools.report import Figure, Options, Spread
from swarmcache.core.tracker.state import TrackerState
from testbed.dashboard import busy_tracker, serving

NODES = 10_000
FILES = 2
VIEWERS = (0, 1, 100)
PHASE_S = 20.0
CORE_PERCENT_MAX = 5.0


async def _view(url: str, viewers: int, duration_s: float) -> None:
    async def poll() -> None:
        async with aiohttp.ClientSession(auto_decompress=False) as session:
            while True:
                async with session.get(f"{url}dashboard.json") as answer:
                    await answer.read()
                await asyncio.sleep(float(answer.headers.get("Retry-After", 1)))

    with suppress(TimeoutError):
        async with asyncio.timeout(duration_s):
            await asyncio.gather(asyncio.Event().wait(), *(poll() for _ in range(viewers)))


async def _measure(state: TrackerState, viewers: int, duration_s: float) -> float:
    """The percentage of a core."""
    async with serving(state) as url:
        words = ["-m", __name__, url, str(viewers), str(duration_s)]
        child = await asyncio.create_subprocess_exec(sys.executable, *words)
        cpu_s, began_s = time.process_time(), time.monotonic()
        if await child.wait():
            raise ChildProcessError("the viewers failed")
        return 100 * (time.process_time() - cpu_s) / (time.monotonic() - began_s)


def measure(options: Options) -> list[Figure]:
    """One figure per number of viewers."""
    nodes, duration_s = (20, 0.1) if options.quick else (NODES, PHASE_S)
    state = busy_tracker(nodes, FILES)
    figures = []
    for viewers in VIEWERS:
        percent = uvloop.run(_measure(state, viewers, duration_s))
        what = f"dashboard, {nodes} nodes, viewers: {viewers}"
        target, met = f"<= {CORE_PERCENT_MAX:g}", percent <= CORE_PERCENT_MAX
        figures.append(Figure(what, Spread.of([percent]), "% of a core", target=target, met=met))
    return figures


if __name__ == "__main__":
    asyncio.run(_view(sys.argv[1], int(sys.argv[2]), float(sys.argv[3])))
