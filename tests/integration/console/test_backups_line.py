"""The age of the last good backup in the Cluster view."""

from __future__ import annotations

import re

from playwright.sync_api import expect

from tests.integration.console.conftest import PASSWORD, Console
from tests.integration.web import serving


def test_a_failing_backup_and_then_its_age_are_shown(browser, tmp_path):
    mount, context = tmp_path / "mount", browser.new_context(viewport={"width": 1280, "height": 800})
    settings = {"requirepass": PASSWORD, "backup_to": mount / "backups", "backup_interval_s": 3}
    with serving(tmp_path / "nodes", 1, **settings) as served, context:
        console = Console(context.new_page(), *served)
        line = console.open().locator(".cluster-backups")
        expect(line).to_contain_text(re.compile(r"No good backup yet.*failed: cannot use .*mount"), timeout=60_000)
        console.screenshot("cluster-backups")
        mount.mkdir()
        expect(line).to_have_text(re.compile(r"Last good backup .*; one is due every 3 s\.$"), timeout=90_000)
        expect(line).to_contain_text(re.compile(r"Restorable from \d.* to \d"), timeout=60_000)
        console.screenshot("cluster-restorable")
    assert console.problems == []
