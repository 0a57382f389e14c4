"""The command table compared with that of Redis 8.8."""

from __future__ import annotations

import hiredis
import pytest
import redis

from raftkv.commands.registry import TABLE, all_commands
from raftkv.commands.unsupported import UNSUPPORTED
from raftkv.protocol.encoder import encode
from raftkv.server.commands.introspection import info_entry, with_subcommands
from tests.differential.harness import redis_server
from tests.differential.oracles import REDIS_8

pytestmark = REDIS_8.required


@pytest.fixture(scope="module")
def oracle(tmp_path_factory):
    with redis_server(tmp_path_factory.mktemp("redis"), REDIS_8) as port, redis.Redis(port=port, protocol=2) as client:
        client.response_callbacks.clear()
        yield client


def test_every_command_is_supported_or_names_an_alternative(oracle):
    theirs = {name.decode().upper().replace("|", " ") for name in oracle.execute_command("COMMAND", "LIST")}
    missing = theirs - {command.full_name for command in with_subcommands(all_commands())}
    assert {name for name in missing if not name.startswith("HOTKEYS ")} == theirs & set(UNSUPPORTED)


@pytest.mark.parametrize(
    "name", [b"MSETEX", b"DELEX", b"DIGEST", b"INCREX", b"ZRANK", b"ZREVRANK", b"BLPOP", b"BLMOVE", b"BZPOPMIN"]
)
def test_arity_flags_keys_and_categories_match(oracle, name):
    reader = hiredis.Reader()
    reader.feed(encode(info_entry(TABLE[name]), 2))
    ours, (theirs,) = reader.gets(), oracle.execute_command("COMMAND", "INFO", name)
    assert (ours[:6], sorted(ours[6]), ours[8]) == (theirs[:6], sorted(theirs[6]), theirs[8])


def test_the_tips_for_cluster_clients_match(oracle):
    """Redis also sends to all nodes what raftkv replicates by itself, or treats as a matter of one node."""
    entries = [entry for parent in oracle.execute_command("COMMAND") for entry in (parent, *parent[9])]
    theirs = {entry[0]: [tip for tip in entry[7] if b"_policy:" in tip] for entry in entries}
    differing = set()
    for item in with_subcommands(all_commands()):
        name, _, _, _, _, _, _, tips, *_ = info_entry(item)
        if name in theirs and [*tips] != theirs[name] and (tips or item.scope == "data"):
            differing.add(item.full_name)
    replicated = {name for name in differing if name.startswith(("FUNCTION ", "SCRIPT "))}
    assert "SCRIPT EXISTS" not in replicated
    assert differing - replicated == {
        "MSETEX",  # its NX and XX concern all keys together
        "SWAPDB",  # Redis Cluster has one database
        "HOTKEYS",  # another command of the same name
        *(f"PUBSUB {name}" for name in ("CHANNELS", "NUMPAT", "NUMSUB", "SHARDCHANNELS", "SHARDNUMSUB")),
    }
