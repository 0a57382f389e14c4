"""Finds the keys of a command, and the slots by which it is routed."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Final

from raftkv.client.block_timeouts import stream_option_index
from raftkv.client.command_table import FIRST_KEY_AT, LAST_KEY_AND_STEP, NUMKEYS_AT
from raftkv.protocol.slots import SLOTS, SlotOf, key_slot

_OPTIONS_AT: Final = {b"SORT": 2, b"GEORADIUS": 6, b"GEORADIUSBYMEMBER": 5}
"""For each command that can store its result, the index of its first option."""
_OPTION_WORDS: Final = {b"BY": 2, b"GET": 2, b"LIMIT": 3, b"STORE": 2, b"STOREDIST": 2}
_IRREGULAR: Final = frozenset(
    {*NUMKEYS_AT, *_OPTIONS_AT, b"HISTORY.AT", b"HISTORY.REVERT", b"MIGRATE", b"XREAD", b"XREADGROUP"}
)
ONE_KEY_AT: Final = {
    name: at for name, at in FIRST_KEY_AT.items() if name not in LAST_KEY_AND_STEP and name not in _IRREGULAR
}
SCRIPTS: Final = frozenset({b"EVAL", b"EVALSHA", b"FCALL", b"EVAL_RO", b"EVALSHA_RO", b"FCALL_RO"})


def finds_keys(argv: Sequence[bytes]) -> bool:
    """Return whether a command may use keys that it does not name: a script, or SORT with a pattern."""
    name = argv[0].upper()
    return name in SCRIPTS or (name in {b"SORT", b"SORT_RO"} and any(b"*" in word for word in argv[2:]))


def slots_of(commands: Iterable[Sequence[bytes]], placed: SlotOf = key_slot) -> set[int]:
    """Return the slots that ``commands`` concern. ``placed`` returns the slot of a key, but not of a channel."""
    slots: set[int] = set()
    for argv in commands:
        name = argv[0].upper()
        slot_of = key_slot if name == b"SPUBLISH" else placed
        if 0 < (at := ONE_KEY_AT.get(name, 0)) < len(argv):
            slots.add(slot_of(argv[at]))
        elif name != b"CLUSTER":
            slots.update(map(slot_of, keys_of(argv)))
        elif len(argv) > 2 and argv[1].upper() in {b"COUNTKEYSINSLOT", b"GETKEYSINSLOT"}:
            with suppress(ValueError):
                slots.add(int(argv[2]) % SLOTS)
    return slots


def keys_of(argv: Sequence[bytes]) -> Sequence[bytes]:
    """Return the keys of a command. Some may be missing if it is malformed, which the server reports."""
    name, keys = argv[0].upper(), argv[:0]
    if (first := FIRST_KEY_AT.get(name)) is not None:
        last, step = LAST_KEY_AND_STEP.get(name, (first, 1))
        keys = argv[first : last + 1 or None : step]
    if name in _IRREGULAR:
        with suppress(IndexError, ValueError):
            return _irregular_keys(name, argv, keys)
    return keys


def _irregular_keys(name: bytes, argv: Sequence[bytes], fixed: Sequence[bytes]) -> Sequence[bytes]:
    if name in NUMKEYS_AT:
        at, step = NUMKEYS_AT[name], 2 if name == b"MSETEX" else 1
        return [*fixed, *argv[at + 1 : at + 1 + step * max(0, int(argv[at])) : step]]
    if name in _OPTIONS_AT:
        return [*fixed, *_destination(argv, _OPTIONS_AT[name])]
    if name == b"HISTORY.AT":
        return [] if argv[3].upper() == name else keys_of(argv[3:])
    if name == b"HISTORY.REVERT":
        return argv[4:5] if argv[3].upper() == b"KEY" else []
    if name == b"MIGRATE":  # its keys must share a slot, so one stands for all
        return [argv[3] or argv[-1]]
    first = stream_option_index(argv, b"STREAMS") + 1
    return argv[first : (first + len(argv)) // 2]


def _destination(argv: Sequence[bytes], at: int) -> Sequence[bytes]:
    """Return the key of the last STORE option from ``at`` on, if any."""
    found = argv[:0]
    while at < len(argv):
        word = argv[at].upper()
        if word in {b"STORE", b"STOREDIST"}:
            found = argv[at + 1 : at + 2]
        at += _OPTION_WORDS.get(word, 1)
    return found
