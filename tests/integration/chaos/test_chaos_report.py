"""The report of a real run with a forged stale read renders correctly in a browser, at desktop and phone sizes."""

from __future__ import annotations

import asyncio
import json
import os
import re
import shutil
import signal
import subprocess
from contextlib import asynccontextmanager
from dataclasses import asdict, replace

import aiohttp
import pytest

from chaos.checkers.linearizability import check
from chaos.history import NEVER
from chaos.report import write, write_check
from tests.unit.chaos.test_chaos_report_anomalies import append, read, results_of, txn

BROWSERS = ("chromium-headless-shell", "chromium", "chromium-browser", "google-chrome")
DEADLINE_S = 30.0
BOXES = """[...document.querySelectorAll('.plot > svg, .fault, .role, .deed')].map((one) => {
  const box = one.getBoundingClientRect(); return [one.getAttribute('class') || 'svg', box.width, box.height]; })"""
OVERFLOWING = """[...document.querySelectorAll('.cycle text')].map((text) => {
  const inner = text.getBoundingClientRect();
  const outer = (text.parentElement.querySelector(':scope > rect') || text.ownerSVGElement).getBoundingClientRect();
  return inner.left < outer.left || inner.right > outer.right || inner.top < outer.top || inner.bottom > outer.bottom; })"""
POINTS = "Math.max(...[...document.querySelectorAll('.tall .point')].map((one) => one.getBBox().width))"


@pytest.fixture(scope="session")  # session scope, so that the test is skipped before a cluster starts
def browser():
    found = next(filter(None, map(shutil.which, BROWSERS)), None)
    if found is None:
        pytest.skip(
            f"NO BROWSER IS INSTALLED, so the rendering of the chaos report was not tested: install one of {BROWSERS}"
        )
    return found


@pytest.fixture
def report(shared_cluster, load_on, tmp_path):
    """The report of a load on three nodes, with one read changed to return a long-overwritten value."""
    load = load_on(shared_cluster, clients=8)
    load.stop()
    operations = load.read_all(shared_cluster.addresses[0])
    load.close()
    (tmp_path / "history1.jsonl").rename(tmp_path / "history.jsonl")
    reads = [
        operation
        for operation in operations
        if operation.model == "register" and operation.action == "read" and operation.result
    ]
    original = reads[-1]
    stale = next(one.result for one in reads if one.key == original.key and one.result != original.result)
    forged = replace(original, result=stale)
    verdict = check([forged if operation is original else operation for operation in operations])
    [violation] = verdict.violations

    def fields(one):
        return asdict(one) | {"completed": None if one.completed == NEVER else one.completed}

    results = {
        "verdict": "refuted",
        "violations": [{"key": forged.key, "reason": violation.reason, "witnesses": [fields(forged)]}],
        "faults": [{"name": "partition", "what": "n1 | n2 n3", "begin": 0.1, "end": 0.2}],
        "roles": {"n1": [[0.0, "leader", 1]], "n2": [[0.0, "follower", 1]]},
    }
    (tmp_path / "results.json").write_text(json.dumps(results))
    return write(tmp_path)


class Tab:
    """An open browser page. ``errors`` collects script errors and the actions that the browser blocked."""

    def __init__(self, socket):
        self._socket = socket
        self._request_id = 0
        self.errors = []

    async def receive(self):
        """Receive the next message from the browser."""
        message = await self._socket.receive_json(timeout=DEADLINE_S)
        if message.get("method") in {"Runtime.exceptionThrown", "Log.entryAdded", "Runtime.consoleAPICalled"}:
            self.errors.append(message["params"])
        return message

    async def request(self, method, **parameters):
        self._request_id += 1
        await self._socket.send_json({"id": self._request_id, "method": method, "params": parameters})
        while (response := await self.receive()).get("id") != self._request_id:
            pass
        assert "error" not in response, response
        return response["result"]

    async def value(self, script):
        found = await self.request("Runtime.evaluate", expression=script, returnByValue=True)
        assert "exceptionDetails" not in found, found
        return found["result"].get("value")

    async def open(self, address):
        for domain in ("Runtime", "Log", "Page"):
            await self.request(f"{domain}.enable")
        await self.request("Page.navigate", url=address)
        while (await self.receive()).get("method") != "Page.loadEventFired":
            pass


@asynccontextmanager
async def tab(browser, directory):
    """Start a headless browser and connect to it with the Chrome DevTools Protocol on a free loopback port."""
    process = await asyncio.create_subprocess_exec(
        browser,
        "--headless",
        "--no-sandbox",
        "--disable-gpu",
        "--remote-debugging-port=0",
        "--window-size=1200,900",
        f"--user-data-dir={directory}",
        "about:blank",
        stdout=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
        process_group=0,
    )
    try:
        async with asyncio.timeout(DEADLINE_S):
            while not (listening := re.search(rb"listening on ws://([\d.:]+)/", await process.stderr.readline())):
                assert not process.stderr.at_eof(), "the browser exited"
        async with aiohttp.ClientSession() as session:
            async with session.get(f"http://{listening[1].decode()}/json/list") as response:
                pages = [item for item in await response.json(content_type=None) if item["type"] == "page"]
            async with session.ws_connect(pages[0]["webSocketDebuggerUrl"], max_msg_size=0) as socket:
                yield Tab(socket)
    finally:
        os.killpg(process.pid, signal.SIGTERM)  # the command is a wrapper script, and the browser is its child
        await asyncio.wait_for(process.communicate(), DEADLINE_S)


async def check_rendering(browser, report, directory):
    async with tab(browser, directory) as page:
        await page.open(report.as_uri())
        boxes = await page.value(BOXES)
        assert {"svg", "fault", "role leader", "role follower", "deed ok marked"} <= {name for name, _, _ in boxes}
        assert not [box for box in boxes if not box[1] or not box[2]]
        assert await page.value(POINTS) > 100

        plot = await page.value("(({x, y}) => [x, y])(document.querySelector('.plot.tall').getBoundingClientRect())")
        await page.request("Input.dispatchMouseEvent", type="mouseMoved", x=plot[0] + 300, y=plot[1] + 20)
        reading = await page.value("document.getElementById('reading').textContent")
        assert "acknowledged" in reading
        assert "n1 leader, term 1" in reading
        cursor = await page.value("document.getElementById('cursor').getBoundingClientRect().x")
        assert cursor == pytest.approx(plot[0] + 300, abs=1)

        # After a tap, the cursor stays while the phone is turned.
        await page.request("Input.dispatchMouseEvent", type="mouseMoved", x=1, y=1)
        await page.value(f"time.dispatchEvent(new PointerEvent('pointerdown', {{clientX: {plot[0] + 300}}}))")
        await page.request(
            "Emulation.setDeviceMetricsOverride", width=360, height=700, deviceScaleFactor=2, mobile=True
        )
        assert await page.value("[cursor.hidden, document.documentElement.scrollWidth]") == [False, 360]
        assert page.errors == []
        await page.value("document.body.insertAdjacentHTML('beforeend', '<img src=\"data:,\">')")
        while not page.errors:  # a deliberate CSP violation proves that errors are reported at all
            await page.receive()


def test_the_report_opens_in_a_browser(browser, report, tmp_path):
    asyncio.run(check_rendering(browser, report, tmp_path / "browser"))


def test_the_text_of_a_cycle_fits_its_boxes_and_a_phone(browser, tmp_path):
    key = "a key that is long, ending in 鍵🔑"
    history = [txn(append(key, "W" * 100), append(2, 11)), txn(read(key), read(2, 11))]
    report = tmp_path / "cycle.html"
    write_check(report, results_of(history), history)

    async def look():
        async with tab(browser, tmp_path / "browser") as page:
            await page.open(report.as_uri())
            assert await page.value(OVERFLOWING) == [False] * 10
            await page.request(
                "Emulation.setDeviceMetricsOverride", width=360, height=700, deviceScaleFactor=2, mobile=True
            )
            assert await page.value("document.documentElement.scrollWidth") == 360
            assert page.errors == []

    asyncio.run(look())
