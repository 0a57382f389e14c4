"""Answers the reads of eventual databases at once, except that long ones finish in a child, as in other databases."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

from raftkv.access.permissions import SCRIPTS
from raftkv.commands.registry import Context
from raftkv.errors import BusyError, InternalError, RaftKVError
from raftkv.eventual.runner import EventualRunner
from raftkv.machine.results import PerRequestResults, RowResults
from raftkv.protocol.encoder import encode_commands
from raftkv.server.client_state import Accounting, PendingRequest, complete_entry
from raftkv.server.eventual.storage import report
from raftkv.server.reads import FIRST_RUN, NEVER_FORK, Finished, LongReads, Outcome, Suspended


class EventualReader:
    """Runs read requests, and keeps those of each client in order."""

    def __init__(
        self,
        runner: EventualRunner,
        long_reads: LongReads,
        account: Accounting,
        context_of: Callable[[int], Context],
        defer_group: Callable[[PendingRequest, Any], Any],
    ) -> None:
        """``defer_group`` makes the large result of a transaction wait for room."""
        self._runner, self._long_reads, self._account = runner, long_reads, account
        self._context_of, self._defer_group = context_of, defer_group
        self._held: dict[int, list[PendingRequest]] = {}
        """The later reads of each client that has a suspended one, by the identity of the client."""

    def run(self, requests: Iterable[PendingRequest], started: float) -> None:
        for request in requests:
            if request.is_shared and not SCRIPTS.isdisjoint(request.counts or ()):
                self.run(request.split(), started)  # a script must not keep another client's read in this process
            elif self._held and (queue := self._held.get(id(request.sender))) is not None:
                queue.append(request)
            else:
                self._run(request, FIRST_RUN if request.may_give_way else NEVER_FORK, started)

    def _run(self, request: PendingRequest, outcome: Outcome, started: float) -> None:
        results: RowResults = []
        try:
            results, misses = self._execute(request, outcome, results)
            if request.group is not None:
                results = [self._defer_group(request, results[0])]
        except Suspended as suspended:
            if request.is_shared:
                rows = [*request.split()]
                for row, result in zip(rows, results, strict=False):
                    self._complete(row, [result], started)
                self.run(rows[len(results) :], started)
            else:
                self._held[id(request.sender or request)] = []
                self._long_reads.follow(request, suspended.child, partial(self._resume, request, started))
        except RaftKVError as error:
            request.fail(error)
        except Exception as error:  # noqa: BLE001 -- outside any one command: while replies were encoded, for example
            report(error, request.database, None)
            request.fail(InternalError())
        else:
            self._account.misses += misses
            self._account.hits += request.count - misses
            self._complete(request, results, started)

    def _execute(self, request: PendingRequest, outcome: Outcome, done: RowResults) -> tuple[RowResults, int]:
        """Like :meth:`Runner.run_rows`. If this raises Suspended, ``done`` has the results of the earlier rows."""
        if isinstance(outcome, Finished):
            results, misses = outcome.results(request)
            return results if request.group is not None else [self._runner.deferred_row(request, results[0])], misses
        if request.raw is None:
            request.raw = encode_commands(request.commands)
        context, sender = self._context_of(request.database), request.sender
        context.sender_retries = sender is not None and (sender.assumes_unsharded or sender.strict_scripts)
        read = partial(self._runner.run_rows, context, request, done, writes=False)
        return self._long_reads.run(context, request, request.raw, outcome, read, may_fork=not request.is_shared)

    def _complete(self, request: PendingRequest, results: RowResults, started: float) -> None:
        complete_entry([[request]], [PerRequestResults([results])])
        self._account.record_requests([request], started)

    def _resume(self, request: PendingRequest, started: float, outcome: Outcome) -> None:
        later = self._held.pop(id(request.sender or request))
        if not isinstance(outcome, Finished) and request.sender is not None and request.sender.closing:
            request.fail(BusyError("the connection is closing"))
        else:
            self._run(request, outcome, started)
        self.run(later, started)
