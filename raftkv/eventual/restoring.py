"""Turns a recorded conflict back into the command that writes its losing value."""

from __future__ import annotations

from typing import Any, Literal

from raftkv.commands.registry import Argv
from raftkv.errors import CommandError
from raftkv.eventual.conflicts import Conflict
from raftkv.eventual.contents import HASH, LIST, SORTED_SET, TEXT
from raftkv.eventual.store import Store
from raftkv.eventual.stripes import stripe_of


def key_digest(store: Store, database: int, key: bytes) -> bytes:
    """Return a hash of the writes, increments and TTL that make up a key. It is all zeros for a missing key."""
    return b"%016x" % (store.views[database].key_digest(stripe_of(key), key) if _exists(store, database, key) else 0)


def state_of(store: Store, conflict: Conflict) -> Literal["restorable", "current", "unrestorable"]:
    """Return whether the losing value can be written again, or is the current value already."""
    if not (conflict.kind == TEXT or conflict.reason == "older write"):
        return "unrestorable"  # the log has no copy of a container, and a double pop loses no value
    content = _visible(store, conflict)
    current = content.shown(conflict.element) if content is not None and content.kind == conflict.kind else None
    if current is None and (
        conflict.kind == LIST or (conflict.kind != TEXT and content is not None and content.kind != conflict.kind)
    ):
        return "unrestorable"  # the element's place in the list is gone, or the key has another type now
    return "current" if current == conflict.value else "restorable"


def restoring_command(store: Store, conflict: Conflict) -> Argv:
    """Return the command that writes the losing value and keeps the key's TTL. Raises CommandError if there is none."""
    if state_of(store, conflict) == "unrestorable":
        raise CommandError(
            "this conflict cannot be restored: it has no losing value, its list element was removed, or the key has "
            "another type now; nothing was done"
        )
    key, element = conflict.key, conflict.element
    value = conflict.value if isinstance(conflict.value, bytes) else repr(conflict.value).encode()
    if conflict.kind == HASH:
        return [b"HSET", key, element, value]
    if conflict.kind == SORTED_SET:
        return [b"ZADD", key, value, element]
    if conflict.kind == LIST:
        return [b"LSET", key, b"%d" % _visible(store, conflict).locate(element), value]
    return [b"SET", key, value, b"KEEPTTL"]


def _exists(store: Store, database: int, key: bytes) -> bool:
    # An expired key stays in memory until every member has seen it expire.
    view = store.views.get(database)
    return view is not None and view.raw(key) is not None and not 0 < view.expiries.get(key, 0) < store.clock.now_ms


def _visible(store: Store, conflict: Conflict) -> Any:
    """Return the CRDT value that commands see at the conflict's key, or None."""
    if not _exists(store, conflict.database, conflict.key):
        return None
    return store.load_entry(store.views[conflict.database], conflict.key, stripe_of(conflict.key)).shown
