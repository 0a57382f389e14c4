"""ACL rules and decisions match Redis, and a command touches only the keys that ACL checks cover."""

from __future__ import annotations

import secrets
from contextlib import closing, suppress
from random import Random

import pytest

import raftkv.server.commands  # noqa: F401 -- registers the commands
from raftkv import fast
from raftkv.access.permissions import rights_of
from raftkv.access.rules import apply_rules, format_user, parse_acl_file, selector_fields, user_flags
from raftkv.access.users import User
from raftkv.commands.key_specs import key_flags_for_call
from raftkv.commands.registry import Context, all_commands, lookup
from raftkv.errors import CommandError
from raftkv.protocol.encoder import encode_command
from raftkv.server.commands.introspection import is_container, with_subcommands
from raftkv.store.keyspace import Database, Keyspace
from tests.differential.groups import GROUPS
from tests.differential.harness import redis_server
from tests.differential.resp import Connection
from tests.repetition import scaled, soak_after

SIMPLE_RULES = b"""
    on off nopass resetpass reset allkeys resetkeys allchannels resetchannels allcommands nocommands clearselectors
    +@all +@all +@all +@all -@all +@read +@write -@write -@dangerous +@string -@slow -@FAST +@pubsub +@keyspace -@list +get -get
    -SET +mget +config|get -config +config -config|set +select|0 -select +xgroup -xgroup|create ~a* ~? ~[a-m]* %R~* %W~?* %W~x*
    %rw~s* ~k* %R~l* %W~l* ~z* ~h* &news* &n?ws
""".split()
RULES = [*SIMPLE_RULES, b"(+@read ~*)", b"(+@write %W~? &news)", b"(+@all ~x ~a ~b)", b"#" + b"a" * 64]
INVALID_RULES = b"foo +nope +@nope #12 (+get (on) +config|get|x -select|0 +config|zz %X~a +select| !12".split()
SERVER_COMMANDS = [
    line.encode().split()
    for line in [
        "CONFIG GET a",
        "config set a b",
        "SELECT 0",
        "SELECT 1",
        "PUBLISH news m",
        "PUBLISH nows m",
        "SUBSCRIBE news other",
        "PSUBSCRIBE news*",
        "PSUBSCRIBE news",
        "SPUBLISH news m",
        "SSUBSCRIBE a",
        "UNSUBSCRIBE a",
        "SUNSUBSCRIBE a",
        "WATCH a zz",
        "PING",
        "AUTH a",
        "INFO",
        "SWAPDB 0 1",
    ]
]


@pytest.fixture(scope="module")
def redis(tmp_path_factory):
    with redis_server(tmp_path_factory.mktemp("redis")) as port, closing(Connection(port)) as connection:
        yield connection


def commands(rng, count):
    found = []
    for argv in (argv for group in GROUPS for argv in group.generate(rng, count)):
        with suppress(CommandError):
            found.append((lookup(argv), argv))
    return found


def test_every_command_has_the_categories_that_it_has_in_redis(redis):
    ours = [
        command for command in with_subcommands(all_commands()) if not is_container(command) and command.group != "raft"
    ]
    infos = redis.request([[b"COMMAND", b"INFO", *(command.wire_name.encode() for command in ours)]])[0][1]
    both = [(command, info[1]) for command, info in zip(ours, infos, strict=True) if info[0] == "array"]
    assert len(both) > 300
    for command, info in both:
        assert command.categories() == sorted(name[1:] for _, name in info[6][1]), command.full_name


def test_rules_may_name_every_command_that_redis_has(redis):
    names = [name for _, name in redis.request([[b"COMMAND", b"LIST"]])[0][1]]
    assert b"shutdown" in names
    for rule in (sign + name + tail for name in names for sign in (b"+", b"-") for tail in (b"", b"|x")):
        kind, expected = redis.request([[b"ACL", b"SETUSER", b"named", b"reset", rule]])[0]
        if kind == "simple":
            assert rule in apply_rules(User(), [rule], secrets.token_bytes).selectors[0].commands
        else:
            with pytest.raises(CommandError) as refused:
                apply_rules(User(), [rule], secrets.token_bytes)
            assert str(refused.value) == expected


@pytest.mark.parametrize("seed", soak_after(1, range(scaled(3))))
def test_acl_decisions_match_redis(redis, seed):
    rng, user, name, verdicts = Random(seed), User(), b"u%d" % seed, []
    for _ in range(80):
        rules = rng.sample(RULES, rng.randint(1, 4)) + rng.sample(INVALID_RULES, rng.random() < 0.2)
        (expected,) = redis.request([[b"ACL", b"SETUSER", name, *rules]])
        try:
            user, ours = apply_rules(user, rules, secrets.token_bytes), ("simple", "OK")
        except CommandError as error:
            ours = ("error", str(error))
        assert ours == expected, rules
        if ours[0] == "error":
            continue
        line = format_user("u", user)
        assert parse_acl_file(line, "file", {"u": user}, secrets.token_bytes) == {"u": user}
        shown = redis.request([[b"ACL", b"GETUSER", name]])[0][1]
        assert [flag for _, flag in shown[1][1] if b"payload" not in flag] == user_flags(user)
        assert shown[9][1] == selector_fields(user.selectors[0])[b"channels"]
        asked = [*(argv for item, argv in commands(rng, 4) if not differs(item, argv)), *SERVER_COMMANDS]
        rights = rights_of(user.selectors)
        for argv, seen in zip(asked, redis.request([[b"ACL", b"DRYRUN", name, *argv] for argv in asked]), strict=True):
            refusal = rights and rights.refusal(lookup(argv), argv)
            verdicts.append(refusal.reason if refusal else "OK")
            if seen[0] != "error":
                assert verdicts[-1] == (seen[1] if seen[0] == "simple" else seen[1].split()[-1].decode()), (line, argv)
            if refusal:
                assert fast.scan(encode_command(argv), 1 << 20, rights.permit) is None, (line, argv)
    assert all(verdicts.count(item) > 20 for item in ("OK", "command", "key", "channel"))


def differs(command, argv):
    """Return whether raftkv deliberately decides this command differently from Redis."""
    keys = command.keys_of(argv)
    return (
        command.name == "XREADGROUP"  # it modifies its stream
        or (
            command.name.startswith("SORT") and command.reads_any_key(argv)
        )  # Redis rejects this only at execution time
        or (command.name == "PFMERGE" and len(keys) == 1)  # Redis 7.0 overlooks this key
        or b"" in keys  # in Redis, %R~* excludes the empty key
        or command.name in {"XREAD", "BITFIELD", "SORT_RO"}  # keys are extracted differently from invalid arguments
        or (command.key_finder is not None and len(keys) <= command.name.endswith("STORE"))  # likewise
    )


class RecordingDatabase(Database):
    """A database that records which keys were read and written."""

    def __init__(self, keyspace):
        super().__init__(keyspace)
        self.accessed, self.written = set(), set()

    def get(self, key):
        self.accessed.add(key)
        return super().get(key)

    def set(self, key, value):
        self.written.add(key)
        return super().set(key, value)

    def delete(self, key):
        self.written.add(key)
        return super().delete(key)


MISLEADING = [
    "RPUSH mine 1 2",
    "SORT mine STORE limit STORE secret",
    "SORT mine STORE get STORE secret",
    "SORT mine STORE store ALPHA",
    "GEOADD place 1 1 a",
    "GEORADIUS place 1 1 1 km STORE store ASC",
    "GEORADIUSBYMEMBER place a 1 km STOREDIST storedist DESC",
    "XGROUP CREATE stream streams 0 MKSTREAM",
    "XREADGROUP GROUP streams streams STREAMS stream >",
]


def test_commands_touch_only_the_keys_that_acl_checks_cover():
    keyspace = Keyspace()
    database = keyspace.databases[0] = RecordingDatabase(keyspace)
    misleading = [(lookup(argv), argv) for argv in (line.encode().split() for line in MISLEADING)]
    succeeded = set()
    for index, (command, argv) in enumerate(misleading + commands(Random(1), 400)):
        if command.scope != "data" or not (command.keys[0] or command.key_finder) or command.group == "scripting":
            continue
        database.accessed.clear()
        database.written.clear()
        keys = command.keys_of(argv)
        try:
            command.function(Context(keyspace, 0, index), argv)
        except CommandError:
            continue
        succeeded.add(command.full_name)
        uses = zip(keys, key_flags_for_call(command, argv, len(keys)), strict=True)
        assert database.written <= {key for key, use in uses if use[0] != "RO"}, argv
        assert database.accessed <= set(keys) or (command.name.startswith("SORT") and command.reads_any_key(argv)), argv
    assert len(succeeded) > 100, "most commands fail before they reach their keys"
