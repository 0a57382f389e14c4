"""``raftkv import --follow``: acts as a Redis replica and writes the replicated changes to a cluster until stopped.

Redis --link.py--> shard.py, with its in-memory mirror --target.py--> cluster

A standalone Redis is one shard. A Redis Cluster has one shard per master, and the cluster receives the union of their
mirrors, so a flush or a full sync of one shard cannot touch the keys of another, and a key may migrate between shards.
"""

from __future__ import annotations

import json
import signal
import sys
import time
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from itertools import chain, islice
from typing import Final

from raftkv.admin.endpoint import Endpoint
from raftkv.admin.shard_hold import is_sharded, shard_endpoints
from raftkv.commands.args import printable_arg
from raftkv.errors import RaftKVError
from raftkv.migration.file_source import check_database
from raftkv.migration.live.definitions import count_databases, list_definitions
from raftkv.migration.live.importer import BATCH_BYTES, Counts, Sender, format_skipped
from raftkv.migration.live.lag import QUIET_S
from raftkv.migration.live.link import POLL_S
from raftkv.migration.live.other_keys import databases_with_keys, describe_other_keys
from raftkv.migration.live.redis_cluster import Node, View, instability, newest, rediscover, view_from
from raftkv.migration.live.remote import LinkError, Remote, fetch_info
from raftkv.migration.live.shard import Shard
from raftkv.migration.live.sharded_target import ShardedTarget
from raftkv.migration.live.state_database import rank_databases
from raftkv.migration.live.target import Target, refuse_eviction
from raftkv.migration.mirror import LIBRARIES, Mirror, MirrorBatch, MirrorUnion

COPY_KEYS: Final = 1000
"""Keys per transaction when writing a full sync."""
COMMIT_WINDOW_MS: Final = 2000
"""The expected upper bound on the time to commit a batch of imported changes.

If a batch takes longer, a key may have expired meanwhile, so the batch's keys may have to be rewritten in full.
"""
OFFSET_POLL_S: Final = 0.25
"""Interval between polls of Redis's replication offset."""
IDLE_S: Final = 1.0
"""Interval at which an idle import checks that the cluster is reachable and that no other import has taken over."""
RECONNECT_S: Final = 0.25
STOP_GRACE_S: Final = 10.0
"""How long to keep catching up with Redis after Ctrl-C."""
EXIT_BEHIND: Final = 3
_LOST_UPDATES: Final = (
    "Redis does not replicate a VADD that changes an existing element. If your applications do that, import once more "
    "without --follow before you switch over"
)


def _warn(text: str) -> None:
    print(f"raftkv import: warning: {text}", file=sys.stderr, flush=True)


def _target_databases(remote: Remote, databases: Mapping[int, int] | None) -> list[int]:
    if databases is not None:
        return [*databases.values()]
    with remote.connection() as connection:
        return [int(name[2:]) for name in fetch_info(connection) if name[:2] == "db" and name[2:].isdecimal()]


class Display:
    """Prints a status line on each state change and periodic updates in between, in place on a terminal."""

    def __init__(self, *, as_json: bool) -> None:
        self._as_json = as_json
        self._terminal = sys.stdout.isatty() and not as_json
        self._state, self._shown_at = "", 0.0

    def show(self, state: str, text: str, **figures: object) -> None:
        """Print the status if it is due. ``figures`` appear only in JSON output."""
        now, same = time.monotonic(), state == self._state
        if same and now - self._shown_at < (OFFSET_POLL_S if self._terminal else 5.0):
            return
        line = json.dumps({"state": state, "text": text, **figures}) if self._as_json else f"{state}: {text}"
        print(("\x1b[F\x1b[K" if same and self._terminal else "") + line, flush=True)
        self._state, self._shown_at = state, now


class Follower:
    """One run of a continuous import. Raises ValueError for an invalid database mapping, and RaftKVError."""

    def __init__(
        self,
        remote: Remote,
        to: Endpoint,
        sender: Sender,
        databases: Mapping[int, int] | None,
        *,
        skip_unsupported: bool,
        as_json: bool,
        state_database: int | None = None,
    ) -> None:
        if databases and len(set(databases.values())) < len(databases):
            raise ValueError("--follow cannot merge two Redis databases into one: their key names may collide")
        self._remote = remote
        count, targets = count_databases(to), _target_databases(remote, databases)
        check_database(max(targets, default=0), count)
        sharded = is_sharded(to)
        self._new_shard = partial(
            Shard, databases=databases, database_count=count, skip_unsupported=skip_unsupported, sharded=sharded
        )
        self._show = Display(as_json=as_json).show
        self._view = view_from(remote)
        """The latest layout of the Redis Cluster; None for a standalone Redis."""
        self._shards = [self._new_shard(remote)] if self._view is None else []
        # Imports of one Redis Cluster must exclude each other, whichever of its nodes they were given.
        sources = [remote.name] if self._view is None else sorted(node.id for node in self._view.nodes)
        chosen = "".join(f"/{source}:{target}" for source, target in sorted((databases or {}).items()))
        name, *aliases = (source + chosen for source in sources)
        filled: set[int] = set()
        for node in shard_endpoints(to).values() if sharded else [to]:
            refuse_eviction(node)
            filled |= databases_with_keys(node)
        if databases is not None:  # otherwise all are targets, also one whose last key Redis has deleted
            filled.intersection_update(targets)
        self._describe_other_keys = partial(describe_other_keys, sender.client, filled)
        self._other_keys: list[str] = []
        """Warnings about keys that were in the cluster, but not in Redis, when the import began."""
        homes, used = rank_databases(sender.client, list_definitions(to), targets)
        if state_database is not None:
            homes.insert(0, state_database)
        target_type = ShardedTarget if sharded else Target
        self._target = target_type(sender.client, name, self._wait_for_cluster, aliases, homes)
        home = self._target.metadata_db
        if state_database not in (None, home):
            raise RaftKVError(
                f"database {state_database} is eventual, or an earlier import of this Redis has its state in database "
                f"{home}; pass --state-database {home}"
            )
        if state_database is None and home in used:
            _warn(f"the import keeps its keys raftkv:import:* in database {home}, which is in use; do not remove them")
        self._union = MirrorUnion()
        self._unwritten: set[Mirror] = set()
        """The in-memory copies of Redis shards that were reloaded by a full sync or dropped, and whose changes are not
        yet written to the raftkv cluster.
        """
        self._copies = self._changes = 0
        self._streaming = False
        self._stop_requested_at: float | None = None

    def run(self) -> int:
        """Follow Redis until SIGINT or SIGTERM, and return the exit code."""
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, self._on_signal)
        try:
            quiet, complete = self._follow(), True
            self._target.release()
        except KeyboardInterrupt:
            quiet = complete = False
        except RaftKVError as error:
            if not self._copies:
                raise
            raise RaftKVError(
                f"{error.message}\nThe cluster is no longer following Redis. Fix the cause and run the same command again."
            ) from error
        finally:
            signal.setitimer(signal.ITIMER_REAL, 0)
            for shard in self._shards:
                shard.disconnect()
        skipped = Counts.skipped_in(shard.counts for shard in self._shards).skipped_report()
        if not complete:
            text = "the cluster may be MISSING CHANGES from Redis. Do not switch over; run the same command again"
        elif quiet and skipped:
            text = f"the cluster has {self._union.size:,} keys from Redis; switch over only if you do not need the following"
        elif quiet:
            masters = "" if self._view is None else f" Cluster ({len(self._shards)} masters)"
            text = f"the cluster has all {self._union.size:,} keys of Redis{masters}; switch over now"
        else:
            text = "the cluster had caught up with Redis a moment ago, but Redis may still be receiving writes"
        warnings = [_LOST_UPDATES] if any(shard.mirror.had_vector_sets for shard in self._shards) else []
        text = "\n".join([text, *format_skipped(skipped), *self._other_keys, *warnings])
        self._show("ended", text, complete=complete, safe=quiet, skipped=skipped, **self._figures())
        return 0 if complete else EXIT_BEHIND

    def _on_signal(self, *_: object) -> None:
        """Handle a stop signal by beginning a graceful stop. Abort instead if the import is not streaming changes yet
        or is already stopping.

        Aborting is always safe, because the next run starts with a full sync.
        """
        if self._stop_requested_at is not None or not self._streaming:
            raise KeyboardInterrupt
        self._stop_requested_at = time.monotonic()
        signal.signal(signal.SIGALRM, self._on_signal)
        signal.setitimer(signal.ITIMER_REAL, STOP_GRACE_S)

    def _wait_for_cluster(self, reason: str) -> None:
        self._show("waiting", f"for the cluster: {reason}")

    def _figures(self) -> dict[str, int]:
        return {"keys": self._union.size, "changes": self._changes, "copies": self._copies}

    def _follow(self) -> bool:
        """Replicate until stopped, reconnecting after link failures. Return whether it looks safe to switch clients to
        raftkv: Redis has had no recent writes, and the import has caught up.
        """
        self._show("connecting", f"waiting for a copy from Redis at {self._remote.name}")
        while True:
            try:
                self._connect()
                return self._stream_changes()
            except LinkError as error:
                self._streaming = False
                if not self._copies:
                    raise
                self._show("reconnecting", error.message)
                time.sleep(RECONNECT_S)

    # ------------------------------------------------------------ links and full syncs
    def _connect(self) -> None:
        """Connect to each Redis master that is not connected yet.

        A new connection may begin with a full sync. The data of all full syncs is read into memory first, and only then
        written to the raftkv cluster.
        """
        if self._view is not None:
            self._view = rediscover(self._view)
            self._assign(self._view.masters)
        for shard in self._shards:
            if shard.link is None:
                shard.connect(partial(self._before_copy, shard))
        if not self._copies:
            self._warn_of_min_replicas()
            self._target.claim()
        if self._unwritten:
            self._write_copies()

    def _assign(self, masters: list[Node]) -> None:
        """Keep one :class:`Shard` for each of the Redis Cluster's ``masters``.

        A promoted replica takes over the Shard of the master that it replaced, and continues that replication stream.
        """
        by_id = {shard.node.id: shard for shard in self._shards if shard.node is not None}
        kept = {node.id: by_id.pop(node.id) for node in masters if node.id in by_id}
        former = list(by_id.values())
        for shard in former:
            shard.disconnect()
        self._shards = []
        for node in masters:
            if node.id not in kept:
                same_slots = [shard for shard in former if shard.node is not None and shard.node.slots == node.slots]
                kept[node.id] = same_slots[0] if same_slots else self._new_shard(node.remote)
            kept[node.id].node, kept[node.id].remote = node, node.remote
            self._shards.append(kept[node.id])
        self._unwritten.update(shard.mirror for shard in former if shard not in self._shards)

    def _before_copy(self, shard: Shard) -> None:
        self._unwritten.add(shard.mirror)
        text = "a new copy: Redis cannot resume from where the connection was lost" if self._copies else "the copy"
        self._show("receiving", text if self._view is None else f"a copy of the master {shard.remote.name}")

    def _warn_of_min_replicas(self) -> None:
        """Warn if Redis has min-replicas-to-write enabled. Redis counts the import as one of the required replicas,
        even if the import lags behind.
        """
        for shard in self._shards:
            if "min_slaves_good_slaves" in shard.info:
                _warn(
                    f"Redis at {shard.remote.name} counts this import as a replica for "
                    "min-replicas-to-write; raise that setting by one while it runs"
                )

    def _write_copies(self) -> None:
        self._copies += 1
        doubtful = self._union.duplicates
        self._union = union = MirrorUnion([shard.mirror for shard in self._shards])
        copies = [mirror for mirror in union.mirrors if mirror in self._unwritten]
        stale = [
            db_key
            for db_key in self._target.imported_keys()
            if db_key not in union or db_key in doubtful or db_key[0] == LIBRARIES
        ]
        if self._copies == 1:
            removed = {*stale}
            self._other_keys = [*self._describe_other_keys(lambda db_key: db_key in union or db_key in removed)]
            for text in self._other_keys:
                _warn(text)
        db_keys, done, total = chain(stale, *copies), 0, len(stale) + sum(mirror.size for mirror in copies)
        while chunk := list(islice(db_keys, COPY_KEYS)):
            self._show("copying", f"{done:,} of {total:,} keys", done=done, total=total)
            self._target.replace(union, set(chunk), BATCH_BYTES)
            done += len(chunk)
        self._unwritten.clear()

    # ------------------------------------------------------------ the streams
    def _stream_changes(self) -> bool:
        self._streaming = True
        asked_at, obstacle, idle = 0.0, "", False
        for shard in self._shards:
            shard.restart_lag()
        try:
            while True:
                wait_s = POLL_S / len(self._shards) if idle else 0.0
                idle = not sum(self._apply(shard, wait_s) for shard in self._shards)
                if (now := time.monotonic()) - asked_at >= OFFSET_POLL_S:
                    asked_at, obstacle = now, self._measure()
                    # Check only right after _measure(), which confirms that no slot migration began during the changes
                    # applied so far.
                    if not obstacle and self._has_caught_up():
                        return self._is_safe()
                if obstacle:
                    self._show("waiting", obstacle)
                else:
                    self._show_lag()
        except LinkError:
            self._drain_broken_links()
            raise

    def _drain_broken_links(self) -> None:
        """Apply the data received before a link broke, because Redis may be unable to send it again."""
        for shard in self._shards:
            if shard.link is not None and shard.link.error is not None:
                with suppress(LinkError):
                    while self._apply(shard, 0.0):
                        pass
                shard.disconnect()

    def _apply(self, shard: Shard, wait_s: float) -> bool:
        """Apply one batch of replicated changes to the in-memory copy of ``shard`` and to the raftkv cluster.

        Return whether any data had arrived from Redis.
        """
        batch = MirrorBatch(self._target.now_ms + COMMIT_WINDOW_MS)
        arrived = shard.receive(batch, wait_s)
        self._union.reconcile(shard.mirror, batch)
        if batch.changed or time.monotonic() - self._target.committed_at >= IDLE_S:
            self._target.deliver(self._union, batch)
        shard.committed(batch)
        self._changes += batch.writes
        return arrived

    def _measure(self) -> str:
        """Poll the replication offset of every Redis server, to measure the import's lag.

        Return an empty string if the measurement can be trusted. Otherwise return the reason, such as a Redis failover
        in progress.
        """
        obstacles = [shard.measure() for shard in self._shards]
        if self._view is not None:
            obstacles.append(self._check_layout(self._view))
        obstacle = next(filter(None, obstacles), "")
        if obstacle:
            for shard in self._shards:
                shard.restart_lag()
        return obstacle

    def _check_layout(self, before: View) -> str:
        """Refresh the slot layout of the Redis Cluster. Return why keys may be moving between masters, or an empty
        string.

        Raises LinkError if the set of masters has changed.
        """
        views = [shard.view() for shard in self._shards]
        self._view = newest(views)
        if self._view.layout.keys() != before.layout.keys():
            raise LinkError("the masters of the Redis Cluster have changed")
        self._assign(self._view.masters)
        if reason := instability(before, views):
            return reason
        if self._union.duplicates:
            return f"two masters of the Redis Cluster hold the key '{printable_arg(min(self._union.duplicates)[1])}'"
        return ""

    def _has_caught_up(self) -> bool:
        """Return whether a stop was requested and the cluster has everything that Redis had at that time."""
        ended_at = self._stop_requested_at
        return ended_at is not None and all(shard.lag.complete_at >= ended_at for shard in self._shards)

    def _is_safe(self) -> bool:
        return all(shard.lag.is_safe(time.monotonic()) for shard in self._shards)

    def _show_lag(self) -> None:
        now, skipped = time.monotonic(), sum(shard.counts.skipped.total() for shard in self._shards)
        lag_s = max(shard.lag.behind_s(now) for shard in self._shards)
        lag_bytes = sum(shard.lag.behind_bytes for shard in self._shards)
        if self._is_safe():
            state, text = "safe", f"in sync, and no write for {QUIET_S:g} s: press Ctrl-C, then switch over"
        else:
            state, text = "following", f"{lag_s:.1f} s and {lag_bytes:,} bytes behind, {self._changes:,} changes so far"
        text += f"; {skipped:,} LEFT OUT" if skipped else ""
        self._show(state, text, lag_s=round(lag_s, 3), lag_bytes=lag_bytes, **self._figures())
