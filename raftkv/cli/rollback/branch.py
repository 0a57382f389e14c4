"""The steps of a rollback: create a branch, write the past into it, and merge it.

The branch is created before the past is read. So a write to one of its keys at any later moment is a conflict of the
merge, and is never overwritten unnoticed.

Any client can select the branch by its number. What others write there is neither merged nor dropped. The check for
such writes cannot be atomic with the merge, so it is repeated afterwards, to report one that came between the two.
"""

from __future__ import annotations

import re
import secrets
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack
from typing import Any, Final, NamedTuple, cast

from xxhash import xxh3_128_digest

from raftkv.admin.connection import Connection, ReplyError, as_fields
from raftkv.admin.endpoint import Endpoint
from raftkv.admin.resp import encode
from raftkv.cli.rollback.past import Past, Row
from raftkv.commands.args import printable_arg
from raftkv.errors import PartialError, RaftKVError
from raftkv.offline.diff import Difference
from raftkv.protocol.typed import ErrorText
from raftkv.store.value_types.expiring_hashes import EXPIRING_HASH
from raftkv.util.setting_types import DATABASE_NAME

_OPTION_TOO_NEW: Final = ("needs cluster version", "wrong number of arguments")
"""How nodes refuse IFUNCHANGED below cluster version 10."""
REBALANCE_S: Final = 60.0
"""How long a command waits for slot moves to end. Autopilot can start them at any time."""
_CLOCK_SKEW_MS: Final = 5000
"""How far the clock of another shard may be ahead of the given node's."""


class _Content(NamedTuple):
    """What a key of the branch holds. Times are Unix times in milliseconds, or 0 for none."""

    digest: bytes | None
    expires_ms: int
    first_field_expires_ms: int

    @classmethod
    def of(cls, payload: bytes | None, expires_ms: int) -> _Content:
        """Summarize the replies of DUMP and PEXPIRETIME. The key may have expired between the two."""
        if payload is None or expires_ms < -1:
            return cls(None, 0, 0)
        field_ms = int.from_bytes(payload[1:9], "little") if payload[0] == EXPIRING_HASH.rdb_type else 0
        return cls(xxh3_128_digest(payload), max(expires_ms, 0), field_ms)

    def may_expire_to(self, later: _Content, now_ms: int) -> bool:
        """Return whether expiry can explain the difference."""
        return 0 < self.first_field_expires_ms <= now_ms or (later.digest is None and 0 < self.expires_ms <= now_ms)


class RollbackBranch:
    """A branch that holds the earlier state of some keys. Methods raise RaftKVError and OSError."""

    def __init__(self, endpoint: Endpoint, database: str) -> None:
        self._endpoint = endpoint
        self._database = database
        self.name = f"rollback-{secrets.token_hex(4)}"
        self.number: int | None = None
        """The branch's database, once it exists."""
        self._own_keys: set[bytes] = set()
        """The keys that this tool has written to the branch, until all are merged."""
        self._contents: list[dict[bytes, _Content]] = []
        """What it has written to them, in batches whose values fit into memory."""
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
        self._request("BRANCH.DROP", self.name)  # refuses a user who could create the branch but not remove it
        options = [] if number is None else ["DB", str(number)]
        self.number = self._request("BRANCH.CREATE", self.name, "NOINDEXES", *options)

    def load(
        self, point: tuple[str, int], prefix: bytes, report: Callable[[Difference], None], writes: bool, merges: bool
    ) -> tuple[int | None, int | None]:
        """Report the keys under ``prefix`` that differ from ``point``, and with ``writes`` give them their old values in
        the branch. ``merges`` prepares the checks of :meth:`merge`. Return the point's index, unless there are shards,
        and its time.
        """
        with ExitStack() as stack:
            sources = [stack.enter_context(self._connect(self._database, at)) for at in self.shards or [self._endpoint]]
            branch = stack.enter_context(self._connect(f"branch:{self.name}"))
            past = Past(sources, ("SHARDTIME", point[1]) if self.shards else point, prefix)
            for batch in past.batches():
                rows = [row for row in batch if not (row.has_moved and _is_unchanged(branch, row))]
                if writes:
                    self._own_keys.update(row.difference.key for row in rows)
                    branch.send(b"".join(encode(_write(row)) for row in rows))
                for difference, *_ in rows:
                    if writes and isinstance(error := branch.read(), ErrorText):
                        raise RaftKVError(f"cannot write the key {difference.name!r} to the branch: {error}")
                    report(difference)
                if merges:
                    self._contents.append(_read_back(branch, rows))
        if self.shards:
            return None, point[1]
        return past.results[0][b"index"], past.results[0][b"time"] or None

    def merge(self, options: list[str], merged: Counter[str]) -> None:
        """Merge the branch, and add the counts of each completed step to ``merged``."""
        self._check_no_other_writer()
        remaining = 1
        while remaining:
            counts = {
                name: int(count)
                for name, count in as_fields(self._request("BRANCH.MERGE", self.name, *options)).items()
            }
            remaining = counts.pop("remaining")
            merged.update(counts)
        try:
            key = self._overwritten_key()
        except (RaftKVError, OSError) as error:
            raise PartialError(f"cannot check the branch after the merge: {error}") from error
        if key is not None:
            raise PartialError(f"{self._other_writer(key)}, during the merge; check that key in both databases")
        if (extra := merged["added"] + merged["changed"] + merged["deleted"] - len(self._own_keys)) > 0:
            raise PartialError(f"another client has written to database {self.number}; {extra} of its keys were merged")
        self._own_keys.clear()
        self._contents.clear()

    def drop(self) -> None:
        """Drop the branch. Raises RaftKVError if another client has written to it."""
        self._check_no_other_writer()
        if not self._own_keys:
            try:
                self._request("BRANCH.DROP", self.name, "IFUNCHANGED")
            except RaftKVError as error:
                if not any(text in str(error) for text in _OPTION_TOO_NEW):
                    raise
            else:
                return
        self._request("BRANCH.DROP", self.name)

    def _check_no_other_writer(self) -> None:
        for find in (self._foreign_key, self._overwritten_key):
            if (key := find()) is not None:
                raise RaftKVError(
                    f"{self._other_writer(key)}; move its keys elsewhere before you merge or drop the branch"
                )

    def _other_writer(self, key: bytes) -> str:
        name = printable_arg(key)
        return f"another client has written the key '{name}' to database {self.number}, which holds the branch"

    def _foreign_key(self) -> bytes | None:
        """Return a key that differs in the branch although this tool has not written it."""
        with self._connect(self._database, resp3=False) as connection:
            cursor = None
            while cursor != b"0":
                page = connection.request("BRANCH.DIFF", self.name, "CURSOR", cursor or 0, "COUNT", 1000)
                cursor, rows = cast("list[Any]", page)
                for _, key, *_ in rows:
                    if key not in self._own_keys:
                        return cast("bytes", key)
        return None

    def _overwritten_key(self) -> bytes | None:
        """Return a key that no longer holds what this tool has written."""
        if not self._contents:
            return None
        with self._connect(f"branch:{self.name}") as branch:
            for written in self._contents:
                changed = {key: found for key, found in _read(branch, written) if found != written[key]}
                now_ms = self.cluster_time_ms() + _CLOCK_SKEW_MS if changed else 0
                for key, found in changed.items():
                    if not written[key].may_expire_to(found, now_ms):
                        return key
        return None


def _reads(key: bytes) -> bytes:
    return encode(["DUMP", key]) + encode(["PEXPIRETIME", key])


def _checked(reply: Any) -> Any:
    if isinstance(reply, ErrorText):
        raise ReplyError(reply)
    return reply


def _read(branch: Connection, keys: Collection[bytes]) -> Iterator[tuple[bytes, _Content]]:
    branch.send(b"".join(map(_reads, keys)))
    for key in keys:
        yield key, _Content.of(_checked(branch.read()), _checked(branch.read()))


def _read_back(branch: Connection, rows: list[Row]) -> dict[bytes, _Content]:
    """Return what the rows have become in the branch.

    A value can differ from its payload in order or by expiry, but also because another client has written it since. Such
    a row is therefore written again, and read in the same transaction.
    """
    contents = dict(_read(branch, [row.difference.key for row in rows]))
    for row in rows:
        key, after = row.difference.key, row.difference.after
        if contents[key] != _Content.of(row.payload, (after.expire_at_ms or 0) if after else 0):
            branch.send(encode(["MULTI"]) + encode(_write(row)) + _reads(key) + encode(["EXEC"]))
            *_, results = [_checked(branch.read()) for _ in range(5)]
            _, payload, expires_ms = map(_checked, results)
            contents[key] = _Content.of(payload, expires_ms)
    return contents


def _is_unchanged(branch: Connection, row: Row) -> bool:
    difference = row.difference
    return difference.before == difference.after and branch.request("DUMP", difference.key) == row.payload


def _write(row: Row) -> list[bytes | str | int]:
    key, after = row.difference.key, row.difference.after
    if after is None or row.payload is None:
        return ["DEL", key]
    return ["RESTORE", key, after.expire_at_ms or 0, row.payload, "REPLACE", "ABSTTL"]
