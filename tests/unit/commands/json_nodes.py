"""Helpers for JSON tests: a state machine that applies commands as log entries, and Hypothesis strategies for JSON
values.
"""

from __future__ import annotations

import json
import shlex

from hypothesis import strategies as st

from raftkv.documents.document import Edit
from raftkv.machine.batch import PLAIN, Group, encode_group, header
from raftkv.machine.machine import StateMachine
from raftkv.protocol.encoder import encode_commands
from raftkv.versions import LATEST

NAMES = st.sampled_from(["a", "b", "cd"])
SCALARS = st.sampled_from([None, True, False, 0, 1, 1.0, 2, 2.5, -300, 2**63, "", "a", "ab", "é😀"])


def values_of(scalars):
    return st.recursive(
        scalars, lambda inner: st.lists(inner, max_size=3) | st.dictionaries(NAMES, inner), max_leaves=8
    )


VALUES = values_of(SCALARS)


def to_argv(command) -> list[bytes]:
    words = shlex.split(command) if isinstance(command, str) else command
    return [word if isinstance(word, bytes) else str(word).encode() for word in words]


class Node:
    def __init__(self) -> None:
        self.machine = StateMachine()

    def apply(self, *commands, kind=PLAIN, version=LATEST):
        """Apply the commands as one log entry, a millisecond after the previous entry."""
        argvs, index = list(map(to_argv, commands)), self.machine.index + 1
        group = encode_group(Group(kind, 0, len(argvs), encode_commands(argvs)))
        return self.machine.apply(index, header(index, version) + group)[0]

    def __call__(self, *words):
        """Apply one command, given as a single line or as separate arguments."""
        return self.apply(words[0] if len(words) == 1 else words)[0]

    def store(self, key, value, *, tree=False) -> None:
        """Store a document. With ``tree``, start from a long document so that even a short value is held as a tree."""
        if tree:
            self("JSON.SET", key, "$", json.dumps("x" * 2000))
            document = self.document(key)
            box = document.open()
            document.apply(box, [Edit(box, 0, value, 0)])
            self.machine.keyspace[0].touch(key.encode())
        else:
            assert self("JSON.SET", key, "$", json.dumps(value)) == "OK"

    def document(self, key):
        return self.machine.keyspace[0].raw(key.encode())

    def restarted(self) -> Node:
        other = Node()
        other.machine.load(self.machine.dump())
        return other
