"""``python -m tests.screenshot [console] [chaos]``: takes the README's pictures, by default both.

One shows the web console after a failover under load. The other shows the report of a chaos run, whose output is printed
for the README to quote.
"""

from __future__ import annotations

import math
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from playwright.sync_api import expect, sync_playwright

from raftkv.client import RaftKV
from tests.integration.console.conftest import BROWSERS
from tests.integration.web import serving

DOCS = Path(__file__).parents[1] / "docs"
VIEWPORT = {"width": 1280, "height": 1042}
CLIENTS = 4
BATCH = 30
BEFORE_S, AFTER_S = 45, 20
"""How long the load runs before and after the leader is killed, to fill the charts."""
CHAOS = ("chaos", "run", "--workload", "append,bank", "--nemesis", "partition,kill", "--time", "60")
REPORT_VIEWPORT = {"width": 1280, "height": 2000}
"""Tall enough to keep the report's sticky footer out of the picture."""


@contextmanager
def new_page(viewport):
    browser = next(filter(None, map(shutil.which, BROWSERS)), None)
    with sync_playwright() as playwright:
        yield playwright.chromium.launch(executable_path=browser).new_page(viewport=viewport)


def work(addresses, number, stopped):
    """Write and read at a rate that rises and falls."""
    with RaftKV(addresses) as db:
        while not stopped.wait(0.012 + 0.003 * math.sin(time.monotonic() / 3)):
            batch = db.pipeline(transaction=False)
            for page in range(BATCH):
                (batch.get if page % 3 else batch.incr)(f"visits:{number}:{page}")
            batch.execute()


def photograph(cluster, webs):
    """Kill the leader while a follower's console is open, and return the picture as PNG."""
    with new_page(VIEWPORT) as page:
        page.goto(f"{webs[cluster.follower()].url}/console")
        page.get_by_label("Range").select_option("1")
        page.wait_for_timeout(1000 * BEFORE_S)
        cluster.kill(cluster.leader())
        page.wait_for_timeout(1000 * AFTER_S)
        expect(page.locator(f"[data-node=n{cluster.leader() + 1}]")).to_have_attribute("data-role", "leader")
        return page.screenshot()


def console():
    stopped = threading.Event()
    with (
        tempfile.TemporaryDirectory() as folder,
        serving(Path(folder), 3, faults="yes") as (cluster, webs),
        ThreadPoolExecutor(CLIENTS) as pool,
    ):
        clients = [pool.submit(work, cluster.addresses, number, stopped) for number in range(CLIENTS)]
        try:
            png = photograph(cluster, webs)
        finally:
            stopped.set()
        for client in clients:
            client.result()
    (DOCS / "console.png").write_bytes(png)


def chaos():
    """Run a chaos test, and photograph its report from the verdict to the latency plot."""
    with tempfile.TemporaryDirectory() as folder:
        subprocess.run([sys.executable, "-m", "raftkv", *CHAOS], cwd=folder, check=True)
        report = next(Path(folder).glob("runs/*/report.html"))
        with new_page(REPORT_VIEWPORT) as page:
            page.goto(report.as_uri())
            bottom = page.get_by_role("heading", name="Throughput").bounding_box()["y"]
            page.screenshot(path=DOCS / "chaos-report.png", clip={"x": 0, "y": 0, **REPORT_VIEWPORT, "height": bottom})


def main():
    pictures = {"console": console, "chaos": chaos}
    for name in sys.argv[1:] or pictures:
        pictures[name]()


if __name__ == "__main__":
    main()
