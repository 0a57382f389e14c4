"""Our client for programs that were written for DiskDB's: ``from raftkv.client import DiskDB``.

Only what contradicts :class:`~raftkv.client.RaftKV` is here. Above all, a pipeline is sent at the end of its ``with``
block, where ours forgets what was not executed.
"""

from __future__ import annotations

from collections.abc import Sequence
from types import TracebackType
from typing import Any, Unpack

from raftkv.client.base import Batch, ClientOptions
from raftkv.client.blocking import Pipeline, RaftKV
from raftkv.client.errors import ResponseError
from raftkv.client.policy import Request
from raftkv.client.words import Word
from raftkv.errors import NoLeaderError, RaftKVError, WrongTypeError

DiskDBError = RaftKVError


class TypeMismatchError(ResponseError):
    """The key holds another type than the command works on."""


class UnreachableError(NoLeaderError, ConnectionError):
    """No node served before the deadline, and nothing was done. A write in doubt is UnknownOutcomeError instead."""


class SendingPipeline(Pipeline[str]):
    """Sends what is queued when its ``with`` block ends without an exception."""

    def execute(self, *, raise_on_error: bool = True) -> list[Any]:
        """Send what is queued now. If that fails, the end of the block does not send it again: it may have happened."""
        try:
            return super().execute(raise_on_error=raise_on_error)
        finally:
            self._batch.queued.clear()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is None:
            self.execute()
        super().__exit__(kind, error, trace)


class Commit(Pipeline[str]):
    """Commands that are applied as one by :meth:`commit`, and forgotten without it."""

    def commit(self) -> list[Any]:
        """As :meth:`execute`."""
        return self.execute()


class DiskDB(RaftKV[str]):
    """:class:`~raftkv.client.RaftKV` that answers with text, and has DiskDB's pipelines and errors."""

    def __init__(self, nodes: Sequence[str] | None = None, **options: Unpack[ClientOptions]) -> None:
        super().__init__(nodes, decode_responses=True, **options)

    def pipeline(self, *, transaction: bool = False) -> SendingPipeline:
        """``with db.pipeline() as pipe: pipe.incr("a"); pipe.incr("b")``."""
        return SendingPipeline(Batch(transaction=transaction, decode=True), self._run)

    def transaction(self) -> Commit:  # type: ignore[override]  # another signature is its purpose
        """``with db.transaction() as tx: tx.decr("a"); tx.incr("b"); tx.commit()``."""
        return Commit(Batch(transaction=True, decode=True), self._run)

    def type(self, key: Word) -> str:
        """As TYPE says it, but ``json`` for a document."""
        name = super().type(key)
        return "json" if name == "ReJSON-RL" else name

    def _run(self, requests: Sequence[Request]) -> None:
        super()._run(requests)
        for one in requests:
            several = one.atomic and isinstance(one.reply, list)
            one.reply = [_classified(reply) for reply in one.reply] if several else _classified(one.reply)


def _classified(reply: Any) -> Any:
    if isinstance(reply, NoLeaderError):
        return UnreachableError(reply.message)
    if isinstance(reply, ResponseError) and reply.code == WrongTypeError.code:
        return TypeMismatchError(str(reply))
    return reply
