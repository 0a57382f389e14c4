"""``python -m tests.console_cpu``: measures each idle node's CPU time with the web console closed and open."""

from __future__ import annotations

import shutil
import tempfile
import time
from pathlib import Path

from playwright.sync_api import expect, sync_playwright

from benchmarks.processor import exact_cpu_s
from tests.integration.console.conftest import BROWSERS
from tests.integration.web import ask, serving

KEYS = 1000
WARM_UP_S, MEASURED_S = 2, 15


def report(label, cluster, page):
    page.wait_for_timeout(1000 * WARM_UP_S)
    started, before = time.monotonic(), [exact_cpu_s(pid) for pid in cluster.pids]
    page.wait_for_timeout(1000 * MEASURED_S)
    elapsed = time.monotonic() - started
    shares = [(exact_cpu_s(pid) - used) / elapsed for pid, used in zip(cluster.pids, before, strict=True)]
    print(f"{label:8}", *(f"n{place + 1} {share:.2%}" for place, share in enumerate(shares)), sep="  ")


def main():
    browser = next(filter(None, map(shutil.which, BROWSERS)), None)
    with (
        tempfile.TemporaryDirectory() as folder,
        serving(Path(folder), 3) as (cluster, webs),
        sync_playwright() as playwright,
    ):
        ask(cluster, "MSET", *(word for number in range(KEYS) for word in (f"key:{number}", "x" * 64)))
        leader = cluster.leader()
        print(f"n{leader + 1} leads and serves the console")
        page = playwright.chromium.launch(executable_path=browser).new_page()
        report("closed", cluster, page)
        for label, address in (("Cluster", "cluster"), ("Data", "data?key=key:0")):
            page.goto(f"{webs[leader].url}/console#/{address}")
            expect(page.get_by_text("Live", exact=True).first).to_be_visible()
            report(label, cluster, page)


if __name__ == "__main__":
    main()
