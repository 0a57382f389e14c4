"""``python -m tests.screenshot [console] [chaos] [comparison]``: takes the pictures of the docs, by default all.

One shows the web console after a failover under load. The others show the reports of chaos runs, whose output is printed
for the docs to quote. The comparison runs one test against Redis and against raftkv.
"""

from __future__ import annotations

import io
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

from PIL import Image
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
COMPARISON = ("chaos", "run", "--workload", "txn", "--nemesis", "partition-leader", "--time", "60", "--seed", "1")
HALF_VIEWPORT = {"width": 720, "height": 2400}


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


def photograph_report(arguments, exit_code, viewport, name):
    """Run a chaos test, and photograph its report from the verdict to the latency plot."""
    with tempfile.TemporaryDirectory() as folder:
        done = subprocess.run([sys.executable, "-m", "raftkv", *arguments], cwd=folder, check=False)
        assert done.returncode == exit_code, f"the run ended with exit code {done.returncode}"
        report = next(Path(folder).glob("runs/*/report.html"))
        with new_page(viewport) as page:
            page.goto(report.as_uri())
            bottom = page.get_by_role("heading", name="Throughput").bounding_box()["y"]
            png = page.screenshot(clip={"x": 0, "y": 0, **viewport, "height": bottom})
    Image.open(io.BytesIO(png)).quantize(method=Image.Quantize.FASTOCTREE).save(DOCS / name, optimize=True)


def chaos():
    photograph_report(CHAOS, 0, REPORT_VIEWPORT, "chaos-report.png")


def comparison():
    photograph_report((*COMPARISON, "--cluster", "redis"), 1, HALF_VIEWPORT, "chaos-redis.png")
    photograph_report((*COMPARISON, "--cluster", "dev"), 0, HALF_VIEWPORT, "chaos-raftkv.png")


def main():
    pictures = {"console": console, "chaos": chaos, "comparison": comparison}
    for name in sys.argv[1:] or pictures:
        pictures[name]()


if __name__ == "__main__":
    main()
