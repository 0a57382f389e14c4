"""Oracle: with one writer, an eventual database replies exactly like a linearizable database, on every node."""

from __future__ import annotations

from random import Random
from tempfile import TemporaryDirectory

from chaos.sim.variants.eventual import DATABASE, EventualSimulation, Node, plain
from raftkv.commands.registry import Context
from raftkv.eventual.disk_format import dump, load
from raftkv.machine.runner import Runner
from raftkv.protocol.encoder import encode_commands
from raftkv.store.keyspace import Keyspace
from tests.simulation.stored import line
from tests.unit.server.test_eventual_fence import Raft

TEMPLATES = {
    "string": """
        SET K V; SET K N; SET K V PX T; SET K N PX T; SET K N KEEPTTL; SET K V XX GET; SETNX K N; SETEX K 2 V; PSETEX K T N;
        GETSET K V; GETDEL K; GETEX K PX T; GETEX K PERSIST; MSET K V K N; MSETNX K V K N; APPEND K N; SETRANGE K 1 N;
        INCR K; DECR K; INCRBY K N; DECRBY K N; INCRBYFLOAT K F; SETBIT K 6 1; BITFIELD K INCRBY u4 4 1; BITOP OR K K K;
        SET K V IFNE V; MSETEX 2 K V K N PX T; DELEX K; DELEX K IFEQ V; DELIFEQ K V; DIGEST K; BITOP ONE K K K;
        INCREX K BYINT N PX T; INCREX K BYFLOAT F PERSIST; INCREX K UBOUND N SATURATE PX T ENX;
        PFADD K V; PFMERGE K K; PFDEBUG TODENSE K; PFCOUNT K; GET K; MGET K K; STRLEN K; GETRANGE K 0 1""",
    "hash": """
        HSET K V N; HSET K V N V F V N V N; HMSET K V V; HSETNX K V N; HDEL K V; HDEL K V V V; HINCRBY K V N;
        HINCRBYFLOAT K V F; HGET K V; HMGET K V V; HLEN K; HEXISTS K V; HGETDEL K FIELDS 2 V V;
        HSETEX K FXX FIELDS 1 V N; HSETEX K KEEPTTL FIELDS 2 V N V N; HGETEX K PERSIST FIELDS 1 V; HPERSIST K FIELDS 1 V""",
    "set": """
        SADD K V; SADD K V V V V; SADD K MANY; SREM K V; SREM K V V V; SMOVE K K V; SPOP K 100; SUNIONSTORE K K K;
        SINTERSTORE K K K; SDIFFSTORE K K K; SCARD K; SISMEMBER K V; SINTERCARD 2 K K; SORT K ALPHA""",
    "zset": """
        ZADD K F V; ZADD K N V N V N V N V; ZADD K GT CH N V; ZADD K NX N V; ZADD K INCR F V; ZADD K XX INCR N V; ZINCRBY K F V;
        ZREM K V V; ZPOPMIN K; ZPOPMAX K 2; ZMPOP 2 K K MIN; ZREMRANGEBYRANK K I I; ZREMRANGEBYSCORE K N N;
        ZREMRANGEBYLEX K - +; ZUNIONSTORE K 2 K K; ZINTERSTORE K 2 K K; ZDIFFSTORE K 2 K K; ZRANGESTORE K K I I;
        GEOADD K 13 52 V; GEOSEARCHSTORE K K FROMLONLAT 13 52 BYRADIUS 9 KM; GEORADIUS K 13 52 9 KM STORE K;
        GEORADIUSBYMEMBER K V 9 KM STOREDIST K; ZRANGE K 0 -1 WITHSCORES; ZSCORE K V; ZRANK K V""",
    "list": """
        RPUSH K V; RPUSH K V V V V; RPUSH K MANY; LPUSH K V V; LPUSHX K V; RPUSHX K V; LPOP K; RPOP K 2; LMPOP 2 K K LEFT;
        LSET K I V; LINSERT K BEFORE V V; LINSERT K AFTER V V; LREM K 0 V; LREM K I V; LTRIM K I I; LMOVE K K LEFT RIGHT;
        RPOPLPUSH K K; SORT K ALPHA STORE K; LRANGE K 0 -1; LPOS K V; LINDEX K I""",
    "key": """
        PEXPIRE K T; PEXPIRE K T; PEXPIRE K T GT; PEXPIRE K T NX; EXPIRE K 100; EXPIRE K N; EXPIREAT K 2000000000;
        PEXPIREAT K 2000000000001; PERSIST K; DEL K; UNLINK K K; DELETE K; MDEL K; RENAME K K; RENAMENX K K;
        COPY K K REPLACE; EVAL RESTORING 2 K K T; PTTL K; EXISTS K K; TYPE K""",
    "database": "FLUSHDB; FLUSHALL; CLEAR",
}
"""Command templates by group. Each placeholder from PLACEHOLDERS is replaced by a random choice."""
READS = {
    "string": "BITCOUNT K; BITFIELD_RO K GET u4 4; BITPOS K 1; GETBIT K 6; LCS K K; SUBSTR K 0 1",
    "hash": """
        HGETALL K; HKEYS K; HVALS K; HSTRLEN K V; HRANDFIELD K 100; HSCAN K 0 COUNT 100; HTTL K FIELDS 1 V;
        HPTTL K FIELDS 1 V; HEXPIRETIME K FIELDS 1 V; HPEXPIRETIME K FIELDS 1 V""",
    "set": "SMEMBERS K; SMISMEMBER K V V; SDIFF K K; SINTER K K; SUNION K K; SRANDMEMBER K 100; SSCAN K 0 COUNT 100",
    "zset": """
        ZCARD K; ZCOUNT K N N; ZDIFF 2 K K; ZINTER 2 K K; ZUNION 2 K K WITHSCORES; ZINTERCARD 2 K K; ZLEXCOUNT K - +;
        ZMSCORE K V V; ZRANDMEMBER K 100; ZRANGEBYLEX K - +; ZRANGEBYSCORE K N N; ZREVRANGE K I I; ZREVRANGEBYLEX K + -;
        ZREVRANGEBYSCORE K N N; ZREVRANK K V; ZSCAN K 0 COUNT 100; GEODIST K V V; GEOHASH K V; GEOPOS K V;
        GEORADIUS_RO K 13 52 9 KM; GEORADIUSBYMEMBER_RO K V 9 KM; GEOSEARCH K FROMLONLAT 13 52 BYRADIUS 9 KM""",
    "list": "LLEN K; SORT_RO K ALPHA",
    "key": "TTL K; EXPIRETIME K; PEXPIRETIME K; TOUCH K K; KEYS *",
}
"""Reads sent to every node at the end. Replies are compared unordered, as nodes order sets and hashes differently."""
COMMANDS = {group: [part.split() for part in text.split(";")] for group, text in TEMPLATES.items()}
PLACEHOLDERS = {
    "K": ("a", "a", "b", "{a}c"),
    "V": ("v", "w", "x", "yy", "zz"),
    "N": ("0", "1", "2", "-3", "10"),
    "F": ("0.1", "-2.5", "1e2", "3", "-0", "inf", "1e308", "0x10", "1e4500"),
    "I": ("0", "1", "2", "-1", "-2"),
    "T": ("20", "150", "5000", "900000"),
    "RESTORING": ("return redis.call('RESTORE', KEYS[2], ARGV[1], redis.call('DUMP', KEYS[1]) or '', 'REPLACE')",),
}
NAMES = ("n1", "n2", "n3")
SCRIPT = """
local replies, at = {}, 1
while at <= #ARGV do
    local count = tonumber(ARGV[at])
    replies[#replies + 1] = redis.%s(unpack(ARGV, at + 1, at + count))
    at = at + count + 1
end
return replies"""


def _swarm(random):
    """Pick a subset of commands and values for one seed (swarm testing), which makes rare sequences far more likely."""
    kinds = random.sample(("string", "hash", "set", "zset", "list"), random.choice((1, 1, 2)))
    templates = [item for kind in kinds for item in random.sample(COMMANDS[kind], len(COMMANDS[kind]) * 2 // 3)]
    templates += random.sample(COMMANDS["key"], 6) + random.sample(COMMANDS["database"], random.random() < 0.2)
    return templates, random.choice((2, 3, 5)), random.choice((1, 4))


def _choices(values, keys):
    return PLACEHOLDERS | {"V": PLACEHOLDERS["V"][:values], "K": PLACEHOLDERS["K"][:keys]}


def _command(random, templates, choices):
    words = []
    for word in random.choice(templates):
        words += map(str, range(20)) if word == "MANY" else [random.choice(choices.get(word, (word,)))]
    return [word.encode() for word in words]


def _request(random, swarm):
    """Draw a request: how its commands are sent, and the commands."""
    commands = [_command(random, *swarm) for _ in range(random.choice((1, 1, 2, 3, 6)))]
    mode = random.choice(("pipeline", "transaction", "script"))
    if any(argv[0] == b"SPOP" for argv in commands):  # its reply is in no particular order
        return "transaction", commands
    return (random.choice(("call", "pcall")) if mode == "script" else mode), commands


def _execute(keyspace, runner, mode, commands):
    if mode in {"call", "pcall"}:
        words = [word for argv in commands for word in (b"%d" % len(argv), *argv)]
        commands = [[b"EVAL", (SCRIPT % mode).encode(), b"0", *words]]
    context = Context(keyspace, DATABASE, 1, Random(1), runner if keyspace.local else None)
    if mode == "pipeline":
        return runner.run_encoded(context, encode_commands(commands), len(commands), 3, 1 << 20).replies
    replies = (runner.run_transaction if mode == "transaction" and keyspace.local else runner.run)(context, commands)
    return [
        sorted(reply) if argv[0] == b"SPOP" and isinstance(reply, list) else repr(reply)
        for argv, reply in zip(commands, replies, strict=True)
    ]


def _unordered(reply):
    if isinstance(reply, dict):
        reply = list(reply.items())
    return sorted(map(repr, map(_unordered, reply))) if isinstance(reply, list | set | frozenset) else repr(reply)


def _assert_reads(node, keyspace, choices, seed):
    random = Random(seed)
    keyspace.now_ms = node.store.clock.now_ms
    for template in ";".join(READS.values()).split(";"):
        argv = _command(random, [template.split()], choices)
        (wanted,) = Runner().run(Context(keyspace, DATABASE, 1, Random(1)), [argv])
        got = node.run(*argv)
        assert _unordered(got) == _unordered(wanted), f"a read differs: seed {seed}, {argv}: {got} != {wanted}"


def removed_member_writes(random):
    """Return whether a removed member accepts a write later, perhaps after a restart. The production fence decides."""
    with TemporaryDirectory() as directory:
        raft = Raft(directory)  # partitioned before the removal reached its log: it still believes it is a member
        fence = raft.start()
        fence.announce_removal()
        if random.random() < 0.5:
            fence = raft.start()
        raft.wait(fence, random.choice((0, 60, 3600)))
        return fence.refusal() is None


def _faults(random):
    """Draw the fault that follows a request, if any."""
    chance, (a, b) = random.random(), random.sample(NAMES, 2)
    if chance < 0.05:
        return [line("sever", a, b)]
    if chance < 0.1:
        return [line("heal", a, b)]
    if chance < 0.13:
        return [line("restart", a)]
    if chance < 0.14:
        return [line("replace", a, b, fence_seed=random.randrange(1000))]
    return [line("write_at", a)] if chance < 0.16 else []


def drain(world):
    """Connect all members and wait until they have applied the same operations.

    A version vector advances when the merge of a full sync begins, so the merges must also have finished.
    """
    for _ in range(500):
        world.settle(0.02)
        seen = world.members["n1"].store.seen
        if all(member.store.seen == seen and not member.exchange._applying for member in world.members.values()):
            return
    raise AssertionError("the members do not converge")


def single_writer_history(seed, form, requests=120):
    """Generate the requests and faults of a history."""
    random, fault_random = Random(seed), Random(f"{seed}/faults")
    threshold = random.choice((3, 10_000))
    templates, values, keys = _swarm(random)
    lines = [line("cluster", seed=seed, form=form, drain_threshold=threshold, values=values, keys=keys)]
    for _ in range(requests):
        mode, commands = _request(random, (templates, _choices(values, keys)))
        lines.append(line(mode, *commands, pause_s=random.choice((0.005, 0.005, 0.05))))
        lines += _faults(fault_random)
    return lines


def check_single_writer(lines):
    """Run a history. Raise AssertionError, with the seed and the last requests, at the first difference.

    The writer changes only when every node has all its writes.
    """
    (_, _, cluster), *steps = lines
    seed, form = cluster["seed"], cluster["form"]
    world = EventualSimulation(seed, form=form, drain_threshold=cluster["drain_threshold"], drain_delay_s=0.01)
    keyspace, runner, writer, history = Keyspace(), Runner(), "n1", []

    def assert_shows(node):
        keyspace.now_ms, database = world.wall.ms, keyspace[DATABASE]
        for key in {word.encode() for word in PLACEHOLDERS["K"]}:
            node.store.keyspace.now_ms = world.wall.ms
            got, wanted = (
                repr((database.get(key) is not None and plain(database.get(key)), database.expire_at(key)))
                for database in (node.store.views[DATABASE], database)
            )
            assert got == wanted, (
                f"a value differs: seed {seed}, format {form}, key {key}: {got} != {wanted} after {history[-4:]}"
            )

    def send(mode, commands):
        node = world.members[writer]
        history.append((mode, [b" ".join(argv)[-150:] for argv in commands]))
        keyspace.now_ms = node.store.keyspace.now_ms = node.store.clock.now_ms
        got = _execute(node.store.keyspace, node.runner, mode, commands)
        node.runner.finish(DATABASE)
        wanted = _execute(keyspace, runner, mode, commands)
        assert got == wanted, f"a reply differs: seed {seed}, format {form}: {got} != {wanted} after {history[-4:]}"

    for action, args, options in steps:
        if action == "sever":
            world.sever(*args)
        elif action == "heal":
            world.heal(*args)
        elif action == "restart":
            world.crash(*args, lost=(0,))
        elif action == "write_at":
            drain(world)
            (writer,) = args
        elif action == "replace":
            leaving, heir = args
            if leaving == writer:
                drain(world)  # a member that leaves hands over what it has
                writer = heir
            world.replace(leaving)
            if removed_member_writes(Random(options["fence_seed"])):
                _execute(keyspace, runner, "transaction", [[b"SET", b"a", b"written at a removed member"]])
        else:
            send(action, [list(argv) for argv in args])
            world.step(options["pause_s"])
        assert_shows(world.members[writer])
    drain(world)
    for name in world.names:
        assert_shows(world.members[name])
        _assert_reads(world.members[name], keyspace, _choices(cluster["values"], cluster["keys"]), seed)
        restored = Node(world.wall)
        load(restored.store, dump(world.members[name].store))
        assert_shows(restored)
        world.crash(name, lost=(0,))
        assert_shows(world.members[name])
