"""Compares the members' values of one key in an eventual database.

CRDT.DIGEST decides whether the members agree, at constant cost. The preview only shows where they differ, as far as it
reaches, and is read again only after a digest has changed.
"""

from __future__ import annotations

import asyncio
from codecs import getincrementaldecoder
from dataclasses import dataclass, field
from itertools import islice
from typing import Annotated, Any, Final

from msgspec import Meta, Struct

from raftkv.commands.registry import Argv
from raftkv.server.http_api.caller import Caller
from raftkv.server.http_api.connection import ReplyBytes, checked
from raftkv.server.http_api.problems import ProblemError
from raftkv.server.http_api.schemas import Binary, Text

ELEMENTS_MAX: Final = 50
"""The number of elements that a preview takes from each member."""
SNIPPET_BYTES: Final = 256
REPLY_BYTES_MAX: Final = 2 * 1024 * 1024
MEMBER_TIMEOUT_S: Final = 2.0
_SIZES: Final = {"string": b"STRLEN", "hash": b"HLEN", "set": b"SCARD", "zset": b"ZCARD", "list": b"LLEN"}
_LOOKUPS: Final = {"hash": b"HMGET", "set": b"SMISMEMBER", "zset": b"ZMSCORE"}


class Snippet(Struct):
    """The start of a value."""

    text: Text
    length: Annotated[int, Meta(description="The length of the whole value in bytes.")]
    truncated: bool


class Replica(Struct):
    """One member's copy of a key."""

    node: str
    error: Annotated[str | None, Meta(description="Why the member's copy is unknown, if it is.")] = None
    digest: Annotated[str | None, Meta(description="The reply to CRDT.DIGEST.")] = None
    type: str | None = None
    ttl_ms: int | None = None
    size: Annotated[int | None, Meta(description="The bytes of a string, or the elements of another type.")] = None
    preview_error: Annotated[str | None, Meta(description="Why the rows leave this member out, if they do.")] = None


class ComparedElement(Struct):
    """A string, hash field, set member or list index on every member."""

    type: str
    name: Snippet
    values: Annotated[list[Snippet | None], Meta(description="In the order of replicas. null: absent or unknown.")]
    differs: bool


class Comparison(Struct):
    """A key on every member."""

    converged: Annotated[bool, Meta(description="Whether all members that replied have the same writes.")]
    complete: Annotated[bool, Meta(description="Whether the rows include every element.")]
    replicas: list[Replica]
    rows: list[ComparedElement]


@dataclass(slots=True)
class _Preview:
    type: str
    size: int | None = None
    elements: dict[bytes, bytes] = field(default_factory=dict)
    error: ProblemError | None = None

    @property
    def partial(self) -> bool:
        return self.error is not None or (self.type in _SIZES.keys() - {"string"} and len(self.elements) != self.size)


def snippet(start: bytes, length: int | None = None) -> Snippet:
    """Shorten a value, without splitting a character. ``length`` is its full length, if ``start`` is only a part."""
    length, start = len(start) if length is None else length, start[:SNIPPET_BYTES]
    truncated = length > len(start)
    try:
        return Snippet(getincrementaldecoder("utf-8")().decode(start, final=not truncated), length, truncated)
    except UnicodeDecodeError:
        return Snippet(Binary(start), length, truncated)


def score_text(score: float) -> bytes:
    """Return a score as Redis prints it."""
    return repr(score).removesuffix(".0").encode()


async def read_member(caller: Caller, node: str, db: str, *commands: Argv) -> list[Any]:
    """Run read-only commands on a member, within a time and size limit. Raises ProblemError, also for an error reply."""
    async with caller.reading(node, db, within_s=MEMBER_TIMEOUT_S) as connection:
        return checked(await connection.pipeline(*commands, raw=ReplyBytes(REPLY_BYTES_MAX)))


class KeyComparer:
    """Compares one key repeatedly."""

    def __init__(self, caller: Caller, db: str, key: bytes) -> None:
        self._caller, self._db, self._key = caller, db, key
        self._previews: dict[str, _Preview] = {}
        self._previewed: object = None

    async def compare(self, members: dict[str, str | None]) -> Comparison | None:
        """Read the key on the members, except those for which an error is given. Return None if the ACL forbids it."""
        replicas = [Replica(node, error) for node, error in members.items()]
        if "NOPERM" in await asyncio.gather(*(self._read_head(found) for found in replicas if found.error is None)):
            return None
        known = [replica for replica in replicas if replica.error is None]
        versions = [(replica.node, replica.digest, replica.type) for replica in known]
        if versions != self._previewed:
            self._previews = {replica.node: _Preview(replica.type or "none") for replica in known}
            await asyncio.gather(*map(self._sample, self._previews))
            await asyncio.gather(*map(self._look_up_missing, self._previews))
            retry = any(found.error is not None and found.error.status >= 500 for found in self._previews.values())
            self._previewed = None if retry else versions
        for replica in known:
            preview = self._previews[replica.node]
            replica.size, replica.preview_error = preview.size, None if preview.error is None else preview.error.message
        return Comparison(
            converged=len({replica.digest for replica in known}) <= 1,
            complete=not any(preview.partial for preview in self._previews.values()),
            replicas=replicas,
            rows=self._rows([replica.node for replica in replicas]),
        )

    async def _read(self, node: str, *commands: Argv) -> list[Any]:
        return await read_member(self._caller, node, self._db, *commands)

    async def _read_head(self, replica: Replica) -> str | None:
        """Fill in the digest, type and TTL. Return the error code if that fails."""
        # The digest is read before the preview, so a restore that is based on a newer preview fails.
        commands = [[name, self._key] for name in (b"CRDT.DIGEST", b"TYPE", b"PTTL")]
        try:
            digest, kind, ttl_ms = await self._read(replica.node, *commands)
        except ProblemError as error:
            replica.error = error.message
            return error.code
        replica.digest, replica.ttl_ms = digest.decode(), ttl_ms if ttl_ms >= 0 else None
        replica.type = kind.decode() if isinstance(kind, bytes) else str(kind)
        return None

    async def _sample(self, node: str) -> None:
        preview = self._previews[node]
        if preview.type in _SIZES:
            try:
                (preview.size,) = await self._read(node, [_SIZES[preview.type], self._key])
                preview.elements = dict(islice((await self._first_elements(node, preview.type)).items(), ELEMENTS_MAX))
            except ProblemError as error:
                preview.error = error

    async def _first_elements(self, node: str, kind: str) -> dict[bytes, bytes]:
        key, last = self._key, b"%d" % (ELEMENTS_MAX - 1)
        if kind == "string":
            return {b"": (await self._read(node, [b"GETRANGE", key, b"0", b"%d" % (SNIPPET_BYTES - 1)]))[0]}
        if kind == "list":
            (items,) = await self._read(node, [b"LRANGE", key, b"0", last])
            return {b"%d" % index: item for index, item in enumerate(items)}
        if kind == "zset":
            (pairs,) = await self._read(node, [b"ZRANGE", key, b"0", last, b"WITHSCORES"])
            return {member: score_text(score) for member, score in pairs}
        scan = b"HSCAN" if kind == "hash" else b"SSCAN"
        ((_, items),) = await self._read(node, [scan, key, b"0", b"COUNT", b"%d" % ELEMENTS_MAX])
        return dict(zip(items[::2], items[1::2], strict=True)) if kind == "hash" else dict.fromkeys(items, b"")

    async def _look_up_missing(self, node: str) -> None:
        """Read the elements that only other members' samples contain, which would otherwise look absent here."""
        preview = self._previews[node]
        if preview.type not in _LOOKUPS or preview.error is not None or not preview.partial:
            return
        names = [name for name in self._names(preview.type) if name not in preview.elements]
        if not names:
            return
        try:
            (values,) = await self._read(node, [_LOOKUPS[preview.type], self._key, *names])
        except ProblemError as error:
            preview.error = error
            return
        if preview.type == "set":
            values = [b"" if present else None for present in values]
        for name, value in zip(names, values, strict=True):
            if value is not None:
                preview.elements[name] = value if isinstance(value, bytes) else score_text(value)

    def _names(self, kind: str) -> list[bytes]:
        names = {name for found in self._previews.values() if found.type == kind for name in found.elements}
        return sorted(names, key=int) if kind == "list" else sorted(names)

    def _rows(self, nodes: list[str]) -> list[ComparedElement]:
        previews = {node: found for node, found in self._previews.items() if found.error is None}
        rows = []
        for kind in _SIZES:
            for name in self._names(kind):
                cells = {
                    node: (found.elements[name], found.size if kind == "string" else None)
                    for node, found in previews.items()
                    if found.type == kind and name in found.elements
                }
                values = [snippet(*cells[node]) if node in cells else None for node in nodes]
                rows.append(ComparedElement(kind, snippet(name), values, len({*map(cells.get, previews)}) > 1))
        return rows
