"""Serves eventual databases: commands run locally at once and replicate asynchronously.

A connection that has selected an eventual database sends its requests here instead of through the Raft log. A write is
acknowledged once it is in this node's own log (see ``eventual_fsync``). A read waits for no log.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from itertools import groupby
from pathlib import Path
from random import Random
from typing import Any, Final, NamedTuple, TypeAlias, TypeVar

from persistence.directory import write_file
from persistence.errors import LogFailedError
from persistence.files import OsFiles
from raftkv.commands.registry import Argv, Context, Publish
from raftkv.config import Settings
from raftkv.consensus.node import RaftNode
from raftkv.errors import (
    BusyError,
    CommandError,
    ProtocolError,
    RaftKVError,
    UnknownOutcomeError,
)
from raftkv.eventual.backlog import KEPT_BYTES
from raftkv.eventual.chunks import CHUNKED
from raftkv.eventual.disk_format import CHUNKED_SNAPSHOTS, encode_entry
from raftkv.eventual.held_slots import HeldSlots
from raftkv.eventual.operations import KEY_TTLS, LIFETIMES
from raftkv.eventual.replication import EventualReplicator, Limits
from raftkv.eventual.retention import Stage
from raftkv.eventual.runner import INTERRUPTED, EventualRunner
from raftkv.fast.plain import Lane
from raftkv.machine.batch import OPEN, PLAIN, TXN, Group, commands_in
from raftkv.machine.machine import StateMachine, reply_bytes
from raftkv.machine.modes import modes_group
from raftkv.machine.results import CUT_SHARE, SMALL_RESULT_BYTES, PerRequestResults, RowResults
from raftkv.machine.sessions import ANONYMOUS
from raftkv.offline.eventual import TERM
from raftkv.protocol.encoder import encode, encode_commands
from raftkv.protocol.replies import Reply
from raftkv.server.client_state import LOCAL, Accounting, PendingGroup, PendingRequest, complete_entry
from raftkv.server.disk import Archiver
from raftkv.server.eventual.archiver import EventualArchiver
from raftkv.server.eventual.eviction import Evictor
from raftkv.server.eventual.fence import WriteFence
from raftkv.server.eventual.reader import EventualReader
from raftkv.server.eventual.storage import EventualStorage, report
from raftkv.server.memory import MemoryBudget
from raftkv.server.reads import LongReads
from raftkv.server.shards import MakeEventual, ShardControl
from raftkv.server.telemetry import Logger, internal_errors
from raftkv.server.writes import EVENTUAL_MARK, PeerCalls
from raftkv.util.clock import Clock
from raftkv.util.paths import exists
from raftkv.versions import EVENTUAL_CHUNKED_SNAPSHOTS, EVENTUAL_CHUNKS, EVENTUAL_LIFETIMES

PROPOSE_RETRY_S: Final = 2.0
SLOTS_FILE: Final = "eventual-slots"
LOG_WRITE_FAILED: Final = (
    "the log of eventual databases cannot be written; other members may have the command's changes"
)
HANDOFF_POLL_S: Final = 0.005
STAGES: Final[dict[Stage, str]] = {
    "present": "a member has caught up with eventual databases",
    "awaited": "a member is absent; expired keys and tombstones are kept for it",
    "excused": "a member is still absent; only expired keys and tombstones that it may have seen are kept for it",
    "abandoned": "tombstones are no longer kept for an absent member; its writes to deleted counters and expired keys may be lost",
}

_Result = TypeVar("_Result")


class _DeferredRequest(NamedTuple):
    """A client request that waits until its database has switched to eventual consistency."""

    until: float
    database: int
    retry: Callable[[], None]
    fail: Callable[[RaftKVError], None]


_Queued: TypeAlias = tuple[PendingRequest, bool, Callable[[], None] | None]
"""A request, whether it may write, and the check that must pass immediately before it runs."""


def _batch_key(one: _Queued) -> tuple[int, bool, PendingRequest | None]:
    """Return the key by which adjacent requests run together. A shared batch runs alone, as does a group that writes."""
    request, writes, _ = one
    return request.database, writes, request if request.is_shared or (writes and request.group is not None) else None


class EventualDatabases:
    """Serves one node's eventual databases, and connects them to the local log, replication and eviction."""

    consistency = LOCAL

    def __init__(
        self,
        settings: Settings,
        storage: EventualStorage,
        raft: RaftNode,
        machine: StateMachine,
        clock: Clock,
        account: Accounting,
        submit: Callable[[PendingRequest], None],
        log: Logger,
        budget: MemoryBudget,
        replayed: Callable[[], bool],
        calls: PeerCalls,
        publish: Publish,
        long_reads: LongReads,
        archiver: Archiver | None,
        shards: ShardControl,
    ) -> None:
        """Create the service. ``submit`` sends a write to the Raft leader. ``replayed`` returns whether the node has
        finished replaying its Raft log after startup.
        """
        self._settings = settings
        self._storage = storage
        self._raft = raft
        self._machine = machine
        self._clock = clock
        self._account = account
        self._submit = submit
        self._log = log
        self._loop = asyncio.get_running_loop()
        self._rng = Random()  # noqa: S311 -- for SPOP and the like: each node draws its own and replicates the result
        self._records: list[bytes] = []
        self._requests: list[_Queued] = []
        self._throttled: list[_Queued] = []
        """Writes that wait for a slower peer. Reads may pass them, because no client has both in flight."""
        self._is_closing = False
        self._lanes: dict[tuple[int, int], Lane] = {}
        self._pending_replies: deque[tuple[int, Callable[[RaftKVError | None], None]]] = deque()
        """Reply callbacks, each with the log index that must be durable before it runs."""
        self._scheduled = False
        self._replication_timer: asyncio.Handle | None = None
        self._proposed_s = 0.0
        self._was_ready = False
        self._fence = WriteFence(storage.directory, raft, clock.monotonic, log)
        self._gc_handle: asyncio.Handle | None = None
        self._wanted = set(settings.eventual)
        """Databases that are configured as eventual but not yet committed as such through Raft.

        Commands on them wait, because they must not leave keys in the linearizable database of the same number.
        """
        self._deferred: list[_DeferredRequest] = []
        self._publish = partial(storage.store.keyspace.after_commit, publish)
        """Delivers a script's PUBLISH to subscribers on all nodes, because only this node runs the script."""
        self.store = storage.store
        self.replicator = EventualReplicator(self.store, self._send, self._queue_records, _limits(settings))
        self.replicator.retention.on_stage = self._log_stage
        self.replicator.history = lambda: storage.history(self._records)
        self.runner = EventualRunner(self.store, self.replicator.publish, strict=settings.eventual_strict)
        self.runner.defer = lambda result, *rest: result if long_reads.is_child else machine.runner.defer(result, *rest)
        self._reader = EventualReader(self.runner, long_reads, account, self._context, self._defer_if_large)
        self._shards, path = shards, Path(storage.directory, SLOTS_FILE)
        self.slots = shards.eventual_moves.held = HeldSlots(
            self.runner,
            self.replicator,
            machine,
            raft.me.node_id,
            raft.replica.membership.disk,
            lambda: {item.node_id: item.disk for item in raft.replica.membership.applied.members},
            path.read_bytes() if exists(path) else None,
            lambda content: write_file(storage.directory, SLOTS_FILE, content, OsFiles()),
            self._sync,
        )
        machine.shards.on_eventual_keys = self._install
        self._budget = budget
        self._replayed = replayed
        self._evictor = Evictor(
            raft.me.node_id,
            budget,
            self.runner,
            self.replicator,
            clock.monotonic,
            lambda: replayed() and raft.replica.core.applied >= raft.replica.core.committed,
        )
        self._archiver = EventualArchiver(settings, storage, archiver, self._logged_clocks, log) if archiver else None
        calls.prepare_removal = self.prepare_removal
        self.open()

    # ------------------------------------------------------------ database modes
    def __contains__(self, number: int) -> bool:
        """Return whether database ``number`` is eventually consistent, or is about to switch to that mode."""
        return number in self.store.views or number in self._wanted

    def open(self) -> None:
        """Open each database that the Raft log has marked as eventually consistent. Then retry the requests that were
        waiting for such a database.
        """
        for number in self._machine.eventual:
            if number not in self.store.views:
                self.store.open(number)
                self._log.info("database is eventual", number=number)
        self._wanted -= set(self._machine.eventual)
        self.slots.refresh()
        if self.store.views:
            self._update_peers(self._clock.monotonic())
        early, self._deferred = self._deferred, []
        for request in early:
            request.retry()  # it waits again if its database is still pending

    def _update_peers(self, now: float) -> None:
        """Update the replicator's peers from the current membership."""
        self.replicator.set_members(self._raft.status().peers, now)
        for name, peer in self.replicator.peers.items():
            if self._raft.links.both_ways(name) and not peer.up:
                self.replicator.link(name, True, now)

    def _expire_deferred(self, now: float) -> None:
        """Fail requests that are waiting for their database to become eventually consistent, if they have timed out or
        the database is no longer going to switch.
        """
        late = [request for request in self._deferred if request.until <= now or request.database not in self]
        self._deferred = [request for request in self._deferred if request not in late]
        for request in late:
            why = (
                "cannot become eventual until the cluster has a leader"
                if request.database in self
                else "is not eventual: SELECT it again"
            )
            request.fail(BusyError(f"database {request.database} {why}; nothing was done"))

    def _propose_modes(self, now: float) -> None:
        """Propose Raft entries that switch databases to eventual consistency, as this node's settings request. Does
        nothing while there is no leader.
        """
        state = self._machine.shards
        if self._settings.shard_only and state.directory_number is None:
            return  # a group with eventual databases of its own cannot become a shard
        if self._wanted and now - self._proposed_s > PROPOSE_RETRY_S and self._raft.leader_id:
            for number in sorted(self._wanted.intersection(range(self._machine.database_count))):
                self._proposed_s, done = now, partial(self._on_modes_result, number)
                if state.number is None or number in state.directory.eventual:
                    self._submit(PendingGroup(modes_group([number]), [], 2, done))
                else:
                    self._shards.administer(MakeEventual(number, only_new=True), done)

    def _on_modes_result(self, number: int, result: object, error: RaftKVError | None) -> None:
        refused = result if isinstance(result, RaftKVError) else error
        if refused is not None and refused.code == CommandError.code:  # any other error is transient
            self._wanted.discard(number)
            self._log.error("a database cannot become eventual", number=number, reason=refused.message)

    # ------------------------------------------------------------ lifecycle
    def start(self) -> None:
        """Start the thread that fsyncs the log of the eventual databases. Also start the :class:`WriteFence`, which
        refuses writes if this node has been removed from the cluster.
        """

        def failed(error: Exception) -> None:
            self._loop.call_soon_threadsafe(self._on_failed, error)

        def durable(_sequence: int) -> None:
            self._loop.call_soon_threadsafe(self._on_durable)

        self._storage.log.start_committer(durable, failed)
        self._fence.start()

    async def stop(self) -> None:
        """Run the queued requests, then archive, flush and close the log."""
        self._is_closing = True
        if self._archiver is not None:
            self._process_requests()
            await self._archiver.stop()
        for handle in (self._replication_timer, self._gc_handle):
            if handle is not None:
                handle.cancel()
        self._process_requests()
        self._storage.log.close()
        self._on_durable()

    def step(self, now: float) -> None:
        """Do the periodic work: eviction, garbage collection, replication and snapshots."""
        self._propose_modes(now)
        self._fence.step(now)
        if self.slots.is_behind:
            self.slots.refresh()
        if self._requests or self._throttled:
            self._schedule()
        if self._deferred:
            self._expire_deferred(now)
        if self.store.views:  # until then, peers may run a release without eventual databases
            self._update_peers(now)
            self._allow_eviction()
            self._evictor.step()
            retention, limit = self.replicator.retention, self._budget.limit
            retention.maxmemory, retention.free_bytes = limit, limit - self._budget.used if limit else None
            self.replicator.backlog.bytes_max = min(KEPT_BYTES, self._budget.spare_bytes)
            if self._gc_handle is None:
                self._collect_garbage()
            self._replicate()
            # A leader of an earlier release would leave gaps, and a node that is no member does not know its peers.
            if self._archiver is not None and self.store.format >= CHUNKED_SNAPSHOTS and not self._fence.refusal():
                self._archiver.step(now)
        if self._records:  # or a snapshot could end within a full sync, or lack writes to quarantined keys
            self._write()
        with suppress(LogFailedError):  # the log's thread reports it
            if self._storage.maintain(self._settings.snapshot_log_bytes):
                self._storage.log.request_sync()

    def _log_stage(self, member: str, stage: Stage) -> None:
        write = self._log.warning if stage in ("excused", "abandoned") else self._log.info
        write(STAGES[stage], member=member, stage=stage, held_bytes=self.replicator.retention.held_bytes)

    def _allow_eviction(self) -> None:
        """Enable eviction from eventually consistent databases only if the cluster version supports such eviction and
        this node accepts writes.

        Earlier releases never evict from these databases. Eviction is also off while the node replays the Raft log,
        because the node's memory settings come from that log and may still be outdated.
        """
        upgraded = self._machine.cluster_version in EVENTUAL_CHUNKS or self.store.format >= KEY_TTLS
        allowed = self._budget.evicts and upgraded and (self._replayed() or not self._raft.leader_id)
        self._budget.eventual_evicts = allowed and self._fence.refusal() is None

    def _collect_garbage(self) -> None:
        """Remove expired keys and tombstones, in steps between which clients are served."""
        self._gc_handle = None
        if self.replicator.collect_garbage(self._clock.monotonic()):
            self._gc_handle = self._loop.call_soon(self._collect_garbage)

    # ------------------------------------------------------------ shards
    def _install(self, operations: list[bytes]) -> None:
        try:
            self._raise_format()
            self.slots.install(operations)
        except LogFailedError:
            return  # the log's thread halts the node, which applies the entry again after a restart
        except Exception as error:  # noqa: BLE001 -- it must not fail the entry; the other members relay the keys
            report(error, -1, None)
        self._replicate_soon()

    def _sync(self) -> None:
        """Make all changes so far durable, whatever ``eventual_fsync`` says."""
        if self._records:
            self._write()
        self._storage.log.sync()
        self._on_durable()

    def _refusal(self) -> RaftKVError | None:
        return self._fence.refusal() or self.slots.refusal()

    # ------------------------------------------------------------ leaving
    def prepare_removal(self, done: Callable[[], None]) -> None:
        """Prepare to remove this node from the cluster. Refuse further writes to eventual databases, and call ``done``
        once a peer has received all of this node's writes.
        """
        now = self._clock.monotonic()
        self._fence.announce_removal()
        self._process_requests()
        self.replicator.request_acks(now)
        self._await_handoff(self.replicator.backlog.head, done)

    def why_not_ready(self) -> str:
        """Return why this node cannot serve eventual databases, or an empty string if it can. No leader is needed."""
        if (refusal := self._refusal()) is not None:
            return refusal.message
        if not self.store.views:
            return "no database is eventual yet; converting one requires a leader"
        # Wait to catch up only after startup. Otherwise all nodes would become unready at once when a partition heals.
        if not self._was_ready:
            connected = [name for name, peer in self.replicator.peers.items() if peer.up]
            if self._fence.undecided or (
                connected and not any(self.replicator.is_caught_up_with(item, 0) for item in connected)
            ):
                return "this node is fetching the writes that it missed from the other members"
            self._was_ready = True
        return ""

    def _await_handoff(self, position: int, done: Callable[[], None]) -> None:
        if self.replicator.count_acknowledged(position) or not self._fence.removal_pending:
            done()
        else:
            self._loop.call_later(HANDOFF_POLL_S, self._await_handoff, position, done)

    # ------------------------------------------------------------ clients
    def submit(self, request: PendingRequest) -> None:
        """Queue a request that contains writes."""
        self._queue(request, writes=True)

    def submit_if(
        self, database: int, argv: Argv, check: Callable[[], None], done: Callable[[Any, RaftKVError | None], None]
    ) -> None:
        """Queue a write that runs in one step with ``check``, and fails with the RaftKVError that ``check`` raises."""
        group = Group(PLAIN, database, 1, encode_commands([argv]))
        self._queue(PendingGroup(group, [argv], 2, done), check, writes=True)

    def add(self, request: PendingRequest) -> None:
        """Queue a read-only request."""
        self._queue(request, writes=False)

    def _queue(self, request: PendingRequest, check: Callable[[], None] | None = None, *, writes: bool) -> None:
        """Queue a request, or defer it while its database is configured as eventual but the cluster has not committed
        that mode. A shared batch runs at once, because it has already gathered its clients.
        """
        opens = request.group is not None and request.group.kind == OPEN  # opening a session involves no database
        if not opens and request.database not in self.store.views:
            until = self._clock.monotonic() + self._raft.replica.core.timing.request_s
            again = partial(self._queue, request, check, writes=writes)
            self._deferred.append(_DeferredRequest(until, request.database, again, request.fail))
            return
        self._requests.append((request, writes, check))
        if request.is_shared:
            self._process_requests()
        else:
            self._schedule()

    def lane(self, database: int, proto: int) -> Lane | None:
        """Return the key under which clients share batches.

        There is one key per database and RESP version. Return None if ``database`` is not eventually consistent yet.
        """
        if database not in self.store.views:
            return None
        return self._lanes.setdefault((database, proto), (database, proto))

    def _schedule(self) -> None:
        if not self._scheduled:
            self._scheduled = True
            self._loop.call_soon(self._process_requests)

    def _process_requests(self) -> None:
        """Run the requests of one event loop iteration. Their writes form one log entry and are replicated together."""
        self._scheduled = True  # the writes of this call need no further callback
        held = self._fence.undecided  # if so, the requests stay queued and step() tries again
        try:
            self._allow_eviction()
            if not (held or self._evictor.behind):
                self._run_all()
            self._evictor.after_commands()
            if self._records:
                self._write()
                self._replicate()
        finally:
            self._scheduled = False
            waiting = not held and self._requests  # from clients that just got their replies
            if self._records or waiting or self._evictor.pending:
                self._schedule()

    def _run_all(self) -> None:
        started = self._clock.monotonic()
        self._evictor.before_commands()
        refusal = self._refusal()
        arrived, self._requests = self._requests, []
        if self._throttled or any(writes for _, writes, _ in arrived):
            if self.replicator.must_wait(started) and refusal is None and not self._is_closing:
                if not self._throttled:
                    self._replicate_soon()  # it asks for acknowledgements
                self._throttled += [one for one in arrived if one[1]]
                arrived = [one for one in arrived if not one[1]]
            else:
                arrived, self._throttled = self._throttled + arrived, []
        for (_, writes, alone), found in groupby(arrived, key=_batch_key):
            requests, _, checks = zip(*found, strict=True)
            if not writes:
                self._reader.run(requests, started)
            elif refusal is not None:
                for request in requests:
                    request.fail(refusal)
            elif alone is None or alone.group is None:
                self._run_writes(requests, started)
            else:
                self._run_group(alone, checks[0])

    @property
    def belongs_in_backups(self) -> bool:
        """Whether there are eventual databases, and the release of every member can read a backup with them."""
        return bool(self.store.views) and self._machine.cluster_version in EVENTUAL_CHUNKS

    @property
    def is_complete(self) -> bool:
        """Whether this node keeps up with every member, and has no quarantined key."""
        members = self.replicator.retention.members
        return not self.store.withheld and all(
            peer.up and peer.clock_ms and members[name].stage == "present"
            for name, peer in self.replicator.peers.items()
        )

    def _raise_format(self) -> None:
        version = self._machine.cluster_version
        if version in EVENTUAL_CHUNKED_SNAPSHOTS:
            self.store.format = max(self.store.format, CHUNKED_SNAPSHOTS)
        elif version in EVENTUAL_CHUNKS:
            self.store.format = max(self.store.format, LIFETIMES if version in EVENTUAL_LIFETIMES else CHUNKED)

    def _context(self, database: int, *, writes: bool = False) -> Context:
        self._raise_format()
        self.slots.select(database, writes=writes)
        keyspace = self.store.keyspace
        keyspace.now_ms, keyspace.cluster_version = self.store.clock.now_ms, self._machine.cluster_version
        return Context(
            keyspace,
            database,
            0,
            self._rng,
            self.runner,
            publish=self._publish,
            on_denied=self._machine.refused,
            out_of_memory=self.runner.full,
            monitor=self._machine.monitor,
            on_caught_error=self._machine.on_caught_error,
            growth=self.runner.growth,
            watchdog=self._machine.local_watchdog,
        )

    def _execute(self, database: int, run: Callable[[Context], _Result], *, in_session: bool = False) -> _Result:
        """Run commands by calling ``run``, and record their changes for the local log and for replication.

        Raises RaftKVError if the commands must get that error instead of their replies, for example because a change
        could not be recorded.
        """
        failed = self.store.failed_captures
        try:
            try:
                context = self._context(database, writes=True)
                context.sender_retries = in_session
                result = run(context)
            finally:
                self.runner.finish(database)
        except RaftKVError:
            raise
        except Exception as error:  # outside any one command: while replies were encoded, for example
            self.store.report(error, database, None)
            raise UnknownOutcomeError(INTERRUPTED) from error
        if self.store.failed_captures != failed:  # changes are captured per batch, so any of its writes may be lost
            raise UnknownOutcomeError(INTERRUPTED)
        return result

    def _run_writes(self, requests: Sequence[PendingRequest], started: float) -> None:
        def run(context: Context) -> list[RowResults]:
            for request in requests:
                if request.raw is None:
                    request.raw = encode_commands(request.commands)
            return [self.runner.run_rows(context, request)[0] for request in requests]

        try:
            results = self._execute(requests[0].database, run)
        except RaftKVError as error:
            self._send_replies(requests, [], started, error)
        else:
            self._reply_when_durable(partial(self._send_replies, requests, results, started))

    def _send_replies(
        self,
        requests: Sequence[PendingRequest],
        results: list[RowResults],
        started: float | None,
        error: RaftKVError | None,
    ) -> None:
        """Complete or fail requests. ``started`` is None for a group, whose sender records its statistics."""
        if error is not None:
            for request in requests:
                request.fail(error)
            return
        complete_entry([requests], [PerRequestResults(results)])
        if started is not None:
            self._account.record_requests(requests, started)

    def _run_group(self, request: PendingRequest, check: Callable[[], None] | None) -> None:
        """Run a MULTI/EXEC transaction, or a request that a client sent through RAFT.SESSION.

        A transaction is atomic on this node, but other nodes may see it partly applied.
        """
        assert request.group is not None
        try:
            if check is not None:
                check()
            reply = self._reply_to(request.group, request.max_reply_bytes)
        except RaftKVError as error:
            request.fail(error)
            return
        reply = self._defer_if_large(request, reply)
        self._reply_when_durable(partial(self._send_replies, [request], [[reply]], None))

    def _defer_if_large(self, request: PendingRequest, reply: Any) -> Any:
        group = request.group
        assert group is not None
        if self._budget.limit and request.client and (size := reply_bytes(group, reply)) > SMALL_RESULT_BYTES:
            return self.runner.defer(reply, size, request)
        return reply

    def _reply_to(self, group: Group, room: int) -> Any:
        if group.kind == OPEN:
            return ANONYMOUS.hex()
        if group.kind not in (PLAIN, TXN) or group.watches:
            raise CommandError("WATCH needs consensus, and this database is eventual; use a linearizable database")
        if group.kind == PLAIN and group.numbers:
            return self._execute(group.database, partial(self._run_pipeline, group, room), in_session=True)
        commands = commands_in(group)
        if group.kind == PLAIN:
            run = partial(self.runner.growth.run_atomically, commands=commands, run=self.runner.run)
            reply: Reply = self._execute(group.database, run, in_session=group.run is not None)[0]
        else:
            reply = self.runner.transaction_refusal(commands) or self._execute(
                group.database, partial(self.runner.run_transaction, commands=commands)
            )
            if isinstance(reply, RaftKVError):
                raise reply
        return reply if group.run is None else (encode(reply, 2), encode(reply, 3))

    def _run_pipeline(self, group: Group, room: int, context: Context) -> tuple[bytes, bytes]:
        """Run the batch of a proxy's clients until its replies are large."""
        cut = room // CUT_SHARE + 1
        replies = self.runner.run_encoded(context, group.data, group.commands, group.numbers[0], room, cut=cut).replies
        return replies, replies

    # ------------------------------------------------------------ the log
    def _queue_records(self, records: list[bytes]) -> None:
        self._records += records
        self._schedule()

    def _reply_when_durable(self, send_reply: Callable[[RaftKVError | None], None]) -> None:
        """Call ``send_reply`` once all changes so far are durable, or immediately if none is pending."""
        if self._records or self._pending_replies:
            self._pending_replies.append((self._storage.log.last_index + bool(self._records), send_reply))
        else:
            send_reply(None)

    def _write(self) -> None:
        log = self._storage.log
        records, self._records = self._records, []
        with suppress(LogFailedError):  # checking first would race with the log's thread, which reports the failure
            log.append(log.last_index + 1, TERM, encode_entry(records, self.store.format))
            if not log.write_now():
                log.request_sync()
                return
        self._on_durable()

    def _logged_clocks(self) -> dict[str, int]:
        """Return the time up to which the log has each peer's writes."""
        if self._records:
            self._write()
        if self._storage.log.failed is not None:
            raise self._storage.log.failed
        return {name: peer.clock_ms for name, peer in self.replicator.peers.items()}

    def settled_index(self) -> int | None:
        """Return the last entry of the log if a replay up to it gives the store as it is now."""
        if self._records:
            self._write()
        return self._storage.log.last_index if self._storage.is_settled else None

    def _on_failed(self, error: Exception) -> None:
        self._on_durable()
        self._raft.halt(f"the log of eventual databases failed: {error}", error)

    def _on_durable(self) -> None:
        """Send the replies whose log entries have become durable. Runs on the event loop."""
        log, waiting = self._storage.log, self._pending_replies
        while waiting and (waiting[0][0] <= log.durable_index or log.failed is not None):
            waiting.popleft()[1](None if log.failed is None else UnknownOutcomeError(LOG_WRITE_FAILED))

    # ------------------------------------------------------------ other members
    def _replicate(self) -> None:
        """Send peers what they are missing, and schedule the next step if more remains."""
        now = self._clock.monotonic()
        self._raise_format()
        self.replicator.step(now)
        wait_s = self.replicator.next_step_in_s(now)
        if wait_s is not None and self._replication_timer is None:
            self._replication_timer = self._loop.call_later(wait_s, self._on_replication_timer)

    def _on_replication_timer(self) -> None:
        self._replication_timer = None
        self._replicate()
        if self._throttled:
            self._schedule()

    def _send(self, peer: str, data: bytes) -> bool:
        return self._raft.send_application(peer, EVENTUAL_MARK + data)

    def on_link(self, peer: str, up: bool) -> None:
        """Handle the link to a peer coming up or going down."""
        now = self._clock.monotonic()
        if not up or self._raft.links.both_ways(peer):
            self.replicator.link(peer, up, now)

    def on_message(self, peer: str, data: bytes) -> None:
        """Handle a replication message from a peer."""
        try:
            self.replicator.receive(peer, data[len(EVENTUAL_MARK) :], self._clock.monotonic())
        except ProtocolError as error:
            self._log.error(
                "cannot decode a replication message for eventual databases", peer=peer, reason=error.message
            )
        except Exception as error:  # noqa: BLE001 -- the replicator has logged what it applied, and requests the rest again
            internal_errors.report("eventual", error, peer=peer)
        self._replicate_soon()

    def _replicate_soon(self) -> None:
        if self._replication_timer is None:
            self._replication_timer = self._loop.call_soon(self._on_replication_timer)


def _limits(settings: Settings) -> Limits:
    return Limits(
        drain_threshold=settings.pending_drain_threshold,
        drain_batch=settings.pending_drain_batch_size,
        drain_delay_s=settings.pending_drain_batch_delay_ms / 1000,
        drain_errors=settings.pending_drain_max_errors,
        skew_ms=settings.clock_skew_max_ms,
    )
