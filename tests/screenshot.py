"""``python -m tests.screenshot``: takes the README's picture of the web console, after a failover under load."""

from __future__ import annotations

import math
import shutil
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from playwright.sync_api import expect, sync_playwright

from raftkv.client import RaftKV
from tests.integration.console.conftest import BROWSERS
from tests.integration.web import serving

PICTURE = Path(__file__).parents[1] / "docs" / "console.png"
VIEWPORT = {"width": 1280, "height": 1042}
CLIENTS = 4
BATCH = 30
BEFORE_S, AFTER_S = 45, 20
"""How long the load runs before and after the leader is killed, to fill the charts."""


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
    browser = next(filter(None, map(shutil.which, BROWSERS)), None)
    with sync_playwright() as playwright:
        page = playwright.chromium.launch(executable_path=browser).new_page(viewport=VIEWPORT)
        page.goto(f"{webs[cluster.follower()].url}/console")
        page.get_by_label("Range").select_option("1")
        page.wait_for_timeout(1000 * BEFORE_S)
        cluster.kill(cluster.leader())
        page.wait_for_timeout(1000 * AFTER_S)
        expect(page.locator(f"[data-node=n{cluster.leader() + 1}]")).to_have_attribute("data-role", "leader")
        return page.screenshot()


def main():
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
    PICTURE.write_bytes(png)


if __name__ == "__main__":
    main()
