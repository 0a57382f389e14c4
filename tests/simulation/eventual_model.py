"""Oracle: an executable model of the conflict rules in docs/guides/eventual.md, and a driver that compares members with it.

The model shares no code with the product. A node is the set of updates it has received. An update creates facts and
removes facts that its node could see. A key's visible value is a function of the facts that remain.
"""

from __future__ import annotations

import math
from itertools import count
from random import Random
from typing import NamedTuple

from chaos.sim.variants.eventual import BEGAN_MS, DATABASE, EventualSimulation, plain
from tests.simulation.eventual_single_writer import NAMES, SCRIPT, drain, removed_member_writes
from tests.simulation.stored import line

KINDS = {
    "INCRBY": "string",
    "APPEND": "string",
    "HSET": "hash",
    "HINCRBY": "hash",
    "HDEL": "hash",
    "SADD": "set",
    "SREM": "set",
    "ZADD": "zset",
    "ZINCRBY": "zset",
    "ZREM": "zset",
    "RPUSH": "list",
    "LPUSH": "list",
    "LPOP": "list",
    "LREM": "list",
}
"""The type that a command needs at its key."""


class Fact(NamedTuple):
    time: int
    what: str
    """The kind of fact: write, add, birth (a container was created) or ttl."""
    kind: str = ""
    element: object = ""
    value: object = None
    source: object = None
    """For add: the replica ID and the time of its first surviving add. For ttl: the identity of the value."""


class Key:
    """The model of one key on one node."""

    def __init__(self, clock):
        self.clock, self.created, self.removed = clock, set(), set()

    def facts(self, *what):
        return sorted(item for item in self.created - self.removed if not what or item.what in what)

    def put(self, *fields):
        self.created.add(Fact(next(self.clock), *fields))

    # ---------------------------------------------------------------- the rules
    @property
    def kind(self):
        """The visible type, which is the type of the newest write."""
        return next((fact.kind for fact in reversed(self.facts("write", "add"))), None)

    def cell(self, element):
        return [fact for fact in self.facts("write", "add") if (fact.kind, fact.element) == (self.kind, element)]

    def elements(self):
        """Return each element's value: the newest write plus all increments that no write or delete has observed."""
        shown = {}
        for element in sorted({fact.element for fact in self.facts("write", "add") if fact.kind == self.kind}):
            writes = [item.value for item in self.cell(element) if item.what == "write"]
            adds = [item.value for item in self.cell(element) if item.what == "add"]
            shown[element] = sum(adds, writes[-1] if writes else 0) if adds else writes[-1]
        return shown

    def identity(self):
        strings = [fact for fact in self.facts("write", "add") if fact.kind == "string"]
        return frozenset(item.source or item.time for item in strings + self.facts("birth"))

    def deadline(self):
        """Return the expiry time. The longest TTL wins, unless the value was replaced by a value without one."""
        ttls = self.facts("ttl")
        known = {item for ttl in ttls for item in ttl.source}
        if any(fact.kind == "string" and fact.time not in known for fact in self.facts("write")):
            return None
        outlived_a_delete = not self.facts("birth") and any(
            fact.kind != "string" for fact in self.facts("write", "add")
        )
        if not ttls or not (known & self.identity() or outlived_a_delete):
            return None
        longest = max(ttl.value for ttl in ttls)
        return None if longest == math.inf else longest

    # ---------------------------------------------------------------- commands
    def run(self, replica, name, *args):
        kind, before, deadline = self.kind, self.elements(), self.deadline()
        if name == "SET" or (name == "APPEND" and kind in (None, "string")):
            value = args[0] if name == "SET" else int(f"{before.get('', '')}{args[0]}")
            self.removed |= set(self.facts())
            self.put("write", "string", "", value)
            if at := deadline if name == "APPEND" else args[2:] and args[2]:
                self.put("ttl", "string", "", at, self.identity())
        elif name == "DEL" and kind:
            self.removed |= set(self.facts())
        elif (name == "PEXPIREAT" and kind) or (name == "PERSIST" and deadline):
            self.drop_hidden(kind)
            self.set_deadline(args[0] if args else math.inf)
        elif name in KINDS and kind in (None, KINDS[name]):
            self.edit(replica, name, args, before, deadline)

    def edit(self, replica, name, args, before, deadline):
        kind = KINDS[name]
        if name in ("HDEL", "SREM", "ZREM", "LPOP", "LREM"):
            gone = [item for item, value in before.items() if (value if name == "LREM" else item) in args[-1:]]
            gone = list(before)[:1] if name == "LPOP" else gone
            if not gone:
                return
            self.drop_hidden(kind)
            self.removed |= {fact for element in gone for fact in self.cell(element)}
            if len(gone) == len(before):  # the TTL stays for elements that other nodes are adding
                self.removed |= set(self.facts("birth"))
                return
        else:
            self.drop_hidden(kind)
            if not before:
                self.removed |= set(self.facts())
                deadline = None
                if kind != "string":
                    self.put("birth")
            self.write(replica, name, args)
        if self.deadline() != deadline:  # an edit never changes the TTL on its own node
            self.set_deadline(deadline or math.inf)

    def write(self, replica, name, args):
        kind = KINDS[name]
        args = args[::-1] if kind == "zset" else ("", *args) if kind == "string" else args
        if kind == "list":
            left = name == "LPUSH" and self.kind  # later pushes lie further out; the first one counts as on the right
            self.put("write", kind, next(self.clock) * (-1 if left else 1), args[0])
        elif "INCR" in name:
            runs = [item.source for item in self.cell(args[0]) if item.what == "add" and item.source[0] == replica]
            self.put("add", kind, args[0], args[1], runs[0] if runs else (replica, next(self.clock)))
        else:
            self.removed |= set(self.cell(args[0]))
            self.put("write", kind, args[0], args[-1])

    def drop_hidden(self, kind):
        """Remove the losing type, as the next write does, along with the TTL that a string was written with."""
        self.removed |= {fact for fact in self.facts() if fact.kind not in ("", kind)}
        if kind == "string":
            self.removed |= set(self.facts("birth"))

    def set_deadline(self, at):
        self.removed |= set(self.facts("ttl"))
        self.put("ttl", "", "", at, self.identity())

    def shown(self):
        """Return the visible value and deadline in the form of ``Node.content``."""
        kind, elements = self.kind, self.elements()
        text = {str(element).encode(): str(value).encode() for element, value in elements.items()}
        value = {
            "string": lambda: text[b""],
            "hash": lambda: sorted(text.items()),
            "set": lambda: sorted(text),
            "zset": lambda: sorted(((item, float(score)) for item, score in text.items()), key=lambda item: item[::-1]),
            "list": lambda: list(text.values()),
        }
        return kind and ((kind, value[kind]()), self.deadline())


def _commands(random, kinds, unique):
    """Draw one command or a transaction. Values and deadlines are unique, so winners and losers are distinguishable."""
    element, number, at = random.choice("xyz"), next(unique), BEGAN_MS + 10**8 + random.randrange(10**8)
    choices = {
        "string": [("SET", number), ("SET", number, "PXAT", at), ("INCRBY", number), ("INCRBY", 1), ("APPEND", 1)],
        "hash": [("HSET", element, number), ("HSET", element, number), ("HINCRBY", element, number), ("HDEL", element)],
        "set": [("SADD", element), ("SADD", element), ("SREM", element)],
        "zset": [
            ("ZADD", number + random.randrange(1, 1 << 16) / (1 << 16), element),
            ("ZINCRBY", number, element),
            ("ZREM", element),
        ],
        "list": [("RPUSH", element), ("LPUSH", element), ("LPOP",), ("LREM", 0, element)],
    }
    kind = random.choice(kinds)
    edit, chance = random.choice(choices[kind]), random.random()
    if chance < 0.3:
        return [
            random.choice((("PEXPIREAT", at), ("PEXPIREAT", at), ("PEXPIREAT", at), ("PERSIST",), ("DEL",), ("DEL",)))
        ]
    if chance < 0.4 and kind == "list":
        return [("RPUSH", "kept"), ("LREM", 0, element)]
    return [edit, ("PEXPIREAT", at)] if chance < 0.4 and kind != "string" else [edit]


def _send(member, commands, *, scripted):
    argvs = [(name, "k", *args) for name, *args in commands]
    if scripted:
        argvs = [("EVAL", SCRIPT % "pcall", 0, *(word for argv in argvs for word in (len(argv), *argv)))]
    member.transaction(argvs)


def _sync(world, a, b):
    """Let exactly these two members exchange everything."""
    world.heal(a, b)
    for _ in range(2000):
        world.step()
        if world.members[a].store.seen == world.members[b].store.seen:
            world.sever(a, b)
            return
    raise AssertionError(f"{a} and {b} do not converge")


def model_history(seed, steps=60):
    """Generate the writes, exchanges and faults of a history."""
    random, unique = Random(seed), count(1000, 1000)
    lines = [line("cluster", seed=seed, drain_threshold=random.choice((2, 10_000)))]
    kinds = random.sample(("string", "hash", "set", "zset", "list"), random.choice((1, 1, 1, 2)))
    for step in range(steps, -1, -1):
        chance, (a, b) = random.random(), random.sample(NAMES, 2)
        if chance < 0.08 or not step:
            lines.append(line("sync_all", random.choice((0, 0.7))))  # long enough for tombstones to be collected
        elif chance < 0.1:
            lines.append(line("replace", a, b, fence_seed=seed + step))
        elif chance < 0.25:
            lines.append(line("sync", a, b))
        elif chance < 0.29:
            lines.append(line("restart", a))
        else:
            lines.append(line("write", a, *_commands(random, kinds, unique), scripted=step % 3 == 0))
    return lines


def check_against_model(lines):
    """Run a history. Raise AssertionError, with the seed and the history, at the first difference."""
    (_, _, cluster), *steps = lines
    seed, clock = cluster["seed"], count(1)
    world = EventualSimulation(seed, drain_threshold=cluster["drain_threshold"], drain_delay_s=0.005)
    models, history = {name: Key(clock) for name in world.names}, []

    def merge(*names):
        for name in names:
            models[name].created = set().union(*(models[name].created for name in names))
            models[name].removed = set().union(*(models[name].removed for name in names))
        for link in world.links:
            world.sever(*link)

    merge()
    for step in steps:
        history.append(str(step))
        if step.name == "sync_all":
            drain(world)
            world.settle(*step.args)
            merge(*world.names)
        elif step.name in {"sync", "replace"}:
            a, b = step.args
            _sync(world, a, b)
            merge(a, b)
            if step.name == "replace":
                world.replace(a)
                models[a] = Key(clock)
                if removed_member_writes(Random(step.options["fence_seed"])):
                    models[b].run(b"removed", "SET", -1)  # acknowledged, so the members must have it
        elif step.name == "restart":
            world.crash(*step.args, lost=(0,))
        else:
            a, *commands = step.args
            _send(world.members[a], commands, **step.options)
            for args in commands:
                models[a].run(world.members[a].store.clock.replica, *args)
        world.step()
        for name, member in world.members.items():
            view = member.store.views[DATABASE]
            got = view.raw(b"k") and (plain(view.raw(b"k")), view.expiries.get(b"k"))
            wanted = models[name].shown()
            assert got == wanted, f"a value differs: seed {seed}, {name}: {got} != {wanted} after\n" + "\n".join(
                history
            )
