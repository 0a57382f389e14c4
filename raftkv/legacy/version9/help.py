"""HELP in a log entry also described each subcommand. Some texts for FUNCTION and SCRIPT come from Valkey and Redis 7.0
(BSD 3-Clause licence).
"""

from typing import Final

from raftkv.commands.help import data_help
from raftkv.commands.registry import Context
from raftkv.legacy import amends
from raftkv.protocol.replies import Reply
from raftkv.rules import Rule

_DESCRIPTIONS: Final = {
    "FUNCTION": (
        "Create a new library with the given library name and code.",
        "Delete the given library.",
        "The libraries, with their functions; with their code if WITHCODE is given.",
        "How many libraries and functions there are. None runs while anybody can ask.",
        "Nothing to kill: a function is stopped by itself after a number of steps.",
        "Delete all the libraries.",
        "Return a serialized payload representing the current libraries, can be restored using FUNCTION RESTORE command",
        "Restore the libraries represented by the given payload. On collision, APPEND (the default) aborts.",
        "Prints this help.",
    ),
    "JSON.INDEX": (
        "Index a path in the documents whose keys begin with '<collection>:', or with the prefix.",
        "Remove one index of a collection, or all.",
        "The indexes, and how large they are.",
        "Prints this help.",
    ),
    "OBJECT": (
        "The encoding that Redis would use for the value.",
        "Refused: access frequency is not tracked.",
        "Always 0: reads leave no trace in the replicated state.",
        "Always 1: values are not shared.",
        "Prints this help.",
    ),
    "SCRIPT": (
        "Refused: every replica runs a script, and none can wait for a person.",
        "Return information about the existence of the scripts in the script cache.",
        "Flush the Lua scripts cache, on all nodes.",
        "Nothing to kill: a script is stopped by itself after a number of steps.",
        "Load a script into the scripts cache of all nodes, without executing it.",
        "Prints this help.",
    ),
    "XGROUP": (
        "Make a group; MKSTREAM makes the stream, too, if there is none.",
        "Make a consumer.",
        "Remove a consumer.",
        "Remove a group.",
        "Let a group go on after another id.",
        "Prints this help.",
    ),
    "XINFO": (
        "The consumers of a group.",
        "The groups of a stream.",
        "The stream itself; FULL: all of it.",
        "Prints this help.",
    ),
}


@amends(data_help)
def _data_help(newer: Rule, ctx: Context, parent: str) -> Reply:
    if ctx.keyspace.local:
        return newer(ctx, parent)
    title, *syntax = newer(ctx, parent)
    lines = [title]
    for line, description in zip(syntax, _DESCRIPTIONS[parent], strict=True):
        lines += line, f"    {description}"
    return lines
