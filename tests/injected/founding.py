"""Saves a new cluster the timeout before its first election.

This module imports no server code, because the fork servers of earlier releases import it too.
"""

from pathlib import Path

from chaos.patches import inject


def campaign_once_connected():
    """Start one pre-vote as soon as all other founders are connected, unless there has been an election."""
    from raftkv.consensus.node import RaftNode

    tick = RaftNode._tick

    def tick_and_campaign(self):
        tick(self)
        core = self.replica.core
        if core.term or not core.is_voter:
            inject(RaftNode, "_tick", tick)
        elif all(map(self.links.both_ways, core.peers)):
            inject(RaftNode, "_tick", tick)
            inject(self.replica.election, "_deadline", core.monotonic())
            self._schedule_tick()

    inject(RaftNode, "_tick", tick_and_campaign)


def wait_for_founders(seconds):
    """Change how long an empty node waits for the other founders."""
    from raftkv.consensus import node

    inject(node, "FOUNDING_WAIT_S", seconds)


def count_pre_votes(path):
    """Append a byte to the file ``path`` whenever this node is granted a pre-vote."""
    from raftkv.consensus.election import ElectionGuard

    granted = ElectionGuard.on_pre_vote_granted

    def count(self, peer, message):
        granted(self, peer, message)
        with Path(path).open("ab") as file:
            file.write(b".")

    inject(ElectionGuard, "on_pre_vote_granted", count)
