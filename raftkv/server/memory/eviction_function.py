"""Scores eviction candidates with a stored Lua function, under the policy ``function:NAME``.

Only the node that chooses victims calls the function, so it runs in an interpreter of its own, which shares nothing with
apply and sees no data. Entering Lua costs more than scoring a key, so one script scores a whole batch.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import msgspec

from raftkv.commands.registry import Context
from raftkv.commands.scripts.function_index import Function, get_function_index
from raftkv.commands.scripts.runtime import ScriptRuntime
from raftkv.errors import CommandError
from raftkv.fast import KeyTable, key_slot
from raftkv.serialization import encode_msgpack
from raftkv.store.keyspace import Keyspace
from raftkv.store.library import Library
from raftkv.store.usage import MemoryUsage
from raftkv.store.value_types.registry import value_type_of
from raftkv.versions import LATEST

BATCH_KEYS: Final = 128
BATCH_STEPS: Final = 250_000
"""The step limit of one batch, including the library's top-level code."""
RETRY_MS: Final = 10_000

# The library's code follows on the same line, so that errors have its line numbers.
_BEFORE: Final = b"""
local score
local function refuse() error("an eviction function cannot call commands", 2) end
local redis = setmetatable({call = refuse, pcall = refuse, register_function = function(name, callback)
  if type(name) == "table" then name, callback = name.function_name, name.callback end
  if name == ARGV[1] then score = callback end
end}, {__index = redis})
local server = redis
local function library(...)
""".replace(b"\n", b" ")
_AFTER: Final = b"""
end
library()
local kinds, sizes, ttls, idle_times, frequencies, db = unpack(cmsgpack.unpack(ARGV[2]))
local type, keys, scores = type, KEYS, sizes -- reusing a table saves growing one
for at = 1, #keys do
  local result = score(keys[at], kinds[at] or "string", sizes[at], ttls[at] or -1, idle_times[at], frequencies[at], db)
  if result and (type(result) ~= "number" or result ~= result) then
    return {err = "ERR it must return a number, or false to protect the key"}
  end
  scores[at] = result or false
end
return cmsgpack.pack(scores)
"""
_decode: Final = msgspec.msgpack.Decoder(list[float | bool]).decode


class EvictionFunction:
    """The function ``name`` of the stored libraries. Call :meth:`update` before using it."""

    def __init__(self, name: str, on_change: Callable[[], None]) -> None:
        """``on_change`` is called when the function has failed, and when it is about to be tried again."""
        self.name = name
        self.error = ""
        """Why the fallback policy applies, or empty while the function does."""
        self.exhausted: set[bool] = set()
        """The kinds of database (True for eventual) in which the last search found only protected keys."""
        self._on_change = on_change
        self._library = Library()
        self._runtime = self._library.runtimes[LATEST] = ScriptRuntime(LATEST, BATCH_STEPS)
        self._context = Context(Keyspace())
        self._function: Function | None = None
        self._script = b""
        self._now_ms = self._retry_ms = 0

    def update(self, libraries: dict[bytes, bytes], now_ms: int) -> None:
        """Follow a change of the libraries, and give a function that has failed another try when that is due."""
        self._now_ms = now_ms
        if libraries is not self._library.functions:
            self._library.set_functions(libraries)
            self.exhausted.clear()
            self._function = found = get_function_index(self._library, LATEST).find(self.name.encode())
            self._script = _BEFORE + found.program.code + _AFTER if found else b""
            self._set_error("" if found else "no such function; load its library with FUNCTION LOAD")
        elif self.error and self._function and now_ms >= self._retry_ms:
            self._set_error("")

    def rank(self, number: int, usage: MemoryUsage, keys: list[bytes]) -> list[tuple[float, int, bytes]]:
        """Return (score, size, key) for the unprotected ``keys`` of database ``number``, or nothing after a failure."""
        rows = []
        try:
            for at in range(0, 0 if self.error else len(keys), BATCH_KEYS):
                rows += self._rank_batch(number, usage, keys[at : at + BATCH_KEYS])
        except CommandError as error:
            self._set_error(ascii(error.message[:200])[1:-1])
        return [] if self.error else rows

    def _rank_batch(self, number: int, usage: MemoryUsage, keys: list[bytes]) -> list[tuple[float, int, bytes]]:
        assert self._function is not None
        program = self._function.program._replace(code=self._script, function=None)
        database, now_ms = usage.database, usage.database.now_ms
        sizes, idle_times, frequencies = zip(*map(usage.ledger.row, keys), strict=True)
        tables = [*map(database.bucket, map(key_slot, keys))]
        # Strings and keys without a TTL are the common cases, so they cost the least.
        kinds = [type(value) is not bytes and value_type_of(value).name for value in map(KeyTable.get, tables, keys)]
        deadlines = map(KeyTable.deadline, tables, keys) if database.expires_count else ()
        ttls = [max(at_ms - now_ms, 0) if at_ms else -1 for at_ms in deadlines]
        facts = encode_msgpack((kinds, sizes, ttls, idle_times, frequencies, number))
        argv = [b"EVAL", b"", b"", *keys, program.digest, facts]
        reply = self._runtime.run(self._context, program, argv, len(keys), None, reads=True)
        if isinstance(reply, CommandError):
            raise reply
        return [row for row in zip(_decode(reply), sizes, keys, strict=True) if row[0] is not False]

    def _set_error(self, error: str) -> None:
        self.error, self._retry_ms = error, self._now_ms + RETRY_MS
        self._on_change()
