"""Fixtures that drive the console in Chromium, against one three-node cluster that all these tests share.

The cluster has faults enabled, the eventual database 1 ("carts"), database 2 ("jobs"), and the users ``default`` and
``reader`` (read-only). Set CONSOLE_SCREENSHOTS to a directory to keep the pictures of ``Console.screenshot``.
"""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest
from playwright.sync_api import expect, sync_playwright

from tests.integration.conftest import CLUSTERS, assert_no_internal_errors
from tests.integration.web import ask, serving

PASSWORD = "open-sesame"
BROWSERS = ("chromium-headless-shell", "chromium", "chromium-browser", "google-chrome")
TIMEOUT_MS = 20_000


class Console:
    """A browser tab, with the cluster and an API client for each node."""

    def __init__(self, page, cluster, webs):
        self.page, self.cluster, self.webs = page, cluster, webs
        self.problems = []
        page.set_default_timeout(TIMEOUT_MS)
        page.on("pageerror", lambda error: self.problems.append(f"uncaught: {error}"))
        page.on("dialog", lambda dialog: (self.problems.append(f"native dialog: {dialog.message}"), dialog.dismiss()))
        page.on("console", self._on_message)  # includes violations of the Content-Security-Policy
        page.on("request", self._on_request)

    def _on_message(self, message):
        # The browser logs every refused API request, and every request to a node that is down.
        missing_file = "/console/" in message.location["url"] and "404" in message.text
        if message.type == "error" and (missing_file or not message.text.startswith("Failed to load resource")):
            self.problems.append(f"{message.text} at {message.location['url']}")

    def _on_request(self, request):
        if not request.url.startswith(tuple(f"{web.url}/" for web in self.webs)) or PASSWORD in request.url:
            self.problems.append(f"request to {request.url}")

    def open(self, address="", *, at=0, user="default"):
        """Open a view, as in ``open("commands?db=1")``, on node ``at``. Log in unless ``user`` is None."""
        self.page.goto(f"{self.webs[at].url}/console#/{address}")
        if user is not None:
            self.log_in(user)
            expect(self.page.get_by_role("navigation")).to_be_visible()
        return self.page

    def log_in(self, user, password=PASSWORD):
        self.page.get_by_label("User", exact=True).fill(user)
        self.page.get_by_label("Password").fill(password)
        self.page.get_by_role("button", name="Log in").click()

    def screenshot(self, name):
        """Save the page in both themes and in a narrow window, if CONSOLE_SCREENSHOTS is set."""
        if folder := os.environ.get("CONSOLE_SCREENSHOTS"):
            size = self.page.viewport_size
            for suffix, scheme, width in (("dark", "dark", 0), ("narrow", "light", 380), ("light", "light", 0)):
                self.page.emulate_media(color_scheme=scheme)
                self.page.set_viewport_size(size | {"width": width or size["width"]})
                self.page.screenshot(path=Path(folder, f"{name}-{suffix}.png"))


# Playwright runs an event loop in this thread, so it must end before other tests call asyncio.run.
@pytest.fixture(scope="package")
def browser():
    path = next(filter(None, map(shutil.which, BROWSERS)), None)
    if path is None:
        pytest.skip("Chromium is not installed")
    expect.set_options(timeout=TIMEOUT_MS)
    with sync_playwright() as playwright:
        yield playwright.chromium.launch(executable_path=path)


@pytest.fixture(scope="package")
def console_cluster(tmp_path_factory):
    settings = {"requirepass": PASSWORD, "faults": "yes", "eventual": 1, "databases": "carts=1,jobs=2", "fsync": "no"}
    with serving(tmp_path_factory.mktemp("console"), 3, **settings) as (cluster, webs):
        ask(cluster, "ACL", "SETUSER", "reader", "on", f">{PASSWORD}", "role:readonly")
        yield cluster, webs
    assert_no_internal_errors(cluster)


@pytest.fixture
def served(console_cluster, request):
    """The cluster and its API clients: all nodes up, connected and empty."""
    cluster, _ = console_cluster
    request.node.stash.setdefault(CLUSTERS, []).append(cluster)
    for place in cluster.running:
        ask(cluster, "FAULT", "HEAL", at=place)
    cluster.heal()
    with cluster.connect(0) as connection:
        for words in (["FLUSHALL"], ["SELECT", "1"], ["FLUSHDB"]):
            connection.request(*words)
    return console_cluster


@pytest.fixture
def console(browser, served):
    """A new tab. The test fails on an error in it, a violation of its policy, or a request to another host."""
    # The diagram's animation would keep the browser drawing all the time.
    context = browser.new_context(viewport={"width": 1280, "height": 800}, reduced_motion="reduce")
    tab = Console(context.new_page(), *served)
    yield tab
    context.close()
    assert tab.problems == []
