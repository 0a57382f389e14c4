"""Helpers for tests of the eventual database 1 over HTTP."""

from __future__ import annotations

from contextlib import contextmanager
from urllib.parse import quote

from chaos.cluster import wait_until


def run(web, *commands):
    replies = web("POST /commands?db=1", {"commands": commands}).ok["replies"]
    assert not any(isinstance(reply, dict) and "error" in reply for reply in replies), replies
    return replies[-1]


def survey(web, key, **headers):
    return web(f"GET /eventual?db=1&conflicts=key&key={quote(key, safe='')}", **headers).ok


def wait_converged(web, key):
    def converged():
        found = survey(web, key)
        return found["comparison"]["converged"] and not any(member["error"] for member in found["members"]) and found

    wait_until(converged, f"the same {key} on all nodes")
    return survey(web, key)  # the conflicts are read before the values


@contextmanager
def partition(webs):
    """Isolate the third node."""
    run(webs[2], ["FAULT", "CUT", "*"])
    yield
    run(webs[2], ["FAULT", "HEAL"])
