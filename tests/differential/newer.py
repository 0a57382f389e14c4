"""Records the RDB and AOF files of servers newer than Redis 7.0, so that the tests do not need those servers.

python -m tests.differential.newer PROGRAM...
"""

from __future__ import annotations

import sys
import tempfile
import zipfile
from collections.abc import Iterable
from pathlib import Path
from random import Random

import redis

from chaos.cluster import wait_until
from tests.differential.grammar import Group
from tests.differential.test_import import Contents, contents_of_redis, running
from tests.ports import free_ports

FILES = Path(__file__).with_name("files")
LIBRARY = b"#!lua name=newer\nredis.register_function('newer', function() return 7 end)"
_POLICY = "[KEEPREF | DELREF | ACKED]"
_IDS = "IDS (1 <id> | 3 <id> <id> <id>)"
_TTL_OPTIONS = "[KEEPTTL | EXAT 4102444800]"

NEWER_VALUES = Group(
    "newer values",
    (
        f"SET <key> <value> [(IFEQ | IFNE) <value> | IFDNE 0123456789abcdef] [GET] {_TTL_OPTIONS}",
        "DELEX <key> [IFNE <value>]",
        "DELIFEQ <key> <value>",
        f"MSETEX 2 <key> <value> <key> <value> [NX | XX] {_TTL_OPTIONS}",
        "INCREX <key> [BYFLOAT 0.5]",
        "BITOP (DIFF | DIFF1 | ANDOR | ONE) <key> <key>+",
        "HINCRBYFLOAT <hash> <value> 0.5",
        "HGETDEL <hash> FIELDS 1 <value>",
        "HSETEX <hash> [FNX | FXX] [KEEPTTL] FIELDS 2 <value> <value> <value> <value> [KEEPTTL]",
        "HEXPIRE <hash> 0 FIELDS 1 <value>",
        "HGETEX <hash> (PERSIST | PXAT 1) FIELDS 1 <value>",
        "ZADD <set> (7 <value>)+",
        "SADD <set> <value>+",
        "(ZUNIONSTORE | ZINTERSTORE) <set> 2 <set> <set> [WEIGHTS 0.1 -3] AGGREGATE (COUNT | MAX)",
    ),
    {
        "key": (b"a", b"b", b"c", b"IFEQ", b"NX"),
        "hash": (b"h", b"FIELDS"),
        "set": (b"y", b"z", b"COUNT"),
        "value": (b"1", b"25", b"EX", b"IFEQ", b"FIELDS"),
    },
)

NEWER_STREAMS = Group(
    "newer streams",
    (
        *("XADD s 1-* f v",) * 6,
        f"XADD s {_POLICY} MAXLEN (9 | ~ 9 [LIMIT 5]) 1-* ACKED v",
        f"XTRIM s (MAXLEN [~] 6 | MINID <id>) {_POLICY}",
        "XGROUP CREATE s <group> 0 MKSTREAM",
        *("XREADGROUP GROUP <group> (c | d) COUNT 4 [CLAIM 0 | NOACK] STREAMS s >",) * 3,
        "XACK s <group> <id>+",
        f"XDELEX s {_POLICY} {_IDS}",
        f"XACKDEL s <group> {_POLICY} {_IDS}",
        f"XNACK s <group> (SILENT | FAIL | FATAL) {_IDS} [RETRYCOUNT 5] [FORCE]",
    ),
    {"group": (b"g", b"IDS"), "id": tuple(b"1-%d" % number for number in range(14))},
)

UNSUPPORTED_WRITES = (
    "HSET small a 1 b 2",
    "HEXPIREAT small 4102444800 FIELDS 1 a",
    f"HSET large a 1 b {'x' * 70}",
    "HEXPIREAT large 4102444800 FIELDS 1 a",
    "HSETEX both EXAT 4102444800 FIELDS 1 a 1",
    "XADD once IDMP p i * f v",
    "VADD vectors VALUES 2 1 2 e",
    "ARINSERT array short 1 2.5 a-longer-string",
    "SET last 1",
)


def send(client: redis.Redis, commands: Iterable[list[bytes]]) -> None:
    """Send commands and ignore errors, since each server rejects the commands that it does not know."""
    pipeline = client.pipeline(transaction=False)
    pipeline.response_callbacks = {}
    for argv in commands:
        pipeline.execute_command(*argv)
    pipeline.execute(raise_on_error=False)


def _is_replicated(argv: list[bytes]) -> bool:
    """Return False for commands that Redis replays differently: rereading pending entries is not propagated, and LSET
    treats 2**63 - 1 as -1.
    """
    name = argv[0].upper()
    if name == b"XREADGROUP":
        return argv[-1] == b">" and argv[-3].upper() == b"STREAMS"
    return not (name == b"LSET" and b"9223372036854775807" in argv)


def play(client: redis.Redis, groups: Iterable[Group], seeds: range) -> None:
    """Run rounds of random writes. Move each round's keys to database 9, passing every other round through DUMP and
    RESTORE.
    """
    writes = {name.encode() for name, item in client.command().items() if "write" in item["flags"]}
    writes = (writes | {b"xgroup", b"eval"}) - {b"flushall", b"swapdb"}
    for group in groups:
        for seed in seeds:
            drawn = [
                item for item in group.generate(Random(seed), 70) if item[0].lower() in writes and _is_replicated(item)
            ]
            send(
                client, [item for argv in drawn for item in ([b"MULTI"], argv, [b"EXEC"])]
            )  # MULTI keeps them from blocking
            for key in client.keys("*"):
                renamed = b"%b:%d:%b" % (group.name.encode(), seed, key)
                if seed % 2:
                    client.restore(key, 4102444800000, client.dump(key), replace=True, absttl=True)
                client.pipeline().rename(key, renamed).move(renamed, 9).execute()
    client.function_load(LIBRARY, replace=True)
    client.function_restore(client.function_dump(), "FLUSH")


def without_deleted_pending(contents: Contents) -> Contents:
    """Drop pending entries whose stream entry was deleted, because an import does not preserve them."""
    for kind, value, _ in contents.values():
        if kind == "stream":
            for pending in value[2].values():
                pending[:] = [item for item in pending if item[0] in dict(value[0])]
    return contents


def _write_supported(client: redis.Redis) -> None:
    play(client, (NEWER_VALUES, NEWER_STREAMS), range(8))


def _write_unsupported(client: redis.Redis) -> None:
    client.execute_command("CLUSTER", "ADDSLOTSRANGE", 0, 16383)
    wait_until(lambda: client.cluster("INFO")["cluster_state"] == "ok", "the slots")
    send(client, [line.encode().split() for line in UNSUPPORTED_WRITES])
    for key in client.keys("*"):
        client.restore(key + b"-restored", 0, client.dump(key))


def record(program: str) -> None:
    """Write a zip of one fully importable data set and one with unsupported data. The latter uses cluster mode, to get
    slot opcodes.
    """
    files: dict[str, bytes] = {}
    in_cluster = {"cluster_enabled": "yes", "cluster_port": str(free_ports(1)[0])}
    for name, write, settings in (("whole", _write_supported, {}), ("lacking", _write_unsupported, in_cluster)):
        with (
            tempfile.TemporaryDirectory() as folder,
            running(Path(folder), program, appendonly="yes", stream_node_max_entries="4", **settings) as client,
        ):
            write(client)
            client.config_set("appendonly", "no")  # which flushes the file
            client.save()
            files[f"{name}.rdb"] = Path(folder, "dump.rdb").read_bytes()
            files[f"{name}.aof"] = next(Path(folder).glob("*/*.incr.aof")).read_bytes()
            if name == "whole":
                files["whole.expected"] = repr(contents_of_redis(client)).encode()
            info = client.info()
    server = info.get("server_name", "redis")
    with zipfile.ZipFile(FILES / f"{server}-{info[f'{server}_version']}.zip", "w", zipfile.ZIP_DEFLATED) as archive:
        for name, content in files.items():
            archive.writestr(name, content)


if __name__ == "__main__":
    for one in sys.argv[1:]:
        record(one)
