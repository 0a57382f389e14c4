"""The steps of a rollback: create a branch, write the past into it, and merge it.

The branch is created before the past is read. So a write to one of its keys at any later moment is a conflict of the
merge, and is never overwritten unnoticed.

Any client can select the branch by its number. What others write there is neither merged nor dropped. From
cluster version 11, the merge itself checks that. Before, the tool looks for keys that it has not written.
"""

from __future__ import annotations

import re
import secrets
import time
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any, Final, cast

from raftkv.admin.connection import Connection, ReplyError, as_fields
from raftkv.admin.endpoint import Endpoint
from raftkv.admin.resp import encode
from raftkv.cli.rollback.past import Past, Row
from raftkv.commands.args import printable_arg
from raftkv.errors import RaftKVError
from raftkv.offline.diff import Difference
from raftkv.protocol.typed import ErrorText
from raftkv.store.rdb import writer
from raftkv.util.setting_types import DATABASE_NAME

_OPTION_TOO_NEW: Final = ("needs cluster version", "wrong number of arguments", "syntax error")
"""How nodes refuse an option of a later cluster version."""
_ANY_PAYLOAD: Final = writer.payload(b"")
REBALANCE_S: Final = 60.0
"""How long a command waits for slot moves to end. Autopilot can start them at any time."""


class RollbackBranch:
    """A branch that holds the earlier state of some keys. Methods raise RaftKVError and OSError."""

    def __init__(self, endpoint: Endpoint, database: str) -> None:
        self._endpoint = endpoint
        self._database = database
        self.name = f"rollback-{secrets.token_hex(4)}"
        self.number: int | None = None
        """The branch's database, once it exists."""
        self._is_guarded = False
        """Whether the cluster has BRANCH.RESTORE and ONLYRESTORED."""
        self._own_keys: set[bytes] = set()
        """If not, the keys that this tool has written to the branch, until all are merged."""
        self.shards: list[Endpoint] = []
        """A node of each shard, if the cluster is sharded."""

    def _connect(self, database: str, node: Endpoint | None = None, *, resp3: bool = True) -> Connection:
        connection = (node or self._endpoint).connect()
        try:
            connection.handshake(database=database, resp3=resp3)
            if self.shards:
                connection.request("RAFT.KEYSPACE", "ALL")
        except BaseException:
            connection.close()
            raise
        return connection

    def _request(self, *argv: bytes | str | int) -> Any:
        deadline = time.monotonic() + REBALANCE_S
        with self._connect(self._database) as connection:
            while True:
                try:
                    return connection.request(*argv)
                except ReplyError as error:
                    if "slots are moving" not in error.message or time.monotonic() > deadline:
                        raise
                time.sleep(0.1)

    def check_database(self) -> None:
        """Refuse an unknown name, which selecting it would create for good under ``create_databases``."""
        if DATABASE_NAME.match(self._database):
            with self._endpoint.connect() as connection:
                info = connection.call("INFO", "server")
            listed = re.search(rb"named_databases:(.*)\r", info) if isinstance(info, bytes) else None
            if listed and f",{self._database}=" not in f",{listed[1].decode()}":
                raise RaftKVError(f"there is no database '{self._database}'; INFO server lists the names")

    def find_shards(self) -> None:
        """Fill :attr:`shards`. The given node stands for its own shard, and the leaders for the others."""
        try:
            found = dict(self._request("RAFT.SLOTS").pairs)
        except ReplyError:  # without shards, the user needs no permission for it; with them, RAFT.PAST will fail
            return
        for number, is_retired, leader, _ in found[b"shards"] if found.get(b"sharded") else ():
            if not (leader or is_retired):
                raise RaftKVError(f"shard {number} has no leader; start its members")
            if not is_retired:
                self.shards.append(self._endpoint if number == found[b"shard"] else self._endpoint.at(leader.decode()))

    def cluster_time_ms(self) -> int:
        """Return the node's time, which is closer to the timestamps in its log than that of this machine."""
        seconds, microseconds = self._request("TIME")
        return 1000 * int(seconds) + int(microseconds) // 1000

    def create(self, number: int | None) -> None:
        """Create the branch, as a copy of the present, in database ``number`` or else in an unused one."""
        # This also refuses a user who could create the branch but not remove it.
        self._is_guarded = self._drop("ONLYRESTORED")
        options = [] if number is None else ["DB", str(number)]
        self.number = self._request("BRANCH.CREATE", self.name, "NOINDEXES", *options)

    def load(
        self, point: tuple[str, int], prefix: bytes, report: Callable[[Difference], None], writes: bool
    ) -> tuple[int | None, int | None]:
        """Report the keys under ``prefix`` that differ from ``point``, and with ``writes`` give them their old values in
        the branch. Return the point's index, unless there are shards, and its time.
        """
        with ExitStack() as stack:
            sources = [stack.enter_context(self._connect(self._database, at)) for at in self.shards or [self._endpoint]]
            branch = stack.enter_context(self._connect(f"branch:{self.name}"))
            past = Past(sources, ("SHARDTIME", point[1]) if self.shards else point, prefix)
            for batch in past.batches():
                rows = [row for row in batch if not (row.has_moved and _is_unchanged(branch, row))]
                if writes:
                    self._own_keys.update(row.difference.key for row in rows if not self._is_guarded)
                    branch.send(b"".join(encode(self._write(row)) for row in rows))
                for difference, *_ in rows:
                    if writes and isinstance(error := branch.read(), ErrorText):
                        raise RaftKVError(f"cannot write the key {difference.name!r} to the branch: {error}")
                    report(difference)
        if self.shards:
            return None, point[1]
        return past.results[0][b"index"], past.results[0][b"time"] or None

    def merge(self, options: list[str], merged: Counter[str]) -> None:
        """Merge the branch, and add the counts of each completed step to ``merged``."""
        self._check_no_other_writer()
        remaining, options = 1, options + ["ONLYRESTORED"] * self._is_guarded
        while remaining:
            counts = {
                name: int(count)
                for name, count in as_fields(self._request("BRANCH.MERGE", self.name, *options)).items()
            }
            remaining = counts.pop("remaining")
            merged.update(counts)
        self._own_keys.clear()

    def drop(self) -> None:
        """Drop the branch. Raises RaftKVError if another client has written to it."""
        self._check_no_other_writer()
        if self._own_keys:
            self._request("BRANCH.DROP", self.name)
        else:
            self._drop("ONLYRESTORED" if self._is_guarded else "IFUNCHANGED")

    def _drop(self, condition: str) -> bool:
        """Drop the branch, and return whether the cluster knew the condition."""
        try:
            self._request("BRANCH.DROP", self.name, condition)
        except RaftKVError as error:
            if not any(text in str(error) for text in _OPTION_TOO_NEW):
                raise
            self._request("BRANCH.DROP", self.name)
            return False
        return True

    def _write(self, row: Row) -> list[bytes | str | int]:
        key, after = row.difference.key, row.difference.after
        command = "BRANCH.RESTORE" if self._is_guarded else "RESTORE"
        if after is None or row.payload is None:  # a deadline in the past deletes the key
            return [command, key, 1, _ANY_PAYLOAD, "REPLACE", "ABSTTL"] if self._is_guarded else ["DEL", key]
        return [command, key, after.expire_at_ms or 0, row.payload, "REPLACE", "ABSTTL"]

    def _check_no_other_writer(self) -> None:
        if self._is_guarded:
            return
        with self._connect(self._database, resp3=False) as connection:
            cursor = None
            while cursor != b"0":
                page = connection.request("BRANCH.DIFF", self.name, "CURSOR", cursor or 0, "COUNT", 1000)
                cursor, rows = cast("list[Any]", page)
                for _, key, *_ in rows:
                    if key not in self._own_keys:
                        raise RaftKVError(
                            f"another client has written the key '{printable_arg(key)}' to database {self.number}, "
                            "which holds the branch; move its keys elsewhere before you merge or drop the branch"
                        )


def _is_unchanged(branch: Connection, row: Row) -> bool:
    difference = row.difference
    return difference.before == difference.after and branch.request("DUMP", difference.key) == row.payload
