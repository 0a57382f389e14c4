"""Documents behind commands that older nodes know: in scripts, and in what RESTORE is given.

An older node would answer an error where the others store a document, and an old log must give the errors that it gave.
So these work only where no older node gets: in an entry of version 3 (:mod:`raftkv.machine.vocabulary`), which commands
get that show a sign of documents, and from the first such use on.
"""

from __future__ import annotations

import re
from typing import Final

from raftkv.commands.registry import TABLE, Argv, Context
from raftkv.store.rdb_documents import MODULE

CARRIERS: Final = frozenset(b"EVAL EVALSHA EVALSHA_RO EVAL_RO FCALL FCALL_RO FUNCTION RESTORE SCRIPT".split())
_VERSION: Final = 3
_NAME: Final = re.compile(rb"""json\.(?<![^'"\[]json\.)[a-z]*(?![^'"\]])""")
"""In quotes or by itself, unlike ``cjson.encode(``."""


def _names_a_command(text: bytes) -> bool:
    """Or only its beginning, as in ``'json.' .. verb``."""
    lower = text.lower()
    return b"json." in lower and any(name == b"json." or name in TABLE for name in _NAME.findall(lower))


def shows_documents(argv: Argv) -> bool:
    """Whether this is one of the :data:`CARRIERS`, and needs the newer version."""
    name = argv[0].upper()
    if name == b"RESTORE":
        return len(argv) > 3 and argv[3].startswith(bytes([MODULE]))
    return name in CARRIERS and _names_a_command(b"'".join(argv))


def knows_documents(ctx: Context) -> bool:
    """Whether every node that gets here does."""
    return ctx.version >= _VERSION or ctx.keyspace.has_documents


def note_script(ctx: Context, text: bytes) -> None:
    """A script is kept, and may be called by a name that shows nothing."""
    if ctx.version >= _VERSION and _names_a_command(text):
        ctx.keyspace.has_documents = True
