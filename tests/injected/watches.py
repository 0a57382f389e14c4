"""Leaves a watch only one of its two sources of past changes."""

from __future__ import annotations

import math
import os

from chaos.patches import inject
from raftkv.server.watch import service
from raftkv.server.watch.backlog import Backlog
from raftkv.server.watch.log_replayer import LogReplayer, TooOldError


def replay_only_the_log():
    inject(Backlog, "covers", lambda _self, _interests, _after: False)


def replay_only_the_backlog():
    async def find_base(_self, _first):
        raise TooOldError("the test forbids replaying the log")

    original = Backlog.follow

    def follow(self, interests, now):
        original(self, interests, now)
        if interests:
            os.write(2, b"the backlog follows a key\n")

    inject(LogReplayer, "find_base", find_base)
    inject(Backlog, "follow", follow)


def never_disconnect():
    inject(service, "STUCK_S", math.inf)
