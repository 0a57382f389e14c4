"""Checks that the shards agree on the catalog: the users, scripts, functions and index definitions."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from chaos.sim.checkers.invariants import Violation
from chaos.sim.cluster.node import Node
from raftkv.machine.catalog import Content
from raftkv.machine.machine import StateMachine


class CatalogAgreement:
    """Checks after every step that a shard with a revision of the catalog holds what shard 0 held at that revision.

    Revisions never decrease, and a shard gets keys only once its revision has reached that of their source.
    """

    def __init__(self) -> None:
        self.revisions: dict[int, int] = {}
        """The revision of each shard, after the newest entry that any of its replicas has applied."""
        self._indexes: dict[int, int] = {}
        self._contents: dict[int, Content] = {}
        """Shard 0's, by revision."""
        self._scripts: dict[int, set[bytes]] = {}
        """The scripts that shard 0 has had, by generation."""
        self._seen: dict[str, int] = {}
        """The revision of each node when it was last compared."""
        self._moves: dict[int, tuple[int, int, int]] = {}
        """For each shard, its last move, and its own revision and the target's when that froze."""
        self._needed: dict[int, tuple[int, int]] = {}
        """The first two of these for its last move that gave keys. It prepares the next with at least that revision."""

    def observe(self, member: Node) -> None:
        machine = member.machine
        number = machine.shards.directory_number
        if number is None or not machine.shards.is_valid:
            return
        revision = machine.catalog.revision
        if revision and self._seen.get(member.id) != revision:
            self._seen[member.id] = revision
            self._compare(member.id, machine)
        if machine.index > self._indexes.get(number, 0):
            if revision < self.revisions.get(number, 0):
                raise Violation(
                    "catalog", f"shard {number} returns from revision {self.revisions[number]} to {revision}"
                )
            self._indexes[number], self.revisions[number] = machine.index, revision
            self._check_move(number, machine)

    def _compare(self, node_id: str, machine: StateMachine) -> None:
        found = machine.catalog.content()
        if machine.shards.directory_number == 0:
            self._contents.setdefault(found.revision, found)
            self._scripts.setdefault(found.generation, set()).update(found.scripts)
        expected = self._contents.get(found.revision)
        if expected is None:
            raise Violation("catalog", f"{node_id} has revision {found.revision}, which shard 0 never had")
        # Scripts travel ahead of their revision, so a later SCRIPT FLUSH may have arrived already.
        is_flushed = found.generation > expected.generation
        differing = _differences(found, expected)
        needed = set() if is_flushed else set(expected.scripts)
        if not needed <= set(found.scripts) <= self._scripts.get(found.generation, set()):
            differing.append("scripts")
        if differing:
            raise Violation("catalog", f"{node_id} has other {differing} than shard 0 had at revision {found.revision}")

    def _check_move(self, source: int, machine: StateMachine) -> None:
        """Only a move that gives keys counts. A repeated order can freeze slots unprepared, but that move is aborted."""
        if (move := machine.shards.outgoing) is None:
            return
        if source not in self._moves or self._moves[source][0] != move.id:
            self._moves[source] = move.id, self.revisions[source], self.revisions.get(move.target, 0)
        (_, own, held), (last, needed) = self._moves[source], self._needed.get(source, (None, 1))
        if move.phase != "given" or move.id == last:
            return
        self._needed[source] = move.id, own
        if held < needed:
            raise Violation(
                "catalog", f"shard {move.target} gets keys at revision {held}, but their source had {needed}"
            )


def _differences(found: Content, expected: Content) -> list[str]:
    same = {
        "users": found.users == expected.users,
        "functions": dict(found.functions) == dict(expected.functions),
        "indexes": [*map(set, found.indexes)] == [*map(set, expected.indexes)],
    }
    return [name for name, is_same in same.items() if not is_same]


def stale_catalogs(machines: Mapping[str, StateMachine]) -> Iterator[str]:
    """Describe each node whose catalog is not exactly the newest. That of a retired shard may lag."""
    shards = {node_id: machine for node_id, machine in machines.items() if machine.shards.directory_number is not None}
    home = max(
        (item for item in shards.values() if not item.shards.directory_number),
        key=lambda item: item.index,
        default=None,
    )
    if home is None:
        return
    expected = home.catalog.content()
    in_use = {shard.number for shard in home.shards.directory.shards if shard.state != "retired"}
    for node_id, machine in shards.items():
        found = machine.catalog.content()
        if machine.shards.directory_number in in_use and (
            (found.revision, found.scripts) != (expected.revision, expected.scripts) or _differences(found, expected)
        ):
            yield f"the catalog of {node_id} at revision {found.revision} is not shard 0's at {expected.revision}"
