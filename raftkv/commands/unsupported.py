"""Unsupported Redis commands (replication, cluster management, modules, arrays) and their raftkv alternatives."""

from __future__ import annotations

from typing import Final

_MEMBERS: Final = "change the members with RAFT.ADD and RAFT.REMOVE, or raftkv cluster add and remove"
_SLOTS: Final = "slots are assigned automatically; move them between shards with raftkv shards move"
_LEADER: Final = "RAFT.TRANSFER makes another member the leader"
_MODULES: Final = "Redis modules cannot be loaded; MODULE LIST shows the built-in ones"
_EPOCHS: Final = "the Raft log defines the membership; see RAFT.STATUS"

_BY_REASON: Final = {
    "a new node copies its cluster when it is added (RAFT.ADD); to copy a Redis, use raftkv import": "REPLICAOF SLAVEOF",
    "search graphs are not replicated; VSIM key ELE element finds the neighbours of an element": "VLINKS",
    _LEADER: "FAILOVER CLUSTER|FAILOVER",
    "stop the node with SIGTERM; a leader transfers leadership before it exits": "SHUTDOWN",
    "use RESTORE": "RESTORE-ASKING",
    _MEMBERS: "CLUSTER|MEET CLUSTER|FORGET CLUSTER|REPLICATE CLUSTER|RESET",
    _SLOTS: "CLUSTER|ADDSLOTS CLUSTER|ADDSLOTSRANGE CLUSTER|DELSLOTS CLUSTER|DELSLOTSRANGE CLUSTER|FLUSHSLOTS CLUSTER|SETSLOT",
    _EPOCHS: "CLUSTER|BUMPEPOCH CLUSTER|SET-CONFIG-EPOCH CLUSTER|SAVECONFIG CLUSTER|COUNT-FAILURE-REPORTS",
    _MODULES: "MODULE|LOAD MODULE|LOADEX MODULE|UNLOAD",
    "raftkv has no arrays; use a list, a hash or a JSON array": (
        "ARCOUNT ARDEL ARDELRANGE ARGET ARGETRANGE ARGREP ARINFO ARINSERT ARLASTITEMS ARLEN ARMGET ARMSET ARNEXT AROP "
        "ARRING ARSCAN ARSEEK ARSET"
    ),
    "RAFT.SESSION, which the Python client uses, makes any write idempotent": "XCFGSET XIDMPRECORD",
    "raftkv shards moves slots and shows their sizes": "CLUSTER|MIGRATION CLUSTER|SYNCSLOTS CLUSTER|SLOT-STATS TRIMSLOTS",
    "search has no settings; give DIALECT and the other options with each query": "FT.CONFIG",
    "search has no spelling dictionaries; a fuzzy term such as %word% finds misspelled words": (
        "FT.SPELLCHECK FT.DICTADD FT.DICTDEL FT.DICTDUMP"
    ),
    "search has no suggestion lists; use a prefix query such as wor*, or ZRANGE BYLEX": (
        "FT.SUGADD FT.SUGDEL FT.SUGGET FT.SUGLEN"
    ),
    "FT.INFO with an alias shows the index that it names": "FT.ALIASLIST",
    "use HSET or JSON.SET; an index follows its documents": "FT.ADD",
}
UNSUPPORTED: Final = {name.replace("|", " "): reason for reason, names in _BY_REASON.items() for name in names.split()}
"""Maps an upper-case command name to the advice shown in its error message and in the command reference."""


def alternative_to(*name_parts: bytes) -> str | None:
    """Return the advice for an unsupported command or subcommand, or None if there is none."""
    return UNSUPPORTED.get(b" ".join(name_parts).decode("utf-8", "replace").upper())
