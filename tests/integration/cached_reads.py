"""Scenarios of which reads CLIENT TRACKING covers. They run on leaders, followers, the proxy port and Redis 8."""

from __future__ import annotations

from itertools import count

from raftkv.commands.scripts.runtime import digest_of
from tests.integration.proxy.listener import Listener

READ = "return redis.call('GET', ARGV[1])"
LIBRARY = """#!lua name=tracked
redis.register_function{function_name='tracked_get', flags={'no-writes'}, callback=function(_, args)
  return redis.call('GET', args[1])
end}"""
_NUMBERS = count()


class Scene:
    """A tracking client and another one. Its keys ``a``, ``b`` and ``c`` are new, and have the hash tag ``tag``."""

    def __init__(self, own, other, tag):
        self.own, self.other, self._prefix = own, other, b"{%b}%d:" % (tag, next(_NUMBERS))
        self.a, self.b, self.c = self.keys = [self._prefix + name for name in (b"a", b"b", b"c")]
        self._is_opt_in = False
        assert own.do("CLIENT", "TRACKING", "ON") == b"OK"

    def switch_to(self, mode):
        assert self.own.do("CLIENT", "TRACKING", "ON", mode) == b"OK"
        self._is_opt_in = mode == "OPTIN"

    def pipeline(self, *commands):
        self.own.send(*commands)
        return [self.own.reply() for _ in commands]

    def transaction(self, *commands):
        return self.pipeline(("MULTI",), *commands, ("EXEC",))[-1]

    def invalidated(self):
        """Return the keys of the messages that are due by now, each of which has one key."""
        marker, keys = self._prefix + b"marker%d" % next(_NUMBERS), []
        self.pipeline(*[("CLIENT", "CACHING", "YES")] * self._is_opt_in, ("GET", marker))
        self.other.do("SET", marker, 1)
        while (message := self.own.push()[1]) != [marker]:
            (key,) = message
            keys.append(key)
        return keys

    def set(self, *pairs):
        self.other.do("MSET", *pairs)
        self.invalidated()

    def tracked(self):
        """Return the keys that are invalidated when they change, and not before."""
        assert self.invalidated() == []
        self.other.do("MSET", *(word for key in self.keys for word in (key, "changed")))
        return sorted(self.invalidated())


def every_form_of_script_tracks_what_it_reads(scene):
    scene.other.do("SCRIPT", "LOAD", READ)
    scene.other.do("FUNCTION", "LOAD", "REPLACE", LIBRARY)
    for name, script in (("EVAL", READ), ("EVALSHA", digest_of(READ.encode())), ("FCALL", "tracked_get")):
        for suffix in ("", "_RO"):
            scene.set(scene.b, name)
            assert scene.own.do(name + suffix, script, 1, scene.a, scene.b) == name.encode()
            assert scene.tracked() == [scene.b], name + suffix
    scene.other.do("FUNCTION", "DELETE", "tracked")


def a_script_tracks_no_key_that_it_only_writes(scene):
    script = "redis.call('INCR', KEYS[1]) return redis.call('MGET', KEYS[2], ARGV[1])"
    assert scene.own.do("EVAL", script, 2, scene.a, scene.b, scene.c) == [None, None]
    assert scene.tracked() == [scene.b, scene.c]


def a_script_follows_a_name_in_the_data(scene):
    scene.set(scene.a, scene.c, scene.c, 7)
    assert scene.own.do("EVAL", "return redis.call('GET', redis.call('GET', KEYS[1]))", 1, scene.a) == b"7"
    assert scene.tracked() == [scene.a, scene.c]


def a_script_changes_what_it_has_read(scene):
    assert scene.own.do("EVAL", "redis.call('GET', KEYS[1]) return redis.call('INCR', KEYS[1])", 1, scene.a) == 1
    assert not scene.own.pushes, "the message must follow the reply"
    assert set(scene.invalidated()) == {scene.a}


def replies_keep_their_form(scene):
    forms = {"nil": None, "{1, {'x'}}": [1, [b"x"]], "{ok='fine'}": b"fine", "{map={a=1}}": {b"a": 1}, "''": b""}
    assert scene.pipeline(*(("EVAL", f"return {code}", 1, scene.a) for code in forms)) == [*forms.values()]
    assert "no luck" in str(scene.own.do("EVAL", "return redis.error_reply('ERR no luck')", 0))
    assert scene.tracked() == []


def a_pipeline_mixes_scripts_and_commands(scene):
    replies = scene.pipeline(("INCR", scene.a), ("EVAL", READ, 1, scene.a, scene.b), ("GET", scene.c))
    assert replies == [1, None, None]
    assert scene.tracked() == [scene.b, scene.c]


def a_transaction_that_writes(scene):
    replies = scene.transaction(("INCR", scene.a), ("EVAL", READ, 1, scene.a, scene.b), ("PING",), ("GET", scene.c))
    assert replies == [1, None, b"PONG", None]
    assert scene.tracked() == [scene.b, scene.c]


def a_transaction_that_only_reads(scene):
    scene.set(scene.b, 5)
    assert scene.transaction(("EVAL_RO", READ, 1, scene.a, scene.b)) == [b"5"]
    assert scene.tracked() == [scene.b]


def a_transaction_with_a_watch(scene):
    scene.own.do("WATCH", scene.a)
    assert scene.transaction(("EVAL", READ, 1, scene.a, scene.b)) == [None]
    assert scene.tracked() == [scene.b]


def the_choice_of_caching_covers_a_script(scene):
    scene.switch_to("OPTIN")
    scene.pipeline(("CLIENT", "CACHING", "YES"), *(("EVAL", READ, 1, key, key) for key in (scene.a, scene.b)))
    assert scene.tracked() == [scene.a]


def the_choice_of_caching_ends_with_any_command(scene):
    scene.switch_to("OPTOUT")
    for command, key in (("PING", scene.a), ("NONSENSE", scene.b)):
        scene.pipeline(("CLIENT", "CACHING", "NO"), (command,), ("GET", key))
    scene.pipeline(("CLIENT", "CACHING", "NO"), ("GET", scene.c))
    assert scene.tracked() == [scene.a, scene.b]


def only_opposite_modes_conflict(scene):
    scene.switch_to("OPTIN")
    assert "can't switch" in str(scene.own.do("CLIENT", "TRACKING", "ON", "OPTOUT"))
    assert scene.own.do("CLIENT", "TRACKING", "ON") == b"OK"
    scene.switch_to("OPTOUT")


def a_blocking_read(scene):
    assert scene.own.do("XREAD", "BLOCK", 1, "STREAMS", scene.a, 0) is None
    scene.other.do("XADD", scene.b, "1-1", "f", "v")
    scene.invalidated()
    assert scene.own.do("XREAD", "BLOCK", 0, "STREAMS", scene.b, 0)
    assert scene.b in scene.tracked()


EVERYWHERE = [
    every_form_of_script_tracks_what_it_reads,
    a_script_tracks_no_key_that_it_only_writes,
    a_script_follows_a_name_in_the_data,
    a_script_changes_what_it_has_read,
    replies_keep_their_form,
    a_pipeline_mixes_scripts_and_commands,
    a_transaction_that_writes,
    a_transaction_that_only_reads,
    a_transaction_with_a_watch,
    the_choice_of_caching_covers_a_script,
    the_choice_of_caching_ends_with_any_command,
    only_opposite_modes_conflict,
    a_blocking_read,
]


def the_choice_of_caching_is_made_in_a_transaction(scene):
    scene.switch_to("OPTIN")
    scene.transaction(("GET", scene.a), ("CLIENT", "CACHING", "YES"), ("GET", scene.b))
    scene.own.do("GET", scene.c)
    assert scene.tracked() == [scene.b]


def too_many_keys_flush_the_cache(scene):
    script = "for n = 1, 300 do redis.call('EXISTS', KEYS[1] .. string.rep('x', 1000) .. n) end return 1"
    assert scene.own.do("EVAL", script, 1, scene.a) == 1
    assert not scene.own.pushes
    assert scene.own.push() == [b"invalidate", None]


def a_restricted_user_stays_restricted(scene):
    scene.other.do("ACL", "SETUSER", "cacher", "on", "nopass", "+@all", "allkeys", "-hget")
    try:
        scene.own.do("DBSIZE")  # a follower knows the user when it replies
        assert scene.own.do("AUTH", "cacher", "any") == b"OK"
        assert "can't run" in str(scene.own.do("EVAL", "return redis.call('HGET', ARGV[1], 'f')", 0, scene.c))
        assert scene.own.do("EVAL", READ, 1, scene.a, scene.b) is None
        assert scene.transaction(("EVAL", READ, 1, scene.a, scene.c)) == [None]
        assert scene.tracked() == [scene.b, scene.c]
    finally:
        scene.other.do("ACL", "DELUSER", "cacher")


def play(port, scenarios, tag=b"t"):
    for scenario in scenarios:
        with Listener(port) as own, Listener(port) as other:
            scenario(Scene(own, other, tag))
