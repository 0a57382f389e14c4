"""Keeps the connections of a dropped branch from using its database, whose number the next branch may get.

A node refuses their requests once it has applied the drop. The writes that it has proposed or forwarded by then follow a
FENCE group, so that apply refuses them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from raftkv.branches.table import BranchHeader, headers_of
from raftkv.errors import DroppedBranchError, RaftKVError, refused_retry
from raftkv.machine.batch import FENCE, WAITING, Group
from raftkv.machine.machine import StateMachine
from raftkv.rules import versioned
from raftkv.server.client_state import SMALL_BYTES, ClientRegistry, PendingGroup, PendingRequest


class BranchClients:
    """Deselects the database of each connection whose branch this node sees disappear.

    ``is_live`` is false while the node replays entries from before its start, which precede all its connections.
    ``on_dropped`` gets the database of each such branch, and the reason to give its users.
    """

    def __init__(
        self,
        machine: StateMachine,
        clients: ClientRegistry,
        waiting: Callable[[], Iterable[PendingRequest]],
        is_live: Callable[[], bool],
        on_dropped: Callable[[int, str], None],
    ) -> None:
        self._on_dropped = on_dropped
        self._machine = machine
        self._clients, self._waiting = clients, waiting
        self._is_live = is_live
        self._known: list[BranchHeader] = headers_of(machine.keyspace)
        self.is_orphaned: Callable[[Group], bool] = lambda _group: False
        """Finds the blocking commands that must not run. Their requests do not name their clients."""
        self.dropped: set[int] = set()
        """The databases in which this node has seen a branch disappear."""

    def update(self) -> None:
        """Compare the branches with those of the last call. This runs during apply, and never raises."""
        before, self._known = self._known, headers_of(self._machine.keyspace)
        dropped = {header.database: f"{header} was dropped" for header in before if header not in self._known}
        created = {header.database for header in self._known if header not in before}
        if not (dropped or created) or not self._is_live():
            return
        for database, reason in dropped.items():
            self._on_dropped(database, reason)
        self.dropped.update(dropped)
        for request in self._waiting():
            for client in request.clients if request.database in dropped else ():  # it may have disconnected
                client.deselected = dropped[request.database]
        for client in self._clients:
            if client.db in dropped:
                client.deselected = dropped[client.db]
                client.transaction_failed |= client.transaction is not None
            if client.db in dropped or client.db in created:
                client.refresh_dispatch()

    def fence(self, requests: list[PendingRequest]) -> list[PendingRequest]:
        """Fail the writes for dropped branches, and return the others after a FENCE for each branch that they use."""
        if not (self._known or self.dropped):
            return requests
        kept: list[PendingRequest] = []
        for request in requests:
            group = request.group
            if request.database in self.dropped and any(client.deselected for client in request.clients):
                for row in request.split():
                    if (error := row.deselection_error()) is None:
                        kept.append(row)
                    else:
                        self._refuse(row, error)
            elif request.database in self.dropped and group and group.kind == WAITING and self.is_orphaned(group):
                self._refuse(request, DroppedBranchError())
            elif group is None or group.kind != FENCE:  # a refused entry returns its old fences
                kept.append(request)
        if not (self._known and self._is_live()):
            return kept
        return [*fences_for(kept, self._known, self._machine.cluster_version), *kept]

    def _refuse(self, row: PendingRequest, error: RaftKVError) -> None:
        row.fail(refused_retry(error) if row.group is not None and self._machine.may_have_run(row.group) else error)


@versioned
def fences_for(requests: list[PendingRequest], branches: list[BranchHeader], _version: int) -> list[PendingGroup]:
    return [
        PendingGroup(Group(FENCE, header.database, 0, b"", numbers=(header.index,)), [], 2)
        for header in branches
        if any(request.database == header.database and _needs_fence(request) for request in requests)
    ]


def _needs_fence(request: PendingRequest) -> bool:
    """A client that has dropped its branch may go on with BRANCH commands before its node has applied that."""
    is_short = request.count == 1 and len(request.raw or b"") < SMALL_BYTES  # others are not worth parsing
    return not is_short or (request.is_shared and request.group is not None) or request.uses_database()
