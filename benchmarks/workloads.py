"""The loads of the main table: plain commands, and two scripts as applications write them."""

from __future__ import annotations

import json
from dataclasses import dataclass
from functools import cached_property
from hashlib import sha1
from typing import Final, Protocol

from benchmarks import tools
from benchmarks.systems import FILL_WITHIN_S, Etcd, LoadedSystem
from benchmarks.tools import Sample
from benchmarks.turns import send_command, verified

KEYS: Final = 100_000
SCRIPT_KEYS: Final = 10_000
CLIENTS: Final = 50


class Workload(Protocol):
    """A load that can be repeated on a running system."""

    def prepare(self, system: LoadedSystem) -> None:
        """Store the data that the load works on."""
        ...

    def run(self, system: LoadedSystem, seconds: float) -> Sample:
        """Load the leader for ``seconds``."""
        ...


def fill(system: LoadedSystem, keys: int) -> None:
    """Write each of ``keys`` keys once."""
    verified(system, system.load("fill", clients=CLIENTS, pipeline=100, seconds=FILL_WITHIN_S, keys=keys))


@dataclass(frozen=True)
class Commands:
    """SETs or GETs of random keys."""

    clients: int
    pipeline: int = 1
    read: bool = False
    keys: int = KEYS

    def prepare(self, system: LoadedSystem) -> None:
        """Write every key. etcd starts empty, which can only help it: each put adds a revision either way."""
        if not isinstance(system, Etcd):
            fill(system, self.keys)

    def run(self, system: LoadedSystem, seconds: float) -> Sample:
        """Load the leader for ``seconds``."""
        op = "get" if self.read else system.write_op
        return system.load(op, clients=self.clients, pipeline=self.pipeline, seconds=seconds, keys=self.keys)


@dataclass(frozen=True)
class Script:
    """EVALSHA on random keys. In the commands, loadgen replaces ``__key__`` and ``__ms__``."""

    source: str
    arguments: tuple[str, ...]
    """The key, followed by ARGV."""
    reply: str
    """How each reply must begin."""
    create: tuple[str, ...]
    """The command that creates a key, so that a slow system does not meet more missing keys than a fast one."""
    created: str
    """How its reply must begin."""
    keys: int = SCRIPT_KEYS

    @cached_property
    def command(self) -> tuple[str, ...]:
        return "EVALSHA", sha1(self.source.encode(), usedforsecurity=False).hexdigest(), "1", *self.arguments

    def prepare(self, system: LoadedSystem) -> None:
        """Load the script and create every key."""
        send_command(system.port, "SCRIPT", "LOAD", self.source)
        sample = tools.resp(
            system.port,
            "fill",
            clients=CLIENTS,
            pipeline=16,
            seconds=FILL_WITHIN_S,
            keys=self.keys,
            command=self.create,
            expect=self.created,
        )
        verified(system, sample)

    def run(self, system: LoadedSystem, seconds: float) -> Sample:
        """Load the leader for ``seconds``."""
        return tools.resp(
            system.port,
            "set",
            clients=CLIENTS,
            seconds=seconds,
            keys=self.keys,
            command=self.command,
            expect=self.reply,
        )


TOKEN_BUCKET: Final = Script(
    source="""
local capacity, per_second = tonumber(ARGV[1]), tonumber(ARGV[2])
local now, cost = tonumber(ARGV[3]), tonumber(ARGV[4])
local bucket = redis.call('HMGET', KEYS[1], 'tokens', 'updated')
local tokens = tonumber(bucket[1]) or capacity
local updated = tonumber(bucket[2]) or now
tokens = math.min(capacity, tokens + math.max(0, now - updated) * per_second / 1000)
local allowed = 0
if tokens >= cost then
  tokens = tokens - cost
  allowed = 1
end
redis.call('HSET', KEYS[1], 'tokens', tokens, 'updated', now)
redis.call('PEXPIRE', KEYS[1], math.ceil(capacity / per_second * 1000))
return {allowed, math.floor(tokens)}
""",
    arguments=("bucket:__key__", "600", "1", "__ms__", "1"),
    reply="*2\r\n:",
    create=("HSET", "bucket:__key__", "tokens", "300", "updated", "__ms__"),
    created=":2\r\n",
)
"""A rate limiter. Its buckets start half full, so that they hold fractions of tokens, and expire after ten minutes."""

DOCUMENT: Final = json.dumps(
    {
        "id": 184467,
        "name": "Ada Lovelace",
        "email": "ada.lovelace@example.com",
        "active": True,
        "visits": 0,
        "last_seen": 1700000000000,
        "balance": 1234.5,
        "roles": ["reader", "editor", "billing"],
        "address": {"street": "12 St James's Square", "city": "London", "zip": "SW1Y 4JH"},
        "cart": [{"sku": "A-1001", "count": 2, "price": 19.99}, {"sku": "B-20020", "count": 1, "price": 5.25}],
        "locale": "en-GB",
        "theme": "sepia",
    },
    separators=(",", ":"),
)

CJSON: Final = Script(
    source="""
local session = cjson.decode(redis.call('GET', KEYS[1]))
session.visits = session.visits + 1
session.last_seen = tonumber(ARGV[1])
redis.call('SET', KEYS[1], cjson.encode(session))
return session.visits
""",
    arguments=("session:__key__", "__ms__"),
    reply=":",
    create=("SET", "session:__key__", DOCUMENT),
    created="+OK\r\n",
)
"""An update of two fields of a JSON document."""
