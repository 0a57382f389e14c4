"""What the simulations have in common in which the log may fork, so that Raft's invariants do not hold."""

from __future__ import annotations

from chaos.sim.checkers.invariants import InvariantChecker
from chaos.sim.cluster.member import SimMember
from chaos.sim.cluster.node import Node
from chaos.sim.profiles import Profile
from chaos.sim.simulation import Simulation
from raftkv.consensus.transport.messages import Message
from raftkv.errors import RaftKVError
from raftkv.machine.batch import PLAIN, Group, encode_group
from raftkv.machine.lineage import Epoch
from raftkv.protocol.encoder import encode_command


class StepChecker(InvariantChecker):
    """Leaves out the checks of messages and applied entries, which assume a single log."""

    def on_send(self, member: Node, peer: str, message: Message) -> None:
        pass

    def on_apply(self, member: Node, index: int, entry: bytes) -> None:
        pass


class ForkingSimulation(Simulation):
    """Writes unique keys instead of running clients, and tracks those that were acknowledged."""

    def __init__(self, seed: int, profile: Profile, nodes: int, only_faults: frozenset[int] | None) -> None:
        super().__init__(seed, profile, nodes, only_faults)
        self._acknowledged: set[bytes] = set()

    def write_key(self, leader: SimMember, key: bytes) -> None:
        """Propose one entry. A new leader also begins its epoch in it, as it does before it archives."""

        def done(_result: object, error: RaftKVError | None) -> None:
            if error is None:
                self._acknowledged.add(key)
                self.history.acknowledged += 1

        groups = [Group(PLAIN, 0, 1, encode_command([b"SET", key, b"1"]))]
        lineage, term = leader.machine.lineage, leader.replica.core.term
        if all(epoch.term != term for epoch in lineage.current.epochs):
            epoch = Epoch(leader.id, term, leader.log.last_index, 0, 0)
            groups.append(lineage.change_to(lineage.current.begin("", epoch)))
        leader.propose(b"".join(map(encode_group, groups)), done)
