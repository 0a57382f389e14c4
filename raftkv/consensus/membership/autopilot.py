"""Autopilot: the leader changes the members until they match the desired ones, and grants restart permits. No I/O.

The desired members and the permit are part of the configuration, so a new leader continues where the last one stopped.
Every step is an ordinary single-server change (:mod:`raftkv.consensus.membership.manager`), so Raft's safety does not
depend on this module. Its rules protect availability:

* A desired member joins as a learner, and is promoted once it has been *healthy* for a stable period: it responds, has
  stored the entries that were committed a second ago, and reports no serious problem (:mod:`raftkv.health`).
* A voter that is not desired stays until its replacement is a voter, so the cluster never has fewer voters than
  desired because of autopilot. It also stays until most desired members are voters, or if it runs, until all are stable.
* A desired member is never removed, however long it is down. If it returns with an empty data directory, it is
  readmitted like a damaged one (:mod:`raftkv.consensus.membership.readmission`).
* One running member at a time may restart, if the other voters form a healthy majority. Meanwhile autopilot changes no
  voter.

Only a leader acts, so nothing here happens without a quorum.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

from raftkv.consensus.core import Core
from raftkv.consensus.membership.configuration import Change, Configuration, Permit
from raftkv.consensus.membership.manager import Done, Membership
from raftkv.consensus.placement import Placement
from raftkv.consensus.replication import Replication
from raftkv.errors import BusyError, RaftKVError
from raftkv.health import KINDS, has_recovered, is_healthy, restart_refusal
from raftkv.replicator import Add, AutopilotStatus, Promote, Remove

STABLE_S: Final = 5.0
"""How long a learner must have been healthy before its promotion, unless two maximum election timeouts are longer."""
LAG_S: Final = 1.0
"""How long a healthy member may take to store a committed entry."""
PERMIT_S: Final = 120.0
"""A permit ends after this long under one leader, so that a member that never restarts blocks no other for good."""


class Autopilot:
    """Tracks the health of the members on the leader, and proposes the changes that follow from it."""

    def __init__(self, core: Core, replication: Replication, membership: Membership, placement: Placement) -> None:
        self._core = core
        self._replication = replication
        self._membership = membership
        self._placement = placement
        self.stable_s = max(STABLE_S, 2 * core.timing.election_max_s)
        self.boot_of: Callable[[str], str] = lambda _member: ""
        """Returns the id of a member's current process, or an empty string if it is unknown."""
        self.broken_links: Callable[[], list[tuple[str, str]]] = list
        """Returns the pairs of members that cannot reach each other."""
        self._term = -1
        self._due_index = self._next_due_index = 0
        """The commit index at the last two samples. A healthy member holds the older one."""
        self._sampled_at = -math.inf
        self._healthy_since: dict[str, float] = {}
        self._permit: Permit | None = None
        self._permit_until = 0.0
        self._waiting = ""

    # ------------------------------------------------------------ health
    def _sample(self, now: float) -> None:
        core = self._core
        if self._term != core.term:
            self._term, self._permit, self._waiting = core.term, None, ""
            self._healthy_since = {}
            self._due_index = self._next_due_index = core.committed
            self._sampled_at = now
        elif now - self._sampled_at >= LAG_S:
            self._due_index, self._next_due_index, self._sampled_at = self._next_due_index, core.committed, now

    def _is_running(self, member: str) -> bool:
        return member == self._core.node_id or self._replication.is_alive(member)

    def _kind_of_problem(self, member: str, *, strict: bool = False) -> str:
        """A permit is ``strict``. A stable period is not, so that one late report under load does not restart it."""
        progress = self._replication.progress.get(member)
        # While the leader probes, the match index may be that of a process that has since lost entries.
        holds_log = (
            progress and not (progress.needs_snapshot or progress.probing) and progress.match_index >= self._due_index
        )
        kind = (
            self._placement.problem_of(member, strict=strict)
            if holds_log or member == self._core.node_id
            else "lagging"
        )
        # A readmitted learner is under repair until it is promoted.
        return "" if kind == "repairing" and member not in self._core.voters else kind

    def _is_healthy(self, member: str) -> bool:
        return self._is_running(member) and is_healthy(self._kind_of_problem(member))

    def _problem(self, member: str) -> str:
        """Return why a member is not stable, or an empty string."""
        if not self._is_running(member):
            is_new = not self._membership.latest.require(member).disk
            return f"{member} does not respond" + ("; start it with --join and an empty data directory" * is_new)
        if member not in self._healthy_since:
            kind = self._kind_of_problem(member) or "lagging"
            return f"{member} is catching up" if kind == "lagging" else f"{member} is unhealthy: {KINDS[kind].summary}"
        if self._core.monotonic() - self._healthy_since[member] < self.stable_s:
            return f"{member} must stay healthy for {self.stable_s:g} s"
        return ""

    # ------------------------------------------------------------ desired members
    def tick(self) -> None:
        """On the leader, end the restart permit or take the next step towards the desired members."""
        if not self._core.is_leader:
            return
        now, latest = self._core.monotonic(), self._membership.latest
        self._sample(now)
        if not (latest.desired or latest.permit):
            self._healthy_since.clear()  # a failure would go unnoticed meanwhile
            return
        since = self._healthy_since
        self._healthy_since = {member: since.get(member, now) for member in filter(self._is_healthy, latest.ids)}
        if not self._membership.can_change:
            return
        step = self._next_step(latest, now)
        self._waiting = step if isinstance(step, str) else ""
        if not isinstance(step, str):
            self._membership.change(step, self._on_done)

    def _on_done(self, _result: object, error: RaftKVError | None) -> None:
        if error is not None:
            self._waiting = error.message

    def _next_step(self, latest: Configuration, now: float) -> Change | str:
        """Return the next change, or else what it waits for, which is empty if nothing is left to do."""
        if latest.permit is not None:
            return Permit() if self._has_ended(latest.permit, now) else f"{latest.permit.node_id} is restarting"
        desired = dict(latest.desired)
        for member in latest.members:
            if member.promote and member.node_id not in desired:
                return self._removal(member.node_id)
        problems = {name: self._problem(name) for name in desired if latest.get(name) is not None}
        for name, problem in problems.items():
            if name not in latest.voters and not problem and self._membership.has_caught_up(name):
                return Promote(name)
        surplus = [voter for voter in latest.voters if voter not in desired]
        can_take_over = 2 * sum(name in desired for name in latest.voters) > len(desired)
        for voter in surplus:
            if can_take_over and len(latest.voters) > len(desired) and not self._is_running(voter):
                return self._removal(voter)
        for name, address in desired.items():
            if name not in problems:
                return Add(name, address)
        for name, problem in problems.items():
            if name not in latest.voters:
                return problem or f"{name} is catching up"
        if not surplus:
            return ""
        # The leader goes last, so that it transfers leadership once, to a member that stays.
        first = min(surplus, key=lambda voter: voter == self._core.node_id)
        return next(filter(None, problems.values()), "") or self._removal(first)

    def _removal(self, member: str) -> Change | str:
        if not self._membership.may_remove(member):
            return f"{member} is replicating its last writes to eventual databases"
        if member == self._core.node_id:
            self._membership.hand_over()
            return f"{member} is transferring leadership"
        return Remove(member)

    # ------------------------------------------------------------ restart permits
    def request_restart(self, member: str, done: Done) -> None:
        """Grant ``member`` the restart permit. ``done`` is called once that is committed, or with an error."""
        latest = self._membership.latest
        try:
            self._membership.check_ready()
            permit = Permit(latest.require(member).node_id, self.boot_of(member))
            if is_running := self._is_running(member):
                self._check_restart(member, latest)
        except RaftKVError as error:
            done(None, error)
            return
        # A member that is down takes nothing from the quorum. The entry still proves that this node is the leader.
        self._permit = None if is_running else self._permit
        self._membership.change(permit if is_running else latest.permit or Permit(), done)

    def _check_restart(self, member: str, latest: Configuration) -> None:
        if latest.permit is not None and latest.permit.node_id != member:
            raise BusyError(f"{latest.permit.node_id} holds the restart permit; retry when it has restarted")
        self._sample(self._core.monotonic())
        is_growing = len(latest.desired) > len(latest.voters) or any(item.promote for item in latest.members)
        running = {name: self._kind_of_problem(name, strict=True) for name in filter(self._is_running, latest.ids)}
        if refusal := restart_refusal(
            member, latest.voters, running, is_growing=is_growing, keeps_data=True, broken_links=self.broken_links()
        ):
            raise BusyError(f"{member} must not restart now: {refusal}")

    def _has_ended(self, permit: Permit, now: float) -> bool:
        if permit != self._permit:
            self._permit, self._permit_until = permit, now + PERMIT_S
        has_restarted = self.boot_of(permit.node_id) not in {"", permit.boot}
        is_back = self._is_running(permit.node_id) and has_recovered(self._kind_of_problem(permit.node_id, strict=True))
        return now >= self._permit_until or (has_restarted and is_back)

    def status(self) -> AutopilotStatus:
        latest = self._membership.latest
        is_settled = latest.has_desired_members and not self._membership.busy
        waiting = self._waiting if self._core.is_leader and latest.desired and not is_settled else ""
        return AutopilotStatus(latest.desired, is_settled, waiting, latest.permit.node_id if latest.permit else "")
