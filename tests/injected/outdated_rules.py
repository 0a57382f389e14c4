"""A proxy that routes each request just before its node learns of a change of the placement rules."""

from __future__ import annotations

from chaos.patches import inject
from raftkv.server.connections import Connection
from raftkv.server.proxy import Router
from raftkv.store.placement import Placement, PlacementRule


def route_as_if_placed(word):
    """``word`` is the rule's prefix. The node's state machine and its coordinator have the true rules."""
    placement = Placement((PlacementRule(0, (word.encode(),)),))
    slot_of = Connection.slot_of.fget
    inject(Router, "placement", property(lambda _router: placement))
    inject(Connection, "slot_of", property(lambda self: slot_of(self) if self.redirects else placement[0]))
