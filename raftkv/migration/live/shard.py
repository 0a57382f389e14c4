"""Follows one source server during a live import: a standalone Redis, or the current master of one Redis
Cluster shard.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from typing import Any

from raftkv.errors import RaftKVError
from raftkv.migration.live.importer import Counts
from raftkv.migration.live.lag import Lag
from raftkv.migration.live.link import Link, Position, Stream, open_link
from raftkv.migration.live.redis_cluster import Node, View, read_view
from raftkv.migration.live.remote import LinkError, Remote, fetch_info
from raftkv.migration.live.sentinel import FailoverWatch
from raftkv.migration.mirror import Mirror, MirrorBatch
from raftkv.migration.pending_entries import with_lost_entries
from raftkv.migration.time_series import rules_across_slots, with_linked_rules
from raftkv.store.rdb.modules.search import IndexDefinition
from raftkv.store.rdb.reader import RdbReader, Skipped, Source
from raftkv.store.rdb.rebuild import Piece
from raftkv.util.clock import SystemClock


class Shard:
    """Keeps an in-memory copy of one Redis server's data and its replication position, across reconnects and failovers.

    Methods raise LinkError when the server cannot be reached, and RaftKVError when the import cannot go on.
    """

    def __init__(
        self,
        remote: Remote,
        databases: Mapping[int, int] | None,
        database_count: int,
        *,
        skip_unsupported: bool,
        sharded: bool,
    ) -> None:
        self.remote = remote
        self.node: Node | None = None
        """The server's Redis Cluster node; None for a standalone server."""
        self.mirror = Mirror(databases, 0, database_count, sharded=sharded)
        self.counts = Counts()
        self.lag = Lag(0.0, 0)
        self.link: Link | None = None
        self.info: dict[str, str] = {}
        """The server's latest reply to INFO."""
        self._skip_unsupported = skip_unsupported
        self._stream = Stream(Position())
        self._failover = FailoverWatch()
        self._connections = ExitStack()
        self._control: Any = None
        self._clock = SystemClock()
        self._ahead_ms = 0
        """How far the server's clock is ahead of this machine's."""

    def connect(self, before_copy: Callable[[], None]) -> None:
        """Connect to Redis and resume its replication stream. If the stream cannot be resumed, do a full sync to reload
        the importer's in-memory copy of the data.

        ``before_copy`` is called before a full sync. After an error the copy may be incomplete.
        """
        with ExitStack() as opened:
            self._control = opened.enter_context(self.remote.connection())
            self.read_info()  # detect a permission error before the full sync
            if self.node is not None:
                read_view(self._control, self.remote, self.node.id)
            link = opened.enter_context(open_link(self.remote, self._stream.position))
            if link.continues:
                self._stream = Stream(link.position)
                link.listen()
            else:
                before_copy()
                self._load(link)
            self.link, self._connections = link, opened.pop_all()

    def disconnect(self) -> None:
        """Close the replication link to Redis. Changes that were received but not applied are requested again after
        reconnecting.
        """
        self.link = None
        self._connections.close()

    def restart_lag(self) -> None:
        """Discard the lag measurements made so far."""
        self.lag = Lag(time.monotonic(), self._stream.position.offset)

    def _load(self, link: Link) -> None:
        self._stream, self.counts = Stream(Position()), Counts()
        self.mirror.clear(self._now_ms())
        with link.copy() as file:
            link.listen()
            reader = RdbReader(Source(file, f"the copy of {self.remote.name}"), self._skip_unsupported)
            for event in with_lost_entries(with_linked_rules(reader, sharded=self.mirror.sharded)):
                if isinstance(event, IndexDefinition):
                    self._skip(self.mirror.load_index(event))
                    continue
                if isinstance(event, Skipped) and event.advice:
                    self._skip([event])
                elif isinstance(event, Skipped):
                    self.counts.record(event, 0)
                elif self.mirror.sharded and isinstance(event, Piece) and self.mirror.imports(event.database):
                    self._skip(rules_across_slots([event]))
                self.mirror.load(event)
        # A Redis replica forwards its master's stream, in which a database is already selected.
        self._stream = Stream(replace(link.position, database=max(0, int(reader.aux_fields.get("repl-stream-db", 0)))))

    def _skip(self, items: Iterable[Skipped]) -> None:
        for skipped in items:
            if not self._skip_unsupported:
                raise skipped.as_error(f"Redis at {self.remote.name}")
            self.counts.record(skipped, 0)

    def _now_ms(self) -> int:
        return self._clock.wall_ms() + self._ahead_ms

    # ------------------------------------------------------------ the control connection
    @contextmanager
    def _control_connection(self) -> Iterator[Any]:
        try:
            with self.remote.errors():
                yield self._control
        except LinkError as error:
            if self.link is not None:
                self.link.close(error)
            raise

    def read_info(self) -> None:
        """Fetch the Redis server's INFO into :attr:`info`. Raises RaftKVError if the server cannot be followed."""
        with self._control_connection() as connection:
            self.info = fetch_info(connection)
        if "raftkv_version" in self.info:
            raise RaftKVError(
                f"{self.remote.name} is a raftkv node, which --follow does not support; import it without --follow"
            )
        if self.node is None and self.info.get("cluster_enabled") == "1":
            raise RaftKVError(f"Redis at {self.remote.name} has become a node of a Redis Cluster")
        if "server_time_usec" in self.info:
            self._ahead_ms = int(self.info["server_time_usec"]) // 1000 - self._clock.wall_ms()

    def view(self) -> View:
        """Return the Redis Cluster as this server sees it."""
        with self._control_connection() as connection:
            return read_view(connection, self.remote)

    def measure(self) -> str:
        """Sample the Redis server's replication offset, to measure how far the import is behind. Return "", or the
        reason why no sample was taken.

        No sample is taken while a Redis failover may be under way. The offset could then stand still even though
        clients are still writing.
        """
        asked_at = time.monotonic()
        self.read_info()
        info = self.info
        if info.get("master_failover_state", "no-failover") != "no-failover":
            return "Redis has paused writes for FAILOVER; if it has no real replica, send it FAILOVER ABORT"
        if (
            info.get("master_link_status") == "down"
            or info.get("master_replid") != self._stream.position.replication_id
        ):
            return "Redis has lost its own master, or has a new one"
        self._failover.monitored |= self._stream.has_sentinel
        if suspicion := self._failover.suspicion(info, asked_at):
            return suspicion
        self.lag.mark(asked_at, int(info["master_repl_offset"]))
        return ""

    # ------------------------------------------------------------ the stream
    def receive(self, batch: MirrorBatch, wait_s: float) -> bool:
        """Apply the changes received from Redis to the importer's in-memory copy of the data, and add those changes to
        ``batch``. Return whether any data had arrived.
        """
        data = self.link.take(wait_s) if self.link is not None else b""
        now_ms = self._now_ms()
        for database, argv in self._stream.feed(data):
            self._skip(self.mirror.run(database, argv, now_ms, batch, skip_unsupported=self._skip_unsupported))
        return bool(data)

    def committed(self, batch: MirrorBatch) -> None:
        """Record that the raftkv cluster has committed every change received from this Redis server so far."""
        self.lag.committed(time.monotonic(), self._stream.position.offset, wrote=batch.writes > 0)
        if self.link is not None:
            self.link.acknowledged = max(self.link.acknowledged, self._stream.setslot_offset)
