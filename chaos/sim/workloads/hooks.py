"""The hook workload: every write passes a hook of each phase, and a schema.

Each write adds a record to a stream, whose hook appends it to a list. The list must hold each record exactly once, also
after entries were applied again in a restart. Two further values grow with each write until a CHECK hook and a schema
refuse it, so they exceed their limits on a node that has lost the checks.
"""

from __future__ import annotations

from random import Random
from typing import Final

from chaos.sim.checkers.invariants import Violation
from chaos.sim.cluster.member import SimMember
from chaos.sim.workloads.numbered import CounterWorkload, commands_of
from raftkv.access.scripts import with_creator
from raftkv.access.users import DEFAULT_NAME
from raftkv.commands.registry import Argv

LIMIT: Final = 4
LIBRARY: Final = f"""#!lua name=workload
redis.register_function('double', function(keys, args) args[3] = tostring(2 * args[3]) return args end)
redis.register_function('is_short', function(keys) return redis.call('STRLEN', keys[1]) <= {LIMIT} end)
redis.register_function('forward', function(keys, args) redis.call('RPUSH', keys[1] .. ':seen', args[5]) end)
"""
UNBIND: Final = "HOOK.DEL double; HOOK.DEL short; HOOK.DEL forward"
BIND: Final = (
    "HOOK.ADD double hooked:*:double BEFORE double ON SET; HOOK.ADD short hooked:*:short CHECK is_short; "
    "HOOK.ADD forward hooked:*:stream AFTER forward ON XADD; "
    f'SCHEMA.SET small hooked:*:small {{"type":"integer","maximum":{LIMIT}}}'
)
WRITE: Final = (
    "SET <key>:double <n>; XADD <key>:stream * n <n>; "
    # The scripts ignore the refusals, which would otherwise count as failed writes.
    "EVAL redis.pcall('APPEND',KEYS[1],'x') 1 <key>:short; EVAL redis.pcall('INCR',KEYS[1]) 1 <key>:small"
)
READ: Final = "GET <key>:double; XLEN <key>:stream; LRANGE <key>:stream:seen 0 -1; GET <key>:short; GET <key>:small"


class HookWorkload(CounterWorkload):
    """All keys share the same hooks, which are defined again until one definition is acknowledged."""

    client_prefix = "k"
    key_prefix = b"hooked:"
    writes_per_key = 20

    def changes(self, key: bytes, number: int, _rng: Random, /) -> list[Argv]:
        commands = commands_of(WRITE, key, number)
        if any(known.floor for known in self.known.values()):
            return commands
        load = [b"FUNCTION", b"LOAD", b"REPLACE", LIBRARY.encode()]
        bind = [with_creator(argv, DEFAULT_NAME) for argv in commands_of(BIND, key)]
        return [*commands_of(UNBIND, key), load, *bind, *commands]

    def check(self, member: SimMember, key: bytes, number: int, /) -> None:
        found = [member.query(read, member.machine.stamp_ms) for read in commands_of(READ, key)]
        records, accepted = [b"%d" % record for record in range(1, number + 1)], min(number, LIMIT)
        expected = [b"%d" % (2 * number), number, records, b"x" * accepted, b"%d" % accepted]
        if found != expected:
            raise Violation("wrong hook results", f"{member.id} has {found} for {key.decode()}, and not {expected}")
