"""How a node runs its components: their lifecycle, the events of a Raft group, and the routing of peer messages."""

from raftkv.server.runtime.child import ChildOutput, run_forked
from raftkv.server.runtime.component import Component, ComponentSet, Periodic
from raftkv.server.runtime.events import Event, GroupEvents
from raftkv.server.runtime.housekeeper import Housekeeper
from raftkv.server.runtime.input_round import InputRound
from raftkv.server.runtime.peer_router import PeerRouter

__all__ = [
    "ChildOutput",
    "Component",
    "ComponentSet",
    "Event",
    "GroupEvents",
    "Housekeeper",
    "InputRound",
    "PeerRouter",
    "Periodic",
    "run_forked",
]
