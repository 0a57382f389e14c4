"""The hot path: a few functions, in C where the extension could be built, else in Python.

* :func:`parse` cuts commands out of bytes;
* :func:`scan` says what a pipeline is without making an object of any word in it;
* :func:`run` does the commands that people send most, from their bytes to the bytes of their replies, on the dicts of
  a database; :func:`run_each` does the same for many senders of one command each;
* :func:`note_strings` notes for an eventual database what was written to plain strings, and :func:`hear_strings` does
  what other members have noted;
* a :class:`Ledger` knows size and use of each key while memory is limited, :func:`weigh` what strings take, and
  :func:`delete_keys` evicts;
* an :class:`ExpiryIndex` keeps the keys of a database in order of their deadlines;
* :func:`stream_node` writes a part of a stream as Redis has it in its files;
* :func:`take` reads the sockets of many clients, whose :class:`Seat` it keeps up to date, and :func:`answer` writes to
  them;
* :func:`patch` changes bytes in the middle of a string, :func:`murmur` and :func:`locate` find the place of an element in a
  HyperLogLog.

Whatever is unusual they leave, untouched, to the caller, who has the general way: :mod:`raftkv.protocol.parser` for
bytes, the functions in :mod:`raftkv.commands` for commands. So what a command means stands in one place, and a node
answers the same with either form; only the speed differs. ``INFO server`` shows which one runs.

The environment variable ``RAFTKV_FAST_PATH=python`` chooses the Python form where both are there.
"""

from __future__ import annotations

import os
from typing import Final

from raftkv.fast import plain

try:
    if os.environ.get("RAFTKV_FAST_PATH") == "python":
        raise ImportError
    from raftkv.fast._fast import (
        ExpiryIndex,
        Ledger,
        Seat,
        answer,
        delete_keys,
        hear_strings,
        locate,
        murmur,
        note_strings,
        parse,
        patch,
        run,
        run_each,
        scan,
        stream_node,
        take,
        weigh,
    )
except ImportError:
    from raftkv.fast.plain import (
        Seat,
        answer,
        delete_keys,
        hear_strings,
        locate,
        murmur,
        note_strings,
        parse,
        patch,
        run,
        run_each,
        scan,
        stream_node,
        take,
    )
    from raftkv.fast.plain_expiry_index import ExpiryIndex
    from raftkv.fast.plain_ledger import Ledger, weigh

FORM: Final = "python" if run is plain.run else "c"

__all__ = [
    "FORM",
    "ExpiryIndex",
    "Ledger",
    "Seat",
    "answer",
    "delete_keys",
    "hear_strings",
    "locate",
    "murmur",
    "note_strings",
    "parse",
    "patch",
    "run",
    "run_each",
    "scan",
    "stream_node",
    "take",
    "weigh",
]
