"""Decides which cluster version new log entries carry, raises it when all members allow, and refuses newer requests.

The *cluster version* determines which commands exist and how they behave (:mod:`raftkv.versions`). It is the highest
version of any applied entry. It is thus replicated with the log, and stays in effect even if members go down. In the
peer handshake, each member announces the highest version that it supports and the highest that it allows
(``max_cluster_version``). The leader writes the lowest announced version into its entries.

A member that is down blocks upgrades, because it may come back with an older release. The exception is a member that
has never connected. It has no data that an upgrade could make unusable, and a new cluster must work as soon as a
majority is up. If such a member turns out to be too old, the handshake refuses it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple, TypeAlias

from raftkv.access.scripts import AS
from raftkv.commands.registry import TABLE, Command
from raftkv.consensus.node import RaftNode
from raftkv.errors import BusyError, CommandError, RaftKVError
from raftkv.fast import scan
from raftkv.machine.batch import MODES, WAITING, Group, commands_in, tick_group
from raftkv.machine.blocked_clients import ASK
from raftkv.machine.machine import StateMachine
from raftkv.machine.required_versions import VersionRequirement, command_requirement, group_requirement
from raftkv.replicator import Applied, ReadReady
from raftkv.server.client_state import PendingRequest
from raftkv.server.telemetry import Logger
from raftkv.server.writes.screening import without_refused
from raftkv.versions import FORWARDING_SESSIONS, LATEST, V1, V3, since

UNKNOWN: Final = 0
"""The placeholder for the version of a member that has not connected since this process started."""
Held: TypeAlias = deque[tuple[PendingRequest, float]]
"""Requests waiting to be sent to the leader, each with its deadline."""


class MemberVersion(NamedTuple):
    """The cluster versions that one member announced in its link handshake."""

    node_id: str
    supported: int
    limit: int
    """The highest cluster version that the member allows: ``supported``, or its ``max_cluster_version`` if lower."""
    connected: bool

    @property
    def accepted(self) -> int:
        """The highest cluster version that this member currently allows. A connected member allows the limit that it
        announced in its handshake. A disconnected member allows only version 1, and so blocks any upgrade.

        The exception is a member last seen running the old raftkv release 412f4ba, which supports version 3. Its
        announced limit applies even while it is down. As leader, that release accepts version 3 commands without
        raising the cluster version. If such a leader went down and blocked the upgrade, the next leader would refuse
        commands that worked a moment before.
        """
        return self.limit if self.connected or self.supported == V3 else V1


class ClusterVersion:
    """Tracks the cluster version, which determines the commands that log entries may use, and which members prevent an
    upgrade to a higher version.
    """

    def __init__(self, raft: RaftNode, machine: StateMachine, log: Logger) -> None:
        self._raft = raft
        self._machine = machine
        self._log = log
        self._stamped = (0, V1)
        """The term and version of the last entry proposed here. Within a term, versions never decrease."""
        self._raising = False
        self._reported = machine.cluster_version
        raft.links.cluster_version = lambda: machine.cluster_version

    # ------------------------------------------------------------ members
    def _members(self) -> list[MemberVersion]:
        """Return the cluster versions that each member, including learners, supports and allows. A member that has
        never connected is left out, so it cannot block an upgrade.
        """
        me, links = self._raft.me, self._raft.links
        found = [MemberVersion(me.node_id, me.version, me.version_limit, connected=True)]
        for member in self._raft.replica.membership.latest.members:
            if member.node_id == me.node_id:
                continue
            info = links.info.get(member.node_id)
            supported, limit = (UNKNOWN, UNKNOWN) if info is None else (info.version, info.version_limit)
            if member.disk:
                found.append(MemberVersion(member.node_id, supported, limit, links.linked(member.node_id)))
            elif supported != UNKNOWN:  # its first handshake is complete, and the link is about to come up
                found.append(MemberVersion(member.node_id, supported, limit, connected=True))
        return found

    def _agreed(self) -> int:
        return min(version.accepted for version in self._members())

    # ------------------------------------------------------------ the leader
    @property
    def current(self) -> int:
        """The cluster version for new log entries: the highest version that every member allows, but never lower than
        the version that the cluster has already reached.
        """
        if self._machine.cluster_version == LATEST:
            return LATEST
        return max(self._reached, self._agreed())

    @property
    def _reached(self) -> int:
        term, stamped = self._stamped
        return max(self._machine.cluster_version, stamped if term == self._term else V1)

    @property
    def would_rise(self) -> bool:
        """Whether the next entry would raise the cluster version. Such an entry waits until those in flight are
        applied, because the remedy for one that fails may be a rollback (:attr:`is_settled`).
        """
        return self.current > self._reached

    def stamp(self, least: int = V1) -> int:
        """Return the cluster version for a log entry that is about to be proposed, and remember that version.

        This is :attr:`current` if it is safe to raise the version now (:attr:`is_settled`). Otherwise it is the version
        that the cluster has already reached. The result is at least ``least``.
        """
        if self._machine.cluster_version == LATEST:
            return LATEST
        version = self.current if self.is_settled else self._reached
        self._stamped = (self._term, version)
        return max(least, version)

    @property
    def _term(self) -> int:
        return self._raft.replica.core.term

    @property
    def is_settled(self) -> bool:
        """Whether the leader may write the version :attr:`current` into new log entries. Doing so can raise the cluster
        version.

        The answer is no in two cases:

        * Entries of earlier terms are not applied yet. They may carry a higher version.
        * Applying entries is paused, and :attr:`current` would raise the version. If this release cannot apply an
          entry, the remedy is to roll back to the previous release. A single entry of a new version would prevent that
          rollback.
        """
        if self._machine.cluster_version == LATEST or not (core := self._raft.replica.core).is_leader:
            return True
        if core.apply_paused and self.would_rise:
            return False
        return core.log.term_at(core.applied) == core.term

    def settle(self, done: Callable[[RaftKVError | None], None]) -> None:
        """Call ``done(None)`` once the log entries of earlier terms are applied. If the wait fails, call ``done`` with
        the error.
        """
        self._raft.read_barrier(lambda _now_ms, error: done(error))

    def step(self, tick: Callable[[Applied], None]) -> None:
        """Log a change of the cluster version and, on the leader, start an upgrade if the members allow one. Called
        periodically.

        The upgrade calls ``tick`` to propose an empty log entry with the new version, so that an idle cluster upgrades
        too.
        """
        version = self._machine.cluster_version
        if version != self._reported:
            self._reported = version
            self._log.info("cluster version", version=version)
            self._raft.links.drop_older()
        if self._raft.is_leader and not self._raising and self.current > version:
            self._raising = True
            tick(self._ticked)

    def _ticked(self, _result: object, _error: RaftKVError | None) -> None:
        self._raising = False

    def allowed(self, requests: list[PendingRequest]) -> list[PendingRequest]:
        """Reject the commands that need a version above :attr:`current`, and return the requests that remain."""
        if self._machine.cluster_version == LATEST or (version := self.current) == LATEST:
            return requests
        return [kept for request in requests for kept in screen(request, version, self.refusal)]

    def refusal(self, need: VersionRequirement) -> CommandError:
        """Return the error for a request that needs a version above :attr:`current`."""
        return _refusal(need, [version for version in self._members() if version.accepted < need.version])

    # ------------------------------------------------------------ a follower
    def forwardable(self, leader: str, held: Held) -> Held:
        """Return the requests in ``held`` that may be forwarded to ``leader``. Reject commands that are too new for the
        cluster.

        This follower rejects the ones that the leader would log unchecked. From cluster version 4 on that is all of
        them, because writes are forwarded in batches, which the leader must log unchanged. Before, a leader that
        supports version 4 rejects the commands that its release knows, and an older leader checks none.
        """
        reached = self._machine.cluster_version
        if reached == LATEST or (reached not in FORWARDING_SESSIONS and self._raft.supports(leader, since(LATEST))):
            return held
        if reached in FORWARDING_SESSIONS:
            return _screened(held, self.current, self.refusal)
        known = [version for version in self._members() if version.limit != UNKNOWN]
        if self._raft.supports(leader, FORWARDING_SESSIONS):
            version = max(reached, self._raft.links.info[leader].version)
        else:
            version = max(reached, min(version.limit for version in known))

        def refusal(need: VersionRequirement) -> CommandError:
            return _refusal(need, [version for version in known if version.limit < need.version])

        return _screened(held, version, refusal)


def version_barrier(
    machine: StateMachine,
    wanted: int,
    read_barrier: Callable[[ReadReady], None],
    submit: Callable[[Group, Applied], None],
    done: ReadReady,
) -> None:
    """Run a read barrier. If the version is then below ``wanted``, commit a tick, which the leader stamps with the
    highest version that the members allow, and wait until it is applied here. The version may still be lower.

    The leader raises the version in a periodic step. A new cluster therefore serves for a moment at version 1, and a
    plain read barrier cannot tell that from a cluster that an old member holds back.
    """

    def caught_up(now_ms: int, error: RaftKVError | None) -> None:
        if error is None and machine.cluster_version < wanted:
            submit(tick_group(), ticked)
        else:
            done(now_ms, error)

    def ticked(_index: object, error: RaftKVError | None) -> None:
        if error is None:
            read_barrier(done)
        else:
            done(0, error)

    read_barrier(caught_up)


def screen(
    request: PendingRequest, version: int, refusal: Callable[[VersionRequirement], RaftKVError]
) -> list[PendingRequest]:
    """Return what may enter the log of ``request`` at cluster version ``version``, and refuse the rest. A shared batch
    is split if any of its commands may be too new.
    """
    if version == LATEST or (request.group is None and _names_suffice(request, version)):
        return [request]
    return [kept for part in request.split() if (kept := _screen_one(part, version, refusal)) is not None]


def _screen_one(
    request: PendingRequest, version: int, refusal: Callable[[VersionRequirement], RaftKVError]
) -> PendingRequest | None:
    """Return ``request`` without the commands that are too new for cluster version ``version``. The client gets an
    error reply for each removed command.

    A transaction is allowed or refused as a whole. If no command is allowed, complete the request with errors and
    return None.
    """
    if request.group is not None:
        need = group_requirement(request.group, request.parsed or ())
        if need.version <= version:
            return request
        _refuse_group(request, request.group, refusal(need))
        return None
    needs = map(command_requirement, request.commands)
    refused = {index: refusal(need) for index, need in enumerate(needs) if need.version > version}
    return without_refused(request, refused)


def _names_suffice(request: PendingRequest, version: int) -> bool:
    """Return whether the command names and a search for new options show that cluster version ``version`` allows every
    command of the request. If so, the request need not be parsed.
    """
    if request.parsed is not None or request.raw is None:
        return False
    if version < TABLE[AS].version and AS in bytes(request.raw):  # the counts do not show this wrapper
        return False
    names = request.counts
    if names is None and (found := scan(request.raw, len(request.raw))) is not None:
        names = found[2]
    return names is not None and all(_allows(version, TABLE[name.upper()], request.raw) for name in names)


def _allows(version: int, command: Command, raw: bytes) -> bool:
    """Return whether cluster version ``version`` certainly allows every call of ``command`` in ``raw``."""
    new = command.new_options
    return command.version <= version and (new is None or new.version <= version or not new.may_be_in(bytes(raw)))


def _refuse_group(request: PendingRequest, group: Group, error: RaftKVError) -> None:
    if group.kind == WAITING and commands_in(group)[0][0] != ASK:
        # Report that no clients were affected. None can be blocked at this cluster version, and a failed cleanup of
        # blocked clients would be retried until it succeeds.
        request.complete([0])
    elif group.kind == MODES:
        request.fail(BusyError(error.message))  # the node retries, and succeeds after the upgrade
    else:
        request.fail(error)


def _screened(held: Held, version: int, refusal: Callable[[VersionRequirement], CommandError]) -> Held:
    return deque((kept, until) for request, until in held for kept in screen(request, version, refusal))


def _refusal(need: VersionRequirement, members: list[MemberVersion]) -> CommandError:
    causes, remedies = [], []
    for version in members:
        if UNKNOWN < version.supported < need.version:
            causes.append(f"{version.node_id} supports only {version.supported}")
            remedies.append(f"Upgrade {version.node_id}.")
        elif UNKNOWN < version.limit < need.version:
            causes.append(f"{version.node_id} has max_cluster_version {version.limit}")
            remedies.append(f"Raise that setting on {version.node_id}.")
        else:
            causes.append(f"{version.node_id} is down and may run an older release")
            remedies.append(f"Upgrade and start {version.node_id}, or remove it.")
    return CommandError(
        f"{need.feature} needs cluster version {need.version}; {', '.join(causes)}. Nothing was done. {' '.join(remedies)}"
    )
