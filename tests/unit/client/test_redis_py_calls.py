"""Programs written for redis-py can call raftkv's client unchanged: both clients send the same command for each call.

The calls are generated from redis-py's signatures. They cover every argument of every shared method, passed by position
and by keyword.
"""

from __future__ import annotations

import contextlib
import inspect
import re
from datetime import UTC, datetime, timedelta
from enum import Enum

import pytest
import redis

from raftkv.client import RaftKV
from raftkv.client.commands import Commands
from raftkv.client.conversion import to_argv
from raftkv.errors import CommandError

pytestmark = pytest.mark.filterwarnings("ignore:Call to experimental method")

VALUES = {
    "name": "k", "key": "f", "keys": ["a", "b"], "names": "a", "src": "a", "dst": "b", "source": "a", "destination": "b",
    "dest": "d", "value": "v", "mapping": {"m": 1, "n": 2}, "items": ["f", 1], "time": 5, "time_ms": 5, "when": 99, "ex": 5, "px": 5,
    "exat": 5, "pxat": 5, "amount": 3, "start": 1, "end": 2, "min": 1, "max": 2, "offset": 0, "num": 3, "count": 2, "number": 2,
    "cursor": 7, "match": "x*", "_type": "list", "db": 3, "destination_db": 3, "index": 1, "where": "BEFORE", "refvalue": "p",
    "first_list": "a", "second_list": "b", "direction": "LEFT", "num_keys": 2, "numkeys": 2, "limit": 2, "rank": 1, "maxlen": 9,
    "aggregate": "MAX", "pattern": "x*", "section": "server", "key1": "a", "key2": "b", "args": "b", "values": "v", "fields": "f",
    "first": 0, "second": 1, "patterns": "x*", "members": ["a", "b"], "bit": 1, "mode": "BIT", "operation": "AND",
    "encoding": "u8", "sources": "b", "by": "w_*", "get": ["a", "b"], "store": "d", "place1": "a", "place2": "b", "longitude": 1.5, "latitude": 2.5, "radius": 5, "width": 3, "height": 4,
    "unit": "km", "sort": "ASC",
    "id": "1-1", "ids": "1-1", "minid": "1-1", "groupname": "g", "consumername": "c", "streams": {"a": 0, "b": 1}, "block": 5,
    "username": "u", "bits": 8, "entries_read": 2, "channel": "c", "message": "m",
    "score_cast_func": int, "minmatchlen": 2,
    "timeout": 5, "script": "s", "sha": "s", "function": "f", "keys_and_args": "a", "library": "l", "code": "c", "payload": b"p",
    "policy": "FLUSH", "sync_type": "SYNC", "member": "m", "store_dist": "d", "host": "h", "port": 1, "auth": "p", "infotype": "freq",
    "ttl": 5, "idletime": 5, "frequency": 5, "samples": 5, "shard_channel": "c", "num_replicas": 1, "num_local": 1, "address": "h:1",
    "min_idle_time": 5, "message_ids": ["1-1", "1-2"], "start_id": "1-1", "idle": 5, "retrycount": 2, "client_id": 7, "_id": 7,
    "addr": "h:1", "laddr": "h:1", "user": "u", "module": "m", "category": "c", "passwords": ["+a", "-b"], "hashed_passwords": "+ab",
    "categories": ["+read", "-@write"], "commands": ["+get"], "channels": ["c*"], "selectors": [("+set", "k*")],
}  # fmt: skip
OVERRIDES = {
    ("xadd", "fields"): {"f": 1},
    ("xnack", "mode"): "FAIL",
    ("xreadgroup", "claim_min_idle_time"): 5,
    **{(method, "ref_policy"): "ACKED" for method in ("xadd", "xtrim", "xdelex", "xackdel")},
    ("setbit", "value"): 1,
    ("hexpire", "seconds"): 5,
    ("hpexpire", "milliseconds"): 5,
    ("hexpireat", "unix_time_seconds"): 5,
    ("hpexpireat", "unix_time_milliseconds"): 5,
    ("hsetex", "data_persist_option"): Enum("Condition", {"FNX": "FNX"}).FNX,
    ("msetex", "data_persist_option"): Enum("Condition", {"NX": "NX"}).NX,
    **{(method, name): "old" for method in ("set", "delex") for name in ("ifeq", "ifne", "ifdeq", "ifdne")},
    **{("increx", name): 4 for name in ("byint", "byfloat", "lbound", "ubound")},
    ("geoadd", "values"): (1.5, 2.5, "a"),
    ("bitfield_ro", "items"): [("i4", "#1")],
    ("hrandfield", "key"): "k",
    ("zrandmember", "key"): "k",
    ("getrange", "key"): "k",
    ("zmscore", "key"): "k",
    ("config_set", "name"): "maxclients",
    ("bzmpop", "min"): True,
    ("bzmpop", "max"): True,
    ("client_list", "_type"): "normal",
    ("client_list", "client_id"): ["7", "8"],
    ("client_kill_filter", "_type"): "normal",
}
"""Per-method overrides of the argument values, where an argument name has a different meaning."""
SKIPPED_METHODS = {
    "execute_command",
    "pipeline",
    "transaction",
    "watch",
    "close",
    "lock",
    "register_script",
    "scan_iter",
    "sscan_iter",
    "hscan_iter",
    "zscan_iter",
    "bitfield",
    "bf",
    "cf",
    "cms",
    "topk",
    "tdigest",
    "ft",
    "json",
    "ts",
    "vset",
    "geosearch",
    "geosearchstore",
    "latency_histogram",
}
"""Methods that are not compared: they send several commands, need options together, or are stubs in redis-py."""
SKIPPED_ARGUMENTS = {
    "groups",
    "shard_hint",
    "no_values",
    "use_rev",
    "ref_policy",
    "idmpauto",
    "idmp",
    "max_count",
    "max_size",
    "maxage",
    "claim_min_idle_time",
}
"""Arguments that are not compared: they need a later Redis version, or only affect the reply."""
SKIPPED_PAIRS = {("config_set", "args")}
"""The same, for single methods."""
EQUIVALENTS = (
    (rb"^(SORT|GEORADIUS\w*)_RO", rb"\1"),
    (rb"^SUBSTR", b"GETRANGE"),
    (rb"^(INCR|DECR) k$", rb"\1BY k 1"),
    (rb" COUNT 1$", b""),
    (rb" LIMIT 0$", b""),
    (rb"^(ZPOP\w+ k) 1$", rb"\1"),
    (rb" GET -1$", b" GET"),
    (rb" LIMIT 0 -1$", b""),
    (rb"^ZREVRANGE (.*)", rb"ZRANGE \1 REV"),
)
"""Rewrites that normalize equivalent spellings of a command."""


class Ours(Commands[bytes]):
    sent = None

    def _call(self, *words, shape=None):
        self.sent = b" ".join(to_argv(words)).split(b" ")


class Theirs(redis.Redis):
    sent = None

    def execute_command(self, *args, **options):
        encoder = self.connection_pool.get_encoder()
        self.sent = [part for word in args for part in encoder.encode(word).split(b" ")]


def methods():
    names = {name for name in dir(RaftKV) if not name.startswith("_")} & {*dir(redis.Redis)}
    return sorted(
        name for name in names - SKIPPED_METHODS if callable(getattr(redis.Redis, name)) and hasattr(Commands, name)
    )


def calls(name):
    """Yield (args, kwargs) for a method: all positional, all by keyword, and with each optional argument alone."""
    parameters = [
        parameter
        for parameter in inspect.signature(getattr(redis.Redis, name)).parameters.values()
        if parameter.name not in SKIPPED_ARGUMENTS | {"self", "kwargs"} and (name, parameter.name) not in SKIPPED_PAIRS
    ]

    def value(one):
        given = OVERRIDES.get((name, one.name), VALUES.get(one.name))
        if one.kind is one.VAR_POSITIONAL and isinstance(given, list):
            return given[0]
        return True if given is None else given

    needed = [
        parameter
        for parameter in parameters
        if parameter.default is parameter.empty and parameter.kind is not parameter.KEYWORD_ONLY
    ]
    options = [parameter for parameter in parameters if parameter not in needed]
    places = [value(item) for item in needed]
    must = {option.name: value(option) for option in options if option.default is option.empty}
    yield places, must
    if all(item.kind is item.POSITIONAL_OR_KEYWORD for item in needed):
        yield [], {item.name: value(item) for item in needed} | must
    for option in options:
        yield places, must | {option.name: value(option)}


def normalize(words):
    """Normalize a command and sort its words, because the order of options does not matter."""
    line = b" ".join(words)
    for pattern, simple in EQUIVALENTS:
        line = re.sub(pattern, simple, line)
    return sorted(line.split())


@pytest.mark.parametrize("name", methods())
def test_both_send_the_same(name):
    tried = 0
    for places, options in calls(name):
        theirs, ours = Theirs(), Ours()
        with contextlib.suppress(redis.RedisError, TypeError, ValueError):  # options that exclude each other
            getattr(theirs, name)(*places, **options)
        if theirs.sent is None:
            continue
        with contextlib.suppress(CommandError):
            getattr(ours, name)(*places, **options)
        assert ours.sent is not None, (places, options)
        assert normalize(ours.sent) == normalize(theirs.sent), (places, options)
        tried += 1
    assert tried


@pytest.mark.parametrize(
    ("call", "sent"),
    [
        (lambda c: c.set("k", "v", ex=timedelta(minutes=1)), b"SET k v EX 60"),
        (lambda c: c.set("k", "v", px=timedelta(seconds=1.5)), b"SET k v PX 1500"),
        (lambda c: c.expire("k", timedelta(hours=1)), b"EXPIRE k 3600"),
        (lambda c: c.expireat("k", datetime(2030, 1, 1, tzinfo=UTC)), b"EXPIREAT k 1893456000"),
        (lambda c: c.setex("k", timedelta(days=1), "v"), b"SETEX k 86400 v"),
        (lambda c: c.hget("k", key="f"), b"HGET k f"),
        (lambda c: c.hget(key="k", field="f"), b"HGET k f"),
        (lambda c: c.zunionstore("d", {"a": 1, "b": 2}), b"ZUNIONSTORE d 2 a b WEIGHTS 1 2"),
        (lambda c: c.lpos("k", "v", 1, 0), b"LPOS k v RANK 1 COUNT 0"),
    ],
)
def test_other_forms(call, sent):
    ours = Ours()
    call(ours)
    assert b" ".join(ours.sent) == sent


def test_a_call_that_fits_neither_signature_raises_the_native_error():
    with pytest.raises(TypeError, match="unexpected keyword argument 'nonsense'"):
        Ours().get("k", nonsense=1)
    with pytest.raises(TypeError, match="missing 1 required positional argument: 'seconds'"):
        Ours().expire("k")


def test_a_type_error_inside_a_method_is_not_treated_as_a_binding_error():
    with pytest.raises(TypeError, match="not iterable"):
        Ours().sunion(5.0, None)
