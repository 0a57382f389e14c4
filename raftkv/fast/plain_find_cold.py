"""The Python equivalent of find_cold.c."""

from __future__ import annotations

from typing import TypeAlias

from raftkv.fast.plain import Buffer, parse
from raftkv.fast.plain_cold import ColdValue
from raftkv.fast.plain_key_table import KeyTable, key_slot

KeyRanges: TypeAlias = dict[bytes, tuple[int, int, int, bool]]
"""The arguments that may be keys, by upper-case command name: (first, last, step, whether the command certainly reads
their values). A negative ``last`` counts from the end. If ``first`` is 0, the caller wants to see every call.
"""


def find_cold(
    data: Buffer, at: int, slots: list[KeyTable], ranges: KeyRanges, found: dict[bytes, ColdValue], room: int
) -> tuple[int, int, int]:
    """Add to ``found`` the cold values that the commands from offset ``at`` will read. Return (next offset, commands
    examined, bytes of their cold values). A value counts each time that it is named.

    Stop after the command with which the values reach ``room`` bytes. Also stop before a command that is not canonical
    or that the caller has to examine: one that names a cold key, but does not certainly read it.
    """
    count = size = 0
    while size < room:
        commands, end = parse(data, at, 1, len(data), len(data))
        if not commands:
            break
        [argv] = commands
        if (declared := ranges.get(argv[0].upper())) is not None:
            first, last, step, is_certain = declared
            if not first:
                break
            for key in argv[first : max(0, last if last >= 0 else len(argv) + last) + 1 : step]:
                value = slots[key_slot(key)].get(key)
                if type(value) is ColdValue:
                    if not is_certain:
                        return at, count, size
                    found[key] = value
                    size += value.size
        at = end
        count += 1
    return at, count, size
