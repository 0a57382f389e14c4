"""The three built-in roles. In ACL SETUSER, ``role:readonly`` expands to the role's rules, and more rules may
follow.
"""

from __future__ import annotations

from typing import Final

from raftkv.access.users import ALL_CHANNELS, ALL_KEYS, EVERYTHING, READ, Selector

_READWRITE: Final = (
    b"+@all",
    b"-@dangerous",
    # These are @dangerous only because they can be slow or reveal the topology. Clients and frameworks need them.
    b"+keys",
    b"+sort",
    b"+sort_ro",
    b"+info",
    b"+role",
    b"+sentinel",
    # A function runs with its caller's permissions, so changing one could escalate privileges.
    b"-function|load",
    b"-function|restore",
    b"-function|delete",
    b"-function|flush",
    b"-script|flush",
)
_READONLY: Final = (
    *_READWRITE,
    b"-@write",
    b"-eval",
    b"-evalsha",
    b"-fcall",
    b"-script|load",
    b"-publish",
    b"-spublish",
)

ROLES: Final = {
    "admin": EVERYTHING,
    "readwrite": Selector(_READWRITE, ALL_KEYS, ALL_CHANNELS),
    "readonly": Selector(_READONLY, ((b"*", READ),), ALL_CHANNELS),
}
