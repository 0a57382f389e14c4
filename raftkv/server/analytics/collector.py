"""Collects analytics from all members. Members that do not reply in time are omitted, and the result shows which."""

from __future__ import annotations

import asyncio
import secrets
from typing import Final, Literal

import msgspec

from raftkv.consensus.node import RaftNode
from raftkv.errors import ProtocolError
from raftkv.serialization import encode_msgpack
from raftkv.server.analytics.anomalies import LEARNING_S, Anomaly, anomalies
from raftkv.server.analytics.histories import Usage
from raftkv.server.analytics.sampler import Sampler, short_name
from raftkv.server.analytics.slot_spans import Span
from raftkv.server.analytics.windows import Ranking
from raftkv.server.runtime import Component, GroupEvents

ANALYTICS_MARK: Final = b"K"
"""The first byte of each analytics message, as :data:`raftkv.server.writes.CALL_MARK` is for peer calls."""
REPLY_TIMEOUT_S: Final = 1.0


class AnalyticsQuery(msgspec.Struct, array_like=True):
    """An analytics query sent to each member."""

    about: Literal["usage", "ranking", "anomalies", "spans"]
    database: int
    key: bytes = b""


class Report(msgspec.Struct, array_like=True):
    """One node's response to a query. Only the requested field is filled in."""

    window_s: float
    weight: int
    """The coarsest sampling rate used: one command in this many."""
    usage: Usage | None = None
    ranking: Ranking | None = None
    anomalies: list[Anomaly] | None = None
    """Also None while the node has too little history for a baseline."""
    spans: list[Span] = []


class _Message(msgspec.Struct, array_like=True):
    """A query, or the response to the query with the same number."""

    number: int
    question: AnalyticsQuery | None = None
    report: Report | None = None


_decode = msgspec.msgpack.Decoder(_Message).decode


class AnalyticsCollector(Component):
    """Sends analytics queries to peers and responds to theirs. Each client has at most one query in flight."""

    def __init__(self, raft: RaftNode, sampler: Sampler) -> None:
        self._raft = raft
        self._sampler = sampler
        self._pending: dict[int, dict[str, asyncio.Future[Report | None]]] = {}

    def attach(self, events: GroupEvents) -> None:
        events.messages.register(ANALYTICS_MARK, self.on_message)

    async def collect(self, question: AnalyticsQuery, *, local: bool = False) -> dict[str, Report | None]:
        """Send the query to every member, including this node, and return their reports by node id. A member's report
        is None if it did not reply or has analytics turned off. With ``local``, only this node is queried.
        """
        raft, number = self._raft, secrets.randbits(63)  # random, so that replies to an earlier incarnation never match
        question = msgspec.structs.replace(question, key=short_name(question.key))
        reports: dict[str, Report | None] = dict.fromkeys(() if local else raft.status().peers)
        data = ANALYTICS_MARK + encode_msgpack(_Message(number, question))
        awaited = self._pending[number] = {
            peer: asyncio.get_running_loop().create_future() for peer in reports if raft.send_application(peer, data)
        }
        try:
            reports[raft.me.node_id] = self._report(question)
            if awaited:
                await asyncio.wait(awaited.values(), timeout=REPLY_TIMEOUT_S)
        finally:
            del self._pending[number]
        return reports | {peer: answer.result() for peer, answer in awaited.items() if answer.done()}

    def on_message(self, peer: str, data: bytes) -> None:
        """Handle a query or response from a peer. Raises ProtocolError for a malformed message."""
        try:
            message = _decode(data[len(ANALYTICS_MARK) :])
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise ProtocolError(f"message of {len(data)} bytes about analytics cannot be read ({error})") from error
        if message.question is not None:
            answer = _Message(message.number, report=self._report(message.question))
            self._raft.send_application(peer, ANALYTICS_MARK + encode_msgpack(answer), answers=True)
        elif (awaited := self._pending.get(message.number, {}).get(peer)) is not None and not awaited.done():
            awaited.set_result(message.report)

    def _report(self, question: AnalyticsQuery) -> Report | None:
        sampler = self._sampler
        if not sampler.enabled:
            return None
        report = Report(sampler.now - sampler.windows.all[0].began, sampler.windows.weight)
        if question.about == "usage":
            report.usage = sampler.histories.usage((question.database, question.key), sampler.now)
            report.weight = sampler.histories.weight
        elif question.about == "ranking":
            report.ranking = sampler.windows.ranking(question.database)
        elif question.about == "spans":
            report.spans = sampler.spans.recent()
        elif report.window_s >= LEARNING_S:
            report.anomalies = anomalies(sampler.windows, question.database, sampler.now)
        return report
