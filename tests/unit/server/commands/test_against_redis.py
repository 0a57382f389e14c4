"""Compares the deterministic replies and the declarations of server commands with redis-server's.

Each line is sent on a fresh connection to both sides. Deliberate differences are listed with their reasons.
"""

from __future__ import annotations

import shutil
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator

import hiredis
import pytest

from raftkv.commands.registry import all_commands
from raftkv.commands.unsupported import UNSUPPORTED
from raftkv.errors import RaftKVError
from raftkv.protocol.encoder import encode, encode_command
from raftkv.server.commands.introspection import info_entry, is_container, with_subcommands
from tests.ports import free_ports

pytestmark = [
    pytest.mark.integration,
    pytest.mark.extended,
    pytest.mark.skipif(shutil.which("redis-server") is None, reason="redis-server is not installed"),
]

LINES = """
PING | PING a | PING a b | ECHO a | ECHO | SELECT 3 | SELECT x | SELECT 16 | SELECT -1 | SELECT 99999999999 | QUIT | RESET
AUTH a | AUTH a b | AUTH default x | AUTH a b c | HELLO 4 | HELLO x | HELLO 3 foo | HELLO 3 SETNAME | HELLO 3 AUTH a b
MULTI | DISCARD | EXEC | UNWATCH | WATCH
CLIENT NOPE | CLIENT | CLIENT GETNAME | CLIENT SETNAME a | CLIENT SETNAME | CLIENT GETREDIR | CLIENT TRACKINGINFO
CLIENT TRACKING ON FOO | CLIENT TRACKING FOO | CLIENT TRACKING ON PREFIX a | CLIENT TRACKING ON BCAST OPTIN | CLIENT TRACKING OFF
CLIENT TRACKING ON OPTIN OPTOUT | CLIENT TRACKING ON BCAST PREFIX a PREFIX ab | CLIENT TRACKING ON REDIRECT 99999 | CLIENT CACHING YES
CLIENT TRACKING ON REDIRECT x | CLIENT CACHING FOO | PUBSUB NUMSUB a | PUBSUB NOPE
PUBSUB CHANNELS | PUBSUB NUMPAT | PUBLISH a b | SPUBLISH a b | UNSUBSCRIBE | PUNSUBSCRIBE a | SUNSUBSCRIBE | SUBSCRIBE a | SUBSCRIBE
CLIENT NO-EVICT ON | CLIENT NO-EVICT foo | CLIENT REPLY ON | CLIENT REPLY foo
CLIENT PAUSE x | CLIENT PAUSE -1 | CLIENT PAUSE 0 foo | CLIENT PAUSE 0 | CLIENT UNPAUSE
CLIENT LIST TYPE foo | CLIENT LIST TYPE replica | CLIENT LIST ID | CLIENT LIST ID x | CLIENT LIST foo bar
CLIENT KILL | CLIENT KILL x | CLIENT KILL ID 0 | CLIENT KILL ID 9999 | CLIENT KILL TYPE foo | CLIENT KILL SKIPME foo
CLIENT KILL USER nouser | CLIENT KILL foo bar baz | CLIENT KILL 1.2.3.4:1 | CLIENT KILL TYPE pubsub
COMMAND INFO get | COMMAND INFO getrange lrange | COMMAND INFO nope | COMMAND INFO config|help | COMMAND DOCS nope | COMMAND NOPE
COMMAND GETKEYS foo a | COMMAND GETKEYS get | COMMAND GETKEYS ECHO a | COMMAND GETKEYS GET a b | COMMAND GETKEYS MSET a 1 b 2
COMMAND GETKEYSANDFLAGS MGET a b | COMMAND GETKEYSANDFLAGS SET a b | COMMAND GETKEYSANDFLAGS SET a b EX 9 get
COMMAND GETKEYSANDFLAGS DEL a b | COMMAND GETKEYSANDFLAGS ZUNIONSTORE a 2 b c | COMMAND GETKEYSANDFLAGS SMOVE a b c
COMMAND LIST FILTERBY foo bar | COMMAND LIST foo | COMMAND LIST FILTERBY MODULE x
CONFIG GET save | CONFIG GET databases | CONFIG GET maxmemory-policy | CONFIG GET nope | CONFIG GET | CONFIG SET foo bar
CONFIG SET maxclients | CONFIG SET maxclients abc | CONFIG SET maxclients 5 maxclients 6 | CONFIG SET databases 4 | CONFIG NOPE
SLOWLOG GET x | SLOWLOG GET -2 | SLOWLOG GET 0 | SLOWLOG FOO | SLOWLOG RESET | LATENCY LATEST | LATENCY HISTORY x | LATENCY RESET
ACL WHOAMI | ACL CAT foo | ACL LIST | ACL USERS | ACL GETUSER default | ACL GETUSER x | MODULE LIST | MODULE FOO
WAIT x 1 | WAIT 1 -1 | WAIT 1 x | WAIT 0 0 | INFO nope | BGSAVE foo | SAVE
CLUSTER KEYSLOT a | CLUSTER KEYSLOT {a}b | CLUSTER KEYSLOT | CLUSTER COUNTKEYSINSLOT 99999 | CLUSTER COUNTKEYSINSLOT 5
CLUSTER GETKEYSINSLOT 1 -1 | CLUSTER GETKEYSINSLOT 99999 1 | CLUSTER GETKEYSINSLOT 5 5 | CLUSTER REPLICAS x | CLUSTER LINKS
READONLY | READWRITE | ASKING | CLUSTER NOPE
SLOWLOG GET 1 2 | PUBSUB CHANNELS a b | pubsub shardchannels a b | ACL LOG 1 2
"""

NOT_COMPARED = {
    "SELECT 3": "a Redis Cluster has one database only, raftkv has sixteen",
    "SELECT 16": "as SELECT 3",
    "SELECT -1": "as SELECT 3",
    "SPUBLISH a b": "this Redis Cluster has no slots",
    "WAIT 0 0": "the number of replicas differs",
}


@pytest.fixture(scope="module")
def redis_port() -> Iterator[int]:
    port, bus_port = free_ports(2)
    cluster = ["--cluster-enabled", "yes", "--cluster-port", str(bus_port)]
    with tempfile.TemporaryDirectory() as directory:
        process = subprocess.Popen(
            ["redis-server", "--port", str(port), "--save", "", "--dir", directory, *cluster],
            stdout=subprocess.DEVNULL,
        )
        try:
            deadline = time.monotonic() + 10
            while True:
                try:
                    socket.create_connection(("127.0.0.1", port)).close()
                    break
                except OSError:
                    assert time.monotonic() < deadline, "redis-server does not answer"
                    time.sleep(0.02)
            yield port
        finally:
            process.terminate()
            process.wait(timeout=10)


def ask(port: int, *commands: list[bytes]) -> list[bytes]:
    """Send commands to redis-server on one connection and return the raw replies."""
    replies = []
    with socket.create_connection(("127.0.0.1", port), timeout=10) as connection:
        for argv in commands:
            connection.sendall(encode_command(argv))
            reader, raw = hiredis.Reader(), b""
            while True:
                data = connection.recv(65_536)
                assert data, "redis-server closed the connection"
                raw += data
                reader.feed(data)
                if reader.gets() is not False:
                    break
            replies.append(raw)
    return replies


def lines() -> list[str]:
    return [line.strip() for row in LINES.strip().splitlines() for line in row.split(" | ")]


def unordered(value: object) -> object:
    """Normalize a reply for comparison, because sets and maps have no defined order on the wire."""
    if isinstance(value, list):
        made = [unordered(item) for item in value]
        return sorted(made) if all(isinstance(item, bytes) for item in made) else made
    return repr(value) if isinstance(value, hiredis.ReplyError) else value


def parsed(raw: bytes) -> object:
    reader = hiredis.Reader()
    reader.feed(raw)
    return unordered(reader.gets())


@pytest.mark.parametrize("line", [line for line in lines() if line not in NOT_COMPARED])
@pytest.mark.parametrize("proto", [2, 3])
def test_replies(server, redis_port, line, proto):
    argv = line.encode().split(b" ")
    server.client.proto = proto
    theirs = ask(redis_port, [b"HELLO", b"%d" % proto], argv)[1]
    try:
        reply = server.call(*argv)
    except RaftKVError as error:
        reply = error
    ours = encode(reply, server.client.proto)
    assert ours[:1] == theirs[:1]
    assert parsed(ours) == parsed(theirs)


@pytest.mark.parametrize(
    "one",
    [
        command
        for command in with_subcommands(all_commands())
        if command.scope == "server" and command.group not in {"raft", "sentinel"}
    ],
    ids=lambda item: item.wire_name,
)
def test_declarations(redis_port, one):
    raw = ask(redis_port, [b"COMMAND", b"INFO", one.wire_name.encode()])[0]
    reader = hiredis.Reader()
    reader.feed(raw)
    (theirs,) = reader.gets()
    if theirs is None:
        assert one.since > "7.0", "Redis 7.0 does not have it"
        return
    ours = info_entry(one)
    assert ours[1] == theirs[1]
    assert ours[3:6] == theirs[3:6]
    assert {flag.encode() for flag in ours[2]} == set(theirs[2])
    if not is_container(one):
        assert {category.encode() for category in ours[6]} == set(theirs[6])


def test_key_specs_match_redis(redis_port):
    """Routers and proxies use the key specs, the ninth element of COMMAND INFO. Redis' notes are ignored."""

    def specs(entry):
        return [{**dict(zip(item[::2], item[1::2], strict=True)), b"notes": b""} for item in entry[8]]

    def read(raw):
        reader = hiredis.Reader()
        reader.feed(raw)
        return reader.gets()

    compared = 0
    for command in all_commands():
        theirs = read(ask(redis_port, [b"COMMAND", b"INFO", command.name.encode()])[0])[0]
        if theirs is not None:
            ours = read(encode(info_entry(command), 2))
            assert unordered(specs(ours)) == unordered(specs(theirs)), command.name
            compared += 1
    assert compared > 150


def test_every_redis_command_is_supported_or_names_an_alternative(redis_port):
    theirs = {name.decode().upper().replace("|", " ") for name in parsed(ask(redis_port, [b"COMMAND", b"LIST"])[0])}
    assert theirs - {command.full_name for command in with_subcommands(all_commands())} == theirs & set(UNSUPPORTED)
