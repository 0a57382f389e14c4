"""A compatibility client for programs written against the client of the DiskDB key-value store:
``from raftkv.client import DiskDB``.

This module overrides only the behaviour that differs from :class:`~raftkv.client.RaftKV`. Most importantly, a DiskDB
pipeline is sent at the end of its ``with`` block, whereas a RaftKV pipeline discards unexecuted commands there.
"""

from __future__ import annotations

from collections.abc import Sequence
from types import TracebackType
from typing import Any, Unpack

from raftkv.client.base import Batch, ClientOptions
from raftkv.client.blocking import Pipeline, RaftKV
from raftkv.client.conversion import Word
from raftkv.client.errors import ResponseError
from raftkv.client.requests import Request
from raftkv.errors import NoLeaderError, RaftKVError, WrongTypeError

DiskDBError = RaftKVError


class TypeMismatchError(ResponseError):
    """The key holds the wrong type of value for the command."""


class UnreachableError(NoLeaderError, ConnectionError):
    """No node served the request before the deadline, and it had no effect.

    A write that may have taken effect raises UnknownOutcomeError instead.
    """


class SendingPipeline(Pipeline[str]):
    """A pipeline that sends its queued commands when its ``with`` block exits without an exception."""

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is None:
            self.execute()
        super().__exit__(kind, error, trace)


class Commit(Pipeline[str]):
    """A transaction whose commands are applied atomically by :meth:`commit`, and discarded otherwise."""

    def commit(self) -> list[Any]:
        """Apply the queued commands, like :meth:`execute`."""
        return self.execute()


class DiskDB(RaftKV[str]):
    """A :class:`~raftkv.client.RaftKV` that returns ``str`` and has DiskDB's pipelines and errors."""

    def __init__(self, nodes: Sequence[str] | None = None, **options: Unpack[ClientOptions]) -> None:
        super().__init__(nodes, decode_responses=True, **options)

    def pipeline(self, transaction: bool = False) -> SendingPipeline:
        """Return a self-sending pipeline: ``with db.pipeline() as pipe: pipe.incr("a"); pipe.incr("b")``."""
        return SendingPipeline(Batch(transaction=transaction, decode=True), self._run)

    def transaction(self) -> Commit:  # type: ignore[override]  # the signature differs on purpose
        """Return a transaction: ``with db.transaction() as tx: tx.decr("a"); tx.incr("b"); tx.commit()``."""
        return Commit(Batch(transaction=True, decode=True), self._run)

    def type(self, key: Word) -> str:
        """Return the key's type as TYPE does, except that a document is ``json``."""
        name = super().type(key)
        return "json" if name == "ReJSON-RL" else name

    def _run(self, requests: Sequence[Request]) -> None:
        super()._run(requests)
        for request in requests:
            several = request.atomic and isinstance(request.reply, list)
            request.reply = [_classified(reply) for reply in request.reply] if several else _classified(request.reply)


def _classified(reply: Any) -> Any:
    if isinstance(reply, NoLeaderError):
        return UnreachableError(reply.message)
    if isinstance(reply, ResponseError) and reply.code == WrongTypeError.code:
        return TypeMismatchError(str(reply))
    return reply
