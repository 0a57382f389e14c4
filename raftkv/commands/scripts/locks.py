"""The scripts of clients' locks that the server knows.

EVALSHA runs equivalents of the three scripts of redis-py's Lock even if they were never loaded. They were built in before
raftkv had Lua (:mod:`raftkv.legacy.version1.scripts`). redis-py 8.2 changed two of them, so those have a second SHA-1.
"""

from __future__ import annotations

from typing import Final

from raftkv.commands.registry import Argv
from raftkv.errors import LimitError
from raftkv.store.keyspace import Keyspace
from raftkv.store.slots import key_slot

_CHECK_OWNER: Final = b"if redis.call('get', KEYS[1]) ~= ARGV[1] then return 0 end "
_EXTENDED_TTL: Final = b"""
local left = redis.call('pttl', KEYS[1])
if left < 0 then return 0 end
local wanted = tonumber(ARGV[2])
if ARGV[3] == '0' then wanted = wanted + left end
"""
_SET: Final = b"redis.call('pexpire', KEYS[1], wanted) return 1"
_SET_IF_POSITIVE: Final = b"if wanted > 0 then redis.call('pexpire', KEYS[1], wanted) end return 1"
_FIXED_TTL: Final = b"local wanted = tonumber(ARGV[2]) "

_RELEASE: Final = b"c3f8721cbb97f72bc19e972846bd7aaf91901658"
_EXTEND: Final = b"a4e8783852e6b949f9ef3a97212805108459a890"
_REACQUIRE: Final = b"1cac51482acf5858da00f6d685d68f886cd6b6b2"
ACQUIRE_WITH_TOKEN: Final = b"23cb15e6e047efd971aecc266904bdcd0e8e01a4"
"""The script of :mod:`raftkv.client.lock`, whose second key is the fencing counter."""

LOCK_SCRIPTS: Final = {
    _RELEASE: _CHECK_OWNER + b"redis.call('del', KEYS[1]) return 1",
    _EXTEND: _CHECK_OWNER + _EXTENDED_TTL + _SET,
    b"f335028e570b0f7f958d558097d9857b8dd9b09b": _CHECK_OWNER + _EXTENDED_TTL + _SET_IF_POSITIVE,
    _REACQUIRE: _CHECK_OWNER + _FIXED_TTL + _SET,
    b"86adac77e1e4eac7090cbbe12386ad98a2b4124c": _CHECK_OWNER + _FIXED_TTL + _SET_IF_POSITIVE,
}
_VERSION_1_ARGUMENTS: Final = {_RELEASE: 1, _EXTEND: 3, _REACQUIRE: 2}
"""The scripts that version 1 has built in, and how many arguments each takes after its key."""
_TTL_DIGITS_MAX: Final = 12
"""The most digits of a TTL that Lua passes on without switching to exponent notation."""


def runs_in_version_1(argv: Argv) -> bool:
    """Return whether ``argv`` is an EVALSHA of a redis-py lock script that is safe to run at cluster version 1.

    At that version, a lock script may run in Lua or in a built-in Python implementation. The two treat unusual numbers
    and missing arguments differently, so only calls in the exact form that redis-py sends are safe.
    """
    if len(argv) < 5 or argv[0].upper() != b"EVALSHA" or argv[2] != b"1":
        return False
    if _VERSION_1_ARGUMENTS.get(argv[1].lower()) != len(argv) - 4:
        return False
    return all(ttl.isdigit() and ttl[:1] != b"0" and len(ttl) <= _TTL_DIGITS_MAX for ttl in argv[5:6])


def is_built_in(name: bytes) -> bool:
    """Return whether ``name`` is the SHA-1 of one of redis-py's lock scripts that raftkv implemented in Python before
    it had Lua (release 7ed8c9e).
    """
    return name.lower() in _VERSION_1_ARGUMENTS


def check_fencing_counter(keyspace: Keyspace, keys: Argv) -> None:
    """Refuse the counter that a lock had before the cluster was sharded, because its tokens are too low.

    The client goes on to the new counter after CROSSSLOT, which the slots alone no longer cause in these two cases.
    """
    is_placed = keyspace.slot_states is not None and keyspace.placement.rules
    if (keyspace.was_sharded or is_placed) and len({*map(key_slot, keys)}) > 1:
        raise LimitError("the counter of this lock must have the hash slot of its name", code="CROSSSLOT")
