"""The ACL workload: simulated administrators concurrently change one ACL user through any node.

Each administrator owns one key pattern of that user, ``~<name>:<number>``, and keeps increasing the number. Like a real
server, the administrator reads the ACL table after a read barrier, and proposes the change together with the table
revision that was read. Once a change is acknowledged, no node may show the old pattern, and a script run as the user
must be denied the old key.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from chaos.sim.checkers.history import KeyBounds
from chaos.sim.checkers.invariants import Violation
from chaos.sim.cluster.member import SimMember
from chaos.sim.cluster.sim_cluster import SimCluster
from chaos.sim.workloads.sequential import SequentialClient
from raftkv.access.permissions import Rights
from raftkv.access.rules import apply_rules
from raftkv.access.scripts import wrap_script
from raftkv.access.users import User
from raftkv.errors import RaftKVError
from raftkv.machine.batch import PLAIN, Group, encode_group
from raftkv.machine.users import UserTable, change_group
from raftkv.protocol.encoder import encode_command

USER: Final = "app"
SCRIPT: Final = b"return {redis.pcall('INCR', ARGV[1]), redis.pcall('INCR', ARGV[2])}"


def _grants(roster: UserTable) -> dict[bytes, int]:
    """Return the number in each of the test user's ACL key patterns, by administrator name.

    Each simulated administrator maintains one pattern of the form ``~<name>:<number>``.
    """
    patterns = [pattern.partition(b":") for pattern, _ in roster.users.get(USER, User()).selectors[0].keys]
    return {name: int(number) for name, _, number in patterns}


class Administrators:
    """The simulated clients that concurrently change one ACL user.

    Each keeps raising the number in its own key pattern, ``~<name>:<number>``. ``known`` holds the lowest and highest
    number that a read may see for each.
    """

    def __init__(self, world: SimCluster) -> None:
        self.known = {b"a%d" % number: KeyBounds() for number in range(world.profile.administrators)}
        self.clients: list[SequentialClient] = [Administrator(world, name.decode(), self) for name in self.known]

    def floors(self) -> dict[bytes, int]:
        """Return, for each simulated administrator, the lowest number that a read starting now may see.

        Each administrator keeps raising the number in its own ACL key pattern, ``~<name>:<number>``. A read that sees a
        lower number has missed an ACL change.
        """
        return {name: known.floor for name, known in self.known.items()}

    def check(self, member: SimMember, floors: dict[bytes, int]) -> None:
        """Check that ``member`` has lost no ACL change.

        Each administrator keeps raising the number in its own key pattern of the test user, ``~<name>:<number>``. Raise
        Violation if that number is below the administrator's entry in ``floors``, or above the highest number
        requested.
        """
        grants = _grants(member.machine.users.table)
        for name, floor in floors.items():
            if not floor <= grants.get(name, 0) <= self.known[name].ceiling:
                text = f"{member.id} has pattern {grants.get(name)} of {name.decode()}; {floor} was acknowledged"
                raise Violation("lost ACL change", text)

    def check_final_state(self, member: SimMember, leader: SimMember) -> None:
        """Check at the end of the run that ``member`` has every acknowledged change and the same users as the
        leader.
        """
        self.check(member, self.floors())
        if member.machine.users.table != leader.machine.users.table:
            raise Violation("lost ACL change", f"{member.id} and {leader.id} have different users")


class Administrator(SequentialClient):
    """A simulated client that reads the test ACL user from a random node. The client then either changes that user or
    runs a script as that user.
    """

    def __init__(self, world: SimCluster, name: str, administrators: Administrators) -> None:
        super().__init__(world, name)
        self._all = administrators
        self._own = name.encode()

    def next(self) -> None:
        member, floors = self.member(), self._all.floors()
        if member is None:
            self._rest()
            return
        self.busy = True

        def caught_up(_index: object, error: RaftKVError | None) -> None:
            leader = self.world.leader()
            if error is not None or leader is None:
                self._rest()
                return
            self._all.check(member, floors)
            roster = member.machine.users.table
            uses_rights = self._own in _grants(roster) and self.rng.random() < 0.3
            self.world.scheduler.after(0.0, self._run_script if uses_rights else self._change, leader, roster)

        member.token(caught_up)

    def _rest(self) -> None:
        self.pause(self.world.profile.think_s)

    def _propose(self, leader: SimMember, group: Group, applied: Callable[[Any], None]) -> None:
        def done(result: Any, error: RaftKVError | None) -> None:
            if error is None:
                applied(result)
            self._rest()

        if leader.up:
            leader.propose(encode_group(group), done)
        else:
            self._rest()

    def _change(self, leader: SimMember, seen: UserTable) -> None:
        known = self._all.known[self._own]
        number = known.ceiling = known.ceiling + 1
        patterns = [b"~%b:%d" % grant for grant in (_grants(seen) | {self._own: number}).items()]
        user = apply_rules(seen.users.get(USER, User()), [b"on", b"+@all", b"resetkeys", *patterns], self.rng.randbytes)

        def applied(index: int) -> None:
            if index:  # 0: another change came first
                known.raise_floor(self.world.scheduler.now, number)

        self._propose(leader, change_group(seen, self.name, seen.users | {USER: user}), applied)

    def _run_script(self, leader: SimMember, seen: UserTable) -> None:
        number = _grants(seen)[self._own]
        keys = [b"%b:%d" % (self._own, item) for item in (number, number - 1)]
        argv = wrap_script([b"EVAL", SCRIPT, b"0", *keys], Rights(seen.users[USER].selectors), self._own)

        def applied(replies: Any) -> None:
            if [isinstance(reply, int) for reply in replies[0]] != [True, False]:
                raise Violation("wrong rights", f"{self.name}: a granted and a revoked key gave {replies[0]}")

        self._propose(leader, Group(PLAIN, 0, 1, encode_command(argv)), applied)
