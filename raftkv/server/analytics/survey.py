"""Asks all members what they have seen. Who does not answer in time is left out: an answer says whom it covers."""

from __future__ import annotations

import asyncio
import secrets
from typing import Final, Literal

import msgspec

from raftkv.consensus.node import RaftNode
from raftkv.errors import ProtocolError
from raftkv.server.analytics.anomalies import LEARNING_S, Anomaly, anomalies
from raftkv.server.analytics.histories import Usage
from raftkv.server.analytics.sampler import Sampler, short_name
from raftkv.server.analytics.windows import Ranking
from raftkv.versions import V3

ANALYTICS_MARK: Final = b"K"
"""Begins each message, as :data:`raftkv.server.writes.CALL_MARK` does those of another kind."""
PATIENCE_S: Final = 1.0


class Question(msgspec.Struct, array_like=True):
    """What is wanted."""

    about: Literal["usage", "ranking", "anomalies"]
    database: int
    key: bytes = b""


class Report(msgspec.Struct, array_like=True):
    """Of one node; only what was asked for is filled in."""

    window_s: float
    weight: int
    """At worst, one command in so many was looked at."""
    usage: Usage | None = None
    ranking: Ranking | None = None
    anomalies: list[Anomaly] | None = None
    """None also while the node has seen too little to compare with."""


class _Message(msgspec.Struct, array_like=True):
    """A question, or else the answer to the one of that number."""

    number: int
    question: Question | None = None
    report: Report | None = None


_decode = msgspec.msgpack.Decoder(_Message).decode
_encode = msgspec.msgpack.Encoder().encode


class Survey:
    """Both sides. A client has one question under way at most, which bounds them."""

    def __init__(self, raft: RaftNode, sampler: Sampler) -> None:
        self._raft = raft
        self._sampler = sampler
        self._asked: dict[int, dict[str, asyncio.Future[Report | None]]] = {}

    async def ask(self, question: Question) -> dict[str, Report | None]:
        """By member, this one too. None: it did not answer, or observes nothing."""
        raft, number = self._raft, secrets.randbits(63)  # an answer to this node's former life finds nobody
        question = msgspec.structs.replace(question, key=short_name(question.key))
        reports: dict[str, Report | None] = dict.fromkeys(raft.status().peers)
        data = ANALYTICS_MARK + _encode(_Message(number, question))
        awaited = self._asked[number] = {
            peer: asyncio.get_running_loop().create_future()
            for peer in reports
            if raft.supports(peer, V3) and raft.send_application(peer, data)
        }
        try:
            reports[raft.me.node_id] = self._report(question)
            if awaited:
                await asyncio.wait(awaited.values(), timeout=PATIENCE_S)
        finally:
            del self._asked[number]
        return reports | {peer: answer.result() for peer, answer in awaited.items() if answer.done()}

    def on_message(self, peer: str, data: bytes) -> None:
        """Raises ProtocolError for what no node of this version sends."""
        try:
            message = _decode(data[len(ANALYTICS_MARK) :])
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise ProtocolError(f"message of {len(data)} bytes about analytics cannot be read ({error})") from error
        if message.question is not None:
            answer = _Message(message.number, report=self._report(message.question))
            self._raft.send_application(peer, ANALYTICS_MARK + _encode(answer), answers=True)
        elif (awaited := self._asked.get(message.number, {}).get(peer)) is not None and not awaited.done():
            awaited.set_result(message.report)

    def _report(self, question: Question) -> Report | None:
        sampler = self._sampler
        if not sampler.enabled:
            return None
        report = Report(sampler.now - sampler.windows.all[0].began, sampler.windows.weight)
        if question.about == "usage":
            report.usage = sampler.histories.usage((question.database, question.key), sampler.now)
            report.weight = sampler.histories.weight
        elif question.about == "ranking":
            report.ranking = sampler.windows.ranking(question.database)
        elif report.window_s >= LEARNING_S:
            report.anomalies = anomalies(sampler.windows, question.database, sampler.now)
        return report
