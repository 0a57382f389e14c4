"""Converts Jepsen's histories to the operations of our checkers.

:mod:`.events` pairs invocations with completions, and :mod:`.models` decides which of Jepsen's models they belong to.
:mod:`.list_append` converts Elle's transactions, and :mod:`.single_key` all other operations. Only the events of
``:process :nemesis`` are skipped; anything else that is not understood is an error.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from chaos.history import Operation, gc_paused
from chaos.jepsen import list_append, single_key
from chaos.jepsen.events import pairs_of
from chaos.jepsen.models import LIST_APPEND, has_transactions, model_named

__all__ = ["model_named", "operations"]


@gc_paused()
def operations(entries: Iterable[tuple[int, Any]], model: str | None = None) -> list[Operation]:
    """Return the operations in the order of invocation, given the values of a file with their lines.

    ``model`` is a result of :func:`model_named`, or None to infer it. Raises ValueError with line and field.
    """
    pairs = pairs_of(entries)
    if model in {None, LIST_APPEND} and has_transactions(pairs):
        return list_append.operations(pairs)
    return single_key.operations(pairs, model)
