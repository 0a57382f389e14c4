"""What the scripts of redis-py's Lock do, for entries of the log that name them by their digests.

Before raftkv ran scripts it knew these three by themselves: a log of that time calls them, and nothing in it has loaded
them. So EVALSHA finds them here when nobody else has. Two have other digests since redis-py 8.2.
"""

from __future__ import annotations

from typing import Final

from raftkv.commands.registry import Argv

_OWNED: Final = b"if redis.call('get', KEYS[1]) ~= ARGV[1] then return 0 end "
_LEFT: Final = b"""
local left = redis.call('pttl', KEYS[1])
if left < 0 then return 0 end
local wanted = tonumber(ARGV[2])
if ARGV[3] == '0' then wanted = wanted + left end
"""
_SET: Final = b"redis.call('pexpire', KEYS[1], wanted) return 1"
_SET_IF_POSITIVE: Final = b"if wanted > 0 then redis.call('pexpire', KEYS[1], wanted) end return 1"
_WANTED: Final = b"local wanted = tonumber(ARGV[2]) "

LOCK_SCRIPTS: Final = {
    b"c3f8721cbb97f72bc19e972846bd7aaf91901658": _OWNED + b"redis.call('del', KEYS[1]) return 1",
    b"a4e8783852e6b949f9ef3a97212805108459a890": _OWNED + _LEFT + _SET,
    b"f335028e570b0f7f958d558097d9857b8dd9b09b": _OWNED + _LEFT + _SET_IF_POSITIVE,
    b"1cac51482acf5858da00f6d685d68f886cd6b6b2": _OWNED + _WANTED + _SET,
    b"86adac77e1e4eac7090cbbe12386ad98a2b4124c": _OWNED + _WANTED + _SET_IF_POSITIVE,
}
_VERSION_1_ARGUMENTS: Final = {
    b"c3f8721cbb97f72bc19e972846bd7aaf91901658": 1,
    b"a4e8783852e6b949f9ef3a97212805108459a890": 3,
    b"1cac51482acf5858da00f6d685d68f886cd6b6b2": 2,
}
"""The scripts that version 1 has built in, and how many arguments each takes after its key."""
_TTL_DIGITS_MAX: Final = 12
"""Lua passes numbers of this size on without an exponent."""


def runs_in_version_1(argv: Argv) -> bool:
    """Whether this is a call that version 1's built-in functions and the scripts above execute alike.

    They differ in how they read unusual numbers and missing arguments, so only calls as redis-py makes them count.
    """
    if len(argv) < 5 or argv[0].upper() != b"EVALSHA" or argv[2] != b"1":
        return False
    if _VERSION_1_ARGUMENTS.get(argv[1].lower()) != len(argv) - 4:
        return False
    return all(ttl.isdigit() and ttl[:1] != b"0" and len(ttl) <= _TTL_DIGITS_MAX for ttl in argv[5:6])
