"""Decides whether scripts and RESTORE may use JSON documents in log entries of cluster versions 1 to 3.

Documents are normally allowed from version 3 on. The exception exists for logs that release 412f4ba wrote. That release
chose each entry's version from the commands in the entry, so a call of a stored script could get version 1 or 2 even if
the script used JSON. It therefore allowed documents in entries of any version once a stored script had mentioned a JSON
command. Its logs replay correctly only under the same rule.
"""

from __future__ import annotations

import re
from typing import Final

from raftkv.commands.registry import TABLE, Argv, Context
from raftkv.commands.scripts import evaluation, functions
from raftkv.commands.scripts.runtime import get_runtime, number_of_keys
from raftkv.legacy import amends
from raftkv.protocol.replies import Reply
from raftkv.rules import Rule
from raftkv.store.value_types.json import JSON
from raftkv.versions import V3

_NAME: Final = re.compile(rb"""json\.(?<![^'"\[]json\.)[a-z]*(?![^'"\]])""")
"""Matches a JSON command name that is quoted or stands alone, but not ``cjson.encode(``."""


def _mentions_json_command(text: bytes) -> bool:
    """Return whether a script's source mentions a JSON command that exists in cluster version 3. The bare prefix, as in
    ``'json.' .. verb``, also counts.
    """
    lower = text.lower()
    return b"json." in lower and any(
        name == b"json." or (name in TABLE and TABLE[name].version <= V3) for name in _NAME.findall(lower)
    )


def documents_allowed(ctx: Context) -> bool:
    """Return whether the entry being applied may use JSON documents."""
    return ctx.version >= V3 or ctx.keyspace.may_hold(JSON)


def _record_json_use(ctx: Context, text: bytes) -> None:
    """Mark the keyspace as using JSON if the script source ``text`` mentions a JSON command. This applies only while
    the log entry being applied has cluster version 3.

    JSON documents normally need version 3. Once the keyspace is marked, later log entries of version 1 or 2 may use
    them too. Later versions need no mark, because a leader proposes no script in an entry whose version is lower than
    that of an earlier entry (:attr:`raftkv.server.writes.cluster_version.ClusterVersion.is_settled`). Only the entries
    that cancel blocking commands can have a lower version, and they run no scripts.
    """
    if ctx.version == V3 and _mentions_json_command(text):
        ctx.keyspace.mark_used(JSON)


@amends(evaluation.eval_)
def _eval(newer: Rule, ctx: Context, argv: Argv) -> Reply:
    number_of_keys(argv)  # an invalid call or script leaves no mark
    get_runtime(ctx.keyspace.library, ctx.version).scripts[argv[1]]
    _record_json_use(ctx, argv[1])
    return newer(ctx, argv)


@amends(evaluation.script_load, functions.function_load)
def _load(newer: Rule, ctx: Context, argv: Argv) -> Reply:
    reply = newer(ctx, argv)
    _record_json_use(ctx, argv[-1])
    return reply


@amends(functions.function_restore)
def _function_restore(newer: Rule, ctx: Context, argv: Argv) -> Reply:
    reply = newer(ctx, argv)
    _record_json_use(ctx, b" ".join(ctx.keyspace.library.functions.values()))
    return reply
