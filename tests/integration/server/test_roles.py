"""Checks every command for every role, through every way of submitting a command.

The table is written by hand, so that it checks the declarations. It has every server command, and the data commands up
to cluster version 4. The role for a later data command follows from its flags.
"""

from __future__ import annotations

from itertools import product
from random import Random

import pytest

import raftkv.server.commands  # noqa: F401 -- fills the table
from chaos.cluster import Cluster
from raftkv.admin.connection import Connection
from raftkv.admin.resp import encode
from raftkv.commands.registry import TABLE, all_commands
from raftkv.commands.scripts.runtime import STUB_COMMANDS
from raftkv.protocol.typed import ErrorText
from raftkv.server.commands.introspection import is_container, with_subcommands
from raftkv.versions import V4
from tests.differential.groups import GROUPS
from tests.integration.conftest import SHORT_SEGMENTS, kill_cluster, wait_for_version
from tests.ports import free_layout

LEAST_ROLE = {
    "nobody": """
        auth hello quit reset
    """,
    "readonly": """
        analyze anomalies health hotkeys metrics.history raft.metrics stats suggest-ttl
        acl|cat acl|genpass acl|help acl|whoami asking bitcount bitfield_ro bitpos cget client|caching client|getname
        client|getredir client|help client|id client|info client|no-touch client|reply client|setinfo client|setname
        client|tracking client|trackinginfo cluster|countkeysinslot cluster|getkeysinslot cluster|help cluster|info
        cluster|keyslot cluster|links cluster|myid cluster|nodes cluster|shards cluster|slots command command|count
        command|docs command|getkeys command|getkeysandflags command|help command|info command|list config|help
        crdt.digest
        crdt.conflicts crdt.info crdt.status crdt.token crdt.wait dbsize discard dump echo evalsha_ro eval_ro exec
        exists expiretime fcall_ro function|dump function|help function|kill function|list function|stats geodist
        geohash geopos georadiusbymember_ro georadius_ro geosearch get getbit getrange hexists hget hgetall hkeys hlen
        hmget hrandfield hscan hstrlen hvals info keys latency|help lcs lindex llen lolwut lpos lrange memory|doctor
        memory|help memory|malloc-stats memory|purge memory|stats memory|usage mget module|help multi object|encoding
        object|freq object|help object|idletime object|refcount pexpiretime pfcount ping psubscribe pttl pubsub|channels
        pubsub|help pubsub|numpat pubsub|numsub pubsub|shardchannels pubsub|shardnumsub punsubscribe raft.alarm|help
        raft.alarm|list raft.autopilot|help raft.autopilot|status
        raft.backup|help raft.members raft.nodes raft.session|help raft.session|open raft.session|run
        raft.status raft.token raft.unwatch raft.watch randomkey read readonly readwrite role scan scard script|debug
        script|exists script|help script|kill sdiff select sentinel|ckquorum sentinel|get-master-addr-by-name
        sentinel|help sentinel|master sentinel|masters sentinel|myid sentinel|replicas sentinel|sentinels
        sentinel|slaves sinter sintercard sismember slowlog|help smembers smismember sort_ro srandmember sscan
        ssubscribe strlen subscribe substr sunion sunsubscribe time touch ttl type unsubscribe unwatch wait waitaof
        watch xgroup|help xinfo|consumers xinfo|groups xinfo|help xinfo|stream xlen xpending xrange xread xrevrange
        zcard zcount zdiff zinter zintercard zlexcount zmscore zrandmember zrange zrangebylex zrangebyscore zrank
        zrevrange zrevrangebylex zrevrangebyscore zrevrank zscan zscore zunion
        plugin.call_ro plugin.list ft.cursor|del ft.cursor|read
        raft.quarantine|help raft.quarantine|list cluster|myshardid raft.shards|help raft.shards|status raft.slots
        raft.keyspace raft.pipeline
        json.arrindex json.arrlen json.debug|help json.debug|memory json.find json.get json.index|help json.index|list
        json.mget json.objkeys json.objlen json.resp json.strlen json.type
    """,
    "readwrite": """
        crdt.restore
        delete
        append bitfield bitop blmove blmpop blpop brpop brpoplpush bzmpop bzpopmax bzpopmin cdecr cincr cincrby copy
        decr decrby del eval evalsha expire expireat fcall geoadd georadius georadiusbymember geosearchstore getdel
        getex getset hdel hincrby hincrbyfloat hmset hset hsetnx incr incrby incrbyfloat linsert lmove lmpop lpop lpush
        lpushx lrem lset ltrim mdel move mset msetnx persist pexpire pexpireat pfadd pfmerge psetex publish rename
        renamenx rpop rpoplpush rpush rpushx sadd script|load sdiffstore set setbit setex setnx setrange sinterstore
        smove sort spop spublish srem sunionstore unlink xack xadd xautoclaim xclaim xdel xgroup|create
        xgroup|createconsumer xgroup|delconsumer xgroup|destroy xgroup|setid xreadgroup xsetid xtrim zadd zdiffstore
        zincrby zinterstore zmpop zpopmax zpopmin zrangestore zrem zremrangebylex zremrangebyrank zremrangebyscore
        zunionstore
        json.arrappend json.arrinsert json.arrpop json.arrtrim json.clear json.del json.forget json.index|add
        json.index|del json.merge json.mset json.numincrby json.nummultby json.set json.strappend json.toggle
        plugin.call raft.once
    """,
    "admin": """
        clear fault|add fault|list fault|remove
        acl|deluser acl|dryrun acl|getuser acl|list acl|load acl|log acl|save acl|setuser acl|users bgrewriteaof bgsave
        client|kill client|list client|no-evict client|pause client|unblock client|unpause cluster|replicas
        cluster|slaves compact config|get config|resetstat config|rewrite config|set debug fault|cut fault|heal flushall
        flushdb function|delete function|flush function|load function|restore lastsave latency|doctor latency|graph
        latency|histogram latency|history latency|latest latency|reset migrate module|list monitor pfdebug pfselftest
        psync raft.add raft.alarm|clear raft.as raft.audit raft.backup|begin raft.backup|end raft.backup|read
        raft.promote raft.remove raft.snapshot raft.transfer replconf restore save script|flush slowlog|get slowlog|len
        slowlog|reset swapdb sync
        plugin.delete plugin.load raft.abort raft.past raft.quarantine|clear raft.repair raft.secrets raft.verify
        raft.autopilot|members raft.autopilot|off raft.autopilot|restart raft.backup|pause
        raft.backup|hold raft.shards|add raft.shards|cancel raft.shards|move raft.shards|rebalance raft.shards|remove
        raft.shards|autopilot raft.shards|eventual raft.shards|place raft.shards|recover raft.shards|unplace
    """,
}
"""The least privileged role that may run each command. Roles listed later may run it too."""
ROLES = list(LEAST_ROLE)
TOKEN = "7" * 64
COMMANDS = [command for command in with_subcommands(all_commands()) if not is_container(command)]
DATA = [command for command in COMMANDS if command.scope == "data"]
DISRUPTIVE = {
    "raft.transfer",
    "pfselftest",
    "psync",
    "save",
    "bgsave",
    "bgrewriteaof",
    "compact",
    "raft.snapshot",
    "raft.backup|begin",
}
"""Commands with side effects. They are sent only by roles that may not run them, or in discarded transactions."""
CALL = "return redis.call(unpack(ARGV))"


def is_listed(command):
    return command.scope != "data" or command.version <= V4


def least_role(command):
    if is_listed(command):
        return next(role for role in ROLES if command.wire_name in LEAST_ROLE[role].split())
    if not command.flags.isdisjoint({"admin", "dangerous"}):
        return "admin"
    return "readwrite" if command.write else "readonly"


def may(role, command):
    return ROLES.index(role) >= ROLES.index(least_role(command))


def minimal_argv(command):
    """Return the command with the fewest arguments, none of them numeric, so that it neither blocks nor connects."""
    name = command.full_name.split()
    if command.name == "RUN":
        return [*name, "x", "x", "x", "PING"]
    return name + ["x"] * (abs(command.arity) - len(name))


def is_refused(reply):
    return isinstance(reply, ErrorText) and reply.startswith(
        ("NOPERM", "NOAUTH Auth", "ERR The user executing the script")
    )


def with_a_user_per_role(folder, nodes):
    made = Cluster(free_layout(nodes, folder), **SHORT_SEGMENTS, requirepass="root", fsync="no", eventual=9)
    try:
        made.start_all()
        made.wait_ready()
        wait_for_version(made)
        with made.connect(0) as root:
            for role in ROLES[1:]:
                root.request("ACL", "SETUSER", role, "on", f">{TOKEN}", f"role:{role}")
        yield made
    finally:
        kill_cluster(made)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    yield from with_a_user_per_role(tmp_path_factory.mktemp("roles"), 3)


@pytest.fixture(scope="module")
def alone(tmp_path_factory):
    """One node, for the checks in which no command is forwarded."""
    yield from with_a_user_per_role(tmp_path_factory.mktemp("roles"), 1)


def connect(cluster, place, role, database=0):
    connection = Connection(*cluster.members[place].client, timeout_s=30)
    if role != "nobody":
        connection.handshake(user=role, password=TOKEN, database=str(database))
    return connection


def pipelined(connection, rows):
    connection.send(b"".join(map(encode, rows)))
    return [connection.read() for _ in rows]


# ---------------------------------------------------------------- ways to submit commands and collect the replies
def one_by_one(connection, rows):
    return [connection.call(*words) for words in rows]


def inline(connection, rows):
    connection.send("".join(" ".join(words).title() + "\r\n" for words in rows).encode())
    return [connection.read() for _ in rows]


def behind_a_read(connection, rows):
    return [pipelined(connection, [["GET", "x"], words])[1] for words in rows]


def in_transactions(connection, rows):
    replies = pipelined(connection, [item for words in rows for item in (["MULTI"], words, ["EXEC"])])
    assert all(
        is_refused(last) or last.startswith("EXECABORT")
        for item, last in zip(replies[1::3], replies[2::3], strict=True)
        if is_refused(item)
    )
    return replies[1::3]


def in_a_session(connection, rows):
    session = connection.call("RAFT.SESSION", "OPEN")
    return pipelined(
        connection, [["RAFT.SESSION", "RUN", session, at + 1, at, *words] for at, words in enumerate(rows)]
    )


def test_the_table_has_every_command_once():
    assert sorted(" ".join(LEAST_ROLE.values()).split()) == sorted(
        command.wire_name for command in COMMANDS if is_listed(command)
    )


def check(role, commands, replies):
    assert {
        item.wire_name: reply
        for item, reply in zip(commands, replies, strict=True)
        if is_refused(reply) == may(role, item)
    } == {}


def harmless(role, commands):
    return [command for command in commands if not (command.wire_name in DISRUPTIVE and may(role, command))]


FIRST_COMBINATIONS = {
    ("leader", "readonly"),
    ("eventual", "readonly"),
    ("eventual", "admin"),
    ("follower", "readwrite"),
}
"""CI runs every role, and a role that is refused some commands on every path."""


@pytest.mark.parametrize(
    ("where", "role"),
    [
        pytest.param(*pair, marks=() if pair in FIRST_COMBINATIONS else pytest.mark.soak)
        for pair in product(("leader", "eventual", "follower"), ROLES[1:])
    ],
)
def test_data_commands(request, role, where):
    cluster = request.getfixturevalue("cluster" if where == "follower" else "alone")
    place = cluster.follower() if where == "follower" else 0
    with connect(cluster, place, role, 9 * (where == "eventual")) as connection:
        commands = harmless(role, DATA)
        for way in (one_by_one, pipelined, inline, behind_a_read, in_transactions, in_a_session):
            check(role, commands, way(connection, list(map(minimal_argv, commands))))
        called = [command for command in commands if not ("noscript" in command.flags or command.parent == "CLUSTER")]
        called += [TABLE[name] for name in STUB_COMMANDS]
        scripts = [["EVAL_RO" if role == "readonly" else "EVAL", CALL, 0, *minimal_argv(item)] for item in called]
        for way in (pipelined, in_a_session):
            check(role, called, way(connection, scripts))
        # One refusal, such as that of SETNX in an eventual database, would discard a transaction of all scripts.
        results = pipelined(connection, [item for words in scripts for item in (["MULTI"], words, ["EXEC"])])[2::3]
        check(role, called, [result[0] if isinstance(result, list) else result for result in results])


def test_unauthenticated_clients_run_no_data_command(cluster):
    with connect(cluster, cluster.follower(), "nobody") as connection:
        for way in (one_by_one, pipelined, inline, behind_a_read, in_transactions):
            check("nobody", DATA, way(connection, list(map(minimal_argv, DATA))))


@pytest.mark.parametrize("role", ROLES)
def test_server_commands(cluster, role):
    place, commands = cluster.follower(), [command for command in COMMANDS if command.scope == "server"]

    def on_a_new_connection(*rows):
        with connect(cluster, place, role) as connection:
            return pipelined(connection, rows)[-1]

    check(
        role, harmless(role, commands), [on_a_new_connection(minimal_argv(item)) for item in harmless(role, commands)]
    )
    check(role, commands, [on_a_new_connection(["MULTI"], minimal_argv(command)) for command in commands])


def test_readonly_user_cannot_change_the_state(cluster):
    """The check uses the state digest, which is independent of command flags and categories."""
    rows = [argv for group in GROUPS for argv in group.generate(Random(1), 60) if argv[0].upper() != b"SELECT"]
    with cluster.connect(cluster.leader()) as root:
        pipelined(
            root,
            [
                ["MULTI"],
                *[row for row in rows if not isinstance(root.call("ACL", "DRYRUN", "default", *row), ErrorText)],
                ["EXEC"],
            ],
        )
        assert pipelined(root, [["PERSIST", key] for key in root.request("KEYS", "*")])
        root.request("SET", "last", "1")
    before = cluster.wait_converged()
    rows = [argv for argv in rows if b"BLOCK" not in map(bytes.upper, argv)]
    with connect(cluster, cluster.follower(), "readonly") as reader:
        for way in (one_by_one, pipelined, in_transactions, in_a_session):
            way(reader, rows)
        in_a_session(reader, [["EVAL_RO", CALL, 0, *argv] for argv in rows])
    assert cluster.wait_converged() == before
