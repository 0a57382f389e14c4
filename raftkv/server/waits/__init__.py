"""Blocking commands: this node's blocked clients, and the delivery of their replies across the cluster."""

from raftkv.server.waits.service import WaitingClients
from raftkv.server.waits.teller import WAITS_MARK, Standing, Teller
from raftkv.server.waits.waiters import Answer, Waiters, Wish

__all__ = ["WAITS_MARK", "Answer", "Standing", "Teller", "Waiters", "WaitingClients", "Wish"]
