"""Injected bugs in hooks, history and search indexes, which the clients of ``--features`` must detect."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Final

from chaos.run.injected_bugs.bug import InjectedBug, Replacement
from raftkv.commands.registry import Context
from raftkv.history.rule import Rule
from raftkv.history.versions import Point, Version
from raftkv.hooks.gate import HookGate
from raftkv.hooks.outcomes import Outcome
from raftkv.indexes.collection import Collection
from raftkv.indexes.search_index import SearchIndex
from raftkv.machine import transactions
from raftkv.store.loader import _FrameLoader

_react = HookGate._react
_check = HookGate._check
_version_at = Rule.version_at
_update_key = SearchIndex.update_key
_defer_key = Collection.defer_key


def _sometimes_react_twice(self: HookGate, ctx: Context, reactions: Sequence[Any]) -> object:
    return _react(self, ctx, reactions if ctx.index % 20 else [*reactions, *reactions])


def _sometimes_skip_reactions(self: HookGate, ctx: Context, reactions: Sequence[Any]) -> object:
    return _react(self, ctx, reactions if ctx.index % 20 else [])


def _check_outside_scripts(self: HookGate, ctx: Context, outcome: Outcome) -> None:
    if not ctx.in_script:
        _check(self, ctx, outcome)


def _version_before(self: Rule, key: bytes, point: Point) -> Version | None:
    return _version_at(self, key, Point(by_time=point.by_time, at=point.at - 1))


def _index_only_new_keys(self: SearchIndex, key: bytes, value: Any) -> None:
    if value is None or key not in self:
        _update_key(self, key, value)


def _defer_only_removals(self: Collection, key: bytes, *, exists: bool) -> None:
    if not exists:
        _defer_key(self, key, exists=exists)


def _do_nothing(*_args: Any, **_kwargs: Any) -> None:
    """Stand in for a step that the bug leaves out."""


def _bug(
    description: str, replacement: Replacement, feature: str, nemesis: str = "none", shards: int = 1
) -> InjectedBug:
    seconds = 2.0 if nemesis == "none" else 12.0
    return InjectedBug(
        description,
        "folklore",
        [replacement],
        "register",
        nemesis,
        "record",
        seconds=seconds,
        clients=2,
        shards=shards,
        features=frozenset({feature}),
    )


BUGS: Final = {
    "repeats-hooks": _bug(
        "an AFTER hook runs twice in one log entry of twenty", (HookGate, "_react", _sometimes_react_twice), "hooks"
    ),
    "skips-hooks": _bug(
        "an AFTER hook does not run in one log entry of twenty",
        (HookGate, "_react", _sometimes_skip_reactions),
        "hooks",
    ),
    "scripts-bypass-checks": _bug(
        "CHECK hooks do not see the writes of scripts", (HookGate, "_check", _check_outside_scripts), "hooks"
    ),
    "refuses-too-late": _bug(
        "a transaction keeps the writes before the one that a hook refuses",
        (transactions, "may_be_refused", _do_nothing),
        "hooks",
    ),
    "history-off-by-one": _bug(
        "HISTORY.AT shows the start of a log entry instead of its end", (Rule, "version_at", _version_before), "history"
    ),
    "index-keeps-old-value": _bug(
        "an index ignores changes to a document that it has",
        (SearchIndex, "update_key", _index_only_new_keys),
        "indexes",
    ),
    "load-skips-index": replace(
        _bug(
            "the documents of a snapshot are not indexed",
            (_FrameLoader, "_index_documents", _do_nothing),
            "indexes",
            "kill-all",
        ),
        tier=True,  # its ballast fills the log, so that there is a snapshot to load
    ),
    "take-skips-index": _bug(
        "a shard does not index the documents of slots that it takes over",
        (Collection, "defer_key", _defer_only_removals),
        "indexes",
        "rebalance",
        shards=2,
    ),
}
