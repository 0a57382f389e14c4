"""Whether scripts and RESTORE may use JSON documents in entries of versions 1 to 3.

From version 3 on they may. Release 412f4ba also allowed it in lower entries once a stored script had named a JSON command,
because it chose each entry's version by looking at the commands. Its logs replay correctly only under the same rule.
"""

from __future__ import annotations

import re
from typing import Final

from raftkv.commands.registry import TABLE, Context
from raftkv.versions import V3

_NAME: Final = re.compile(rb"""json\.(?<![^'"\[]json\.)[a-z]*(?![^'"\]])""")
"""In quotes or by itself, unlike ``cjson.encode(``."""


def _names_a_command(text: bytes) -> bool:
    """Or only its beginning, as in ``'json.' .. verb``."""
    lower = text.lower()
    return b"json." in lower and any(name == b"json." or name in TABLE for name in _NAME.findall(lower))


def knows_documents(ctx: Context) -> bool:
    """Whether the entry being applied may use documents."""
    return ctx.version >= V3 or ctx.keyspace.has_documents


def note_script(ctx: Context, text: bytes) -> None:
    """Record that a script stored by an entry of version 3 names a JSON command. No lower entry follows version 4."""
    if ctx.version == V3 and _names_a_command(text):
        ctx.keyspace.has_documents = True
