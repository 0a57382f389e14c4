"""The replies of HELP subcommands inside a log entry.

A script or a session can store such a reply, so these texts are replicated state and must never change. Everywhere else,
:mod:`raftkv.commands.help` generates the reply.
"""

from __future__ import annotations

from typing import Final

LOGGED_HELP: Final = {
    "FUNCTION": (
        "FUNCTION <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
        "LOAD [REPLACE] <FUNCTION CODE>",
        "DELETE <LIBRARY NAME>",
        "LIST [LIBRARYNAME PATTERN] [WITHCODE]",
        "STATS",
        "KILL",
        "FLUSH [ASYNC|SYNC]",
        "DUMP",
        "RESTORE <PAYLOAD> [FLUSH|APPEND|REPLACE]",
        "HELP",
    ),
    "JSON.INDEX": (
        "JSON.INDEX <subcommand> [<arg> ...]. Subcommands are:",
        "ADD <collection> <path> [PREFIX <prefix>]",
        "DEL <collection> [<path>]",
        "LIST [<collection>]",
        "HELP",
    ),
    "OBJECT": (
        "OBJECT <subcommand> [<arg> ...]. Subcommands are:",
        "ENCODING <key>",
        "FREQ <key>",
        "IDLETIME <key>",
        "REFCOUNT <key>",
        "HELP",
    ),
    "SCRIPT": (
        "SCRIPT <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
        "DEBUG (YES|SYNC|NO)",
        "EXISTS <sha1> [<sha1> ...]",
        "FLUSH [ASYNC|SYNC]",
        "KILL",
        "LOAD <script>",
        "HELP",
    ),
    "XGROUP": (
        "XGROUP <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
        "CREATE <key> <groupname> <id|$> [MKSTREAM] [ENTRIESREAD entries_read]",
        "CREATECONSUMER <key> <groupname> <consumer>",
        "DELCONSUMER <key> <groupname> <consumer>",
        "DESTROY <key> <groupname>",
        "SETID <key> <groupname> <id|$> [ENTRIESREAD entries_read]",
        "HELP",
    ),
    "XINFO": (
        "XINFO <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
        "CONSUMERS <key> <groupname>",
        "GROUPS <key>",
        "STREAM <key> [FULL [COUNT <count>]]",
        "HELP",
    ),
}
