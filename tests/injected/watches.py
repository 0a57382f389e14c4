"""Leaves a watch only one of its two sources of past changes."""

from __future__ import annotations

from chaos.patches import inject
from raftkv.server.watch.backlog import Backlog
from raftkv.server.watch.log_replayer import LogReplayer, TooOldError


def replay_only_the_log():
    inject(Backlog, "covers", lambda _self, _interests, _after: False)


def replay_only_the_backlog():
    async def find_base(_self, _first):
        raise TooOldError("the test forbids replaying the log")

    inject(LogReplayer, "find_base", find_base)
