"""The steps of a rollback: create a branch, write the past into it, and merge it.

The branch is created before the past is read. So a write to one of its keys at any later moment is a conflict of the
merge, and is never overwritten unnoticed.

Any client can select the branch by its number. What others write there is neither merged nor dropped.
"""

from __future__ import annotations

import secrets
from collections import Counter
from collections.abc import Callable
from typing import Any, Final, cast

from raftkv.admin.connection import Connection, as_fields
from raftkv.admin.endpoint import Endpoint
from raftkv.admin.resp import encode
from raftkv.commands.args import printable_arg
from raftkv.errors import RaftKVError
from raftkv.offline.diff import Difference, KeySummary
from raftkv.protocol.typed import ErrorText, Push

_OPTION_TOO_NEW: Final = ("needs cluster version", "wrong number of arguments")
"""How nodes refuse IFUNCHANGED below cluster version 10."""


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

    def _connect(self, database: str) -> Connection:
        connection = self._endpoint.connect()
        try:
            connection.handshake(database=database, resp3=True)
        except BaseException:
            connection.close()
            raise
        return connection

    def _request(self, *argv: bytes | str | int) -> Any:
        with self._connect(self._database) as connection:
            return connection.request(*argv)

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
        self, point: tuple[str, int], prefix: bytes, report: Callable[[Difference], None], writes: bool
    ) -> tuple[int, int | None]:
        """Report the keys under ``prefix`` that differ from ``point``, and with ``writes`` give them their old values in
        the branch. Return the point's index and time.
        """
        with self._connect(self._database) as source, self._connect(f"branch:{self.name}") as branch:
            source.send(encode(["RAFT.PAST", *point, prefix]))
            while isinstance(reply := source.read(), Push):
                parent, rows = cast("list[Any]", reply[1:])
                differences = [_difference(parent, row) for row in rows]
                if writes:
                    self._own_keys.update(difference.key for difference in differences)
                    branch.send(b"".join(encode(_write(*pair)) for pair in zip(differences, rows, strict=True)))
                for difference in differences:
                    if writes and isinstance(error := branch.read(), ErrorText):
                        raise RaftKVError(f"cannot write the key {difference.name!r} to the branch: {error}")
                    report(difference)
        fields = as_fields(reply)
        return int(fields["index"]), int(fields["time"]) if fields["time"] else None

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
        self._own_keys.clear()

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
        with self._endpoint.connect() as connection:
            connection.handshake(database=self._database, resp3=False)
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


def _difference(database: int, row: list[Any]) -> Difference:
    key, _, change, before, after = row
    return Difference(database, key, change.decode(), _summary(before), _summary(after))


def _summary(fields: list[Any] | None) -> KeySummary | None:
    if fields is None:
        return None
    kind, elements, size, value, expire_at_ms = fields
    return KeySummary(kind.decode(), elements, size, value.decode(), expire_at_ms)


def _write(difference: Difference, row: list[Any]) -> list[bytes | str | int]:
    if difference.after is None:
        return ["DEL", difference.key]
    return ["RESTORE", difference.key, difference.after.expire_at_ms or 0, row[1], "REPLACE", "ABSTTL"]
