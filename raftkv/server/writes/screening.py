"""Removes the commands that are refused before the log from their pipeline. Only those get the error; the others run."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from raftkv.errors import RaftKVError
from raftkv.fast import split_replies
from raftkv.machine.machine import StateMachine
from raftkv.machine.results import EncodedReplies, RowResults
from raftkv.protocol.encoder import encode, encode_commands
from raftkv.rules import versioned
from raftkv.server.client_state import PendingRequest, unreadable_response

_RETURNING_NAMES: Final = """
    GETDEL GETEX GETSET SET HGETDEL HGETEX SPOP JSON.ARRPOP SORT GEORADIUS GEORADIUSBYMEMBER PFDEBUG
    LPOP RPOP LMPOP LMOVE RPOPLPUSH BLPOP BRPOP BLMPOP BLMOVE BRPOPLPUSH
    ZPOPMIN ZPOPMAX ZMPOP BZPOPMIN BZPOPMAX BZMPOP XREADGROUP XCLAIM XAUTOCLAIM TOPK.ADD TOPK.INCRBY
"""
RETURNING_WRITES: Final = frozenset(_RETURNING_NAMES.split())
"""The writes that can reply with stored data, except scripts. A test calls every write to check this."""


@versioned
def screen_cold_values(request: PendingRequest, _machine: StateMachine, _version: int) -> list[PendingRequest]:
    """Return what may enter the log of a request under tiering: all of it, because apply limits its cold values."""
    return [request]


def without_refused(request: PendingRequest, refused: dict[int, RaftKVError]) -> PendingRequest | None:
    """Return the rest of a pipeline whose commands at the given positions get errors, or None if nothing is left."""
    if not refused:
        return request
    if len(refused) < request.count:
        return _Remainder(request, refused)
    request.complete_values(list(refused.values()))
    return None


def unscreened(request: PendingRequest) -> PendingRequest:
    """Return the original request, including any commands that were removed as too new for the cluster
    version. Used to retry the request with another leader.
    """
    return request.whole if isinstance(request, _Remainder) else request


class _Remainder(PendingRequest):
    """What remains of a pipeline after removing the refused commands.

    The replies to the remaining commands are merged with the errors for the removed ones.
    """

    __slots__ = ("_refused", "client", "whole")

    def __init__(self, whole: PendingRequest, refused: dict[int, RaftKVError]) -> None:
        kept = [argv for index, argv in enumerate(whole.commands) if index not in refused]
        super().__init__(kept, encode_commands(kept), whole.database)
        self.whole = whole
        self.client = whole.client
        self._refused = refused

    @property
    def proto(self) -> int:
        return self.whole.proto

    @property
    def max_reply_bytes(self) -> int:
        return self.whole.max_reply_bytes

    def successors(self) -> Iterable[PendingRequest]:
        return self.whole.successors()

    def complete(self, results: RowResults) -> None:
        whole, (result,) = self.whole, results
        replies, size, misses, errors = EncodedReplies(result, len(result)) if type(result) is bytes else result
        if replies or not size:  # otherwise they were too large to keep
            parts = split_replies(replies, [1] * self.count)
            if parts is None:
                self.fail(unreadable_response())
                return
            for index, error in self._refused.items():
                parts.insert(index, encode(error, self.proto))
            size = len(replies := b"".join(parts))
        refusals = [(whole.commands[index], error) for index, error in self._refused.items()]
        whole.complete([EncodedReplies(replies, size, misses, [*errors, *refusals])])

    def fail(self, error: RaftKVError) -> None:
        self.whole.fail(error)
