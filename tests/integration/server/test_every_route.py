"""A restricted user sends every command of the command table over every route, and gains nothing by any of them.

The user talks to a follower, or to the proxy of a shard that does not own the keys.
"""

from __future__ import annotations

from base64 import b64encode
from contextlib import contextmanager
from hashlib import sha1
from itertools import count
from random import Random

import pytest

from chaos.cluster import Cluster
from chaos.fuzz.calls import Generator, data_commands
from chaos.shards import ShardedCluster
from raftkv.access.permissions import ALWAYS_ALLOWED, NEED_RIGHTS
from raftkv.access.scripts import AS
from raftkv.commands.traits import Growth
from raftkv.protocol.encoder import encode_commands
from raftkv.server.http_api.batches import UNAVAILABLE
from raftkv.server.http_api.routes.commands import runnable_commands
from tests.integration.conftest import SHORT_SEGMENTS, assert_no_internal_errors, kill_cluster, wait_for_version
from tests.integration.grpc_api.calls import connect, grpc, with_grpc
from tests.integration.web import ApiClient
from tests.plugin_modules import plugin, read, write
from tests.ports import free_layout, free_ports
from tests.repetition import in_soak

PASSWORD = "p" * 64
FRAMING = {"MULTI", "EXEC", "RAFT.ONCE"}
NAMES = (b"n%d" % number for number in count())
OWN, SECRET = b"app:{b}", b"secret{b}"
PEEK = b"return redis.call('GET', '%b')" % SECRET
LIBRARY = (
    b"""#!lua name=lib
redis.register_function{function_name='peek', callback=function() %b end, flags={'no-writes'}}"""
    % PEEK
)
SCRIPT_SOURCES = {b"EVAL": PEEK, b"EVALSHA": sha1(PEEK).hexdigest().encode(), b"FCALL": b"peek"}


class User:
    """Each route runs one command, and returns the text of all that came back."""

    def __init__(self, connection, web, rpc):
        self.connection, self.web, self.rpc = connection, web, rpc
        self.session, self.sequence = connection.call("RAFT.SESSION", "OPEN"), 0
        self.turns = count()

    def _send(self, *commands):
        self.connection.send(encode_commands(commands))
        return repr([self.connection.read() for _ in commands])

    def _in_session(self, argv):
        self.sequence += 1
        return [b"RAFT.SESSION", b"RUN", self.session, b"%d" % self.sequence, b"%d" % (self.sequence - 1), *argv]

    def alone(self, argv):
        return self._send(argv)

    def pipeline(self, argv):
        self.connection.send(encode_commands([[b"DEL", OWN], [argv[0].lower(), *argv[1:]]]))
        self.connection.read()
        return repr(self.connection.read())

    def transaction(self, argv):
        return self._send([b"MULTI"], argv, [b"EXEC"])

    def once(self, argv):
        return self._send([b"MULTI"], argv, [b"RAFT.ONCE", next(NAMES), b""])

    def session_request(self, argv):
        return self._send(self._in_session(argv))

    def session_transaction(self, argv):
        return self._send([b"MULTI"], argv, self._in_session([b"EXEC"]))

    def http(self, argv, *, atomic=False):
        words = [{"base64": b64encode(word).decode()} for word in argv]
        return self.web("POST /commands", {"commands": [words], "atomic": atomic}).body.decode()

    def http_transaction(self, argv):
        return self.http(argv, atomic=True)

    def grpc(self, argv, **fields):
        try:
            return str(self.rpc.execute(argv, **fields))
        except grpc.RpcError as error:
            return f"{error.trailing_metadata()} {error.details()}"

    def grpc_transaction(self, argv):
        return self.grpc(argv, atomic=True)

    def grpc_once(self, argv):
        return self.grpc(argv, idempotency_key=next(NAMES).decode())

    def over_every_route(self, argv, step=1):
        """With a ``step``, take only every n-th route, and other ones at the next call."""
        has_sessions = isinstance(self.session, bytes)  # the proxy has none
        routes = [route for route in ROUTES if has_sessions or "session" not in route]
        for route in routes[next(self.turns) % step :: step]:
            yield route, getattr(self, route)(argv)


ROUTES = [name for name in vars(User) if not name.startswith("_") and name != "over_every_route"]


class Site:
    """One node with all its ports."""

    def __init__(self, open_connection, web_port, grpc_address, *, is_sharded):
        self._open, self._web_port, self._grpc_address = open_connection, web_port, grpc_address
        self.is_sharded = is_sharded
        self.admin("SET", SECRET, "hidden")
        self.admin("FUNCTION", "LOAD", LIBRARY)
        self.admin("SCRIPT", "LOAD", PEEK)

    def admin(self, *words):
        with self._open() as connection:
            return connection.request(*words)

    @contextmanager
    def user(self, rules):
        name = next(NAMES).decode()
        self.admin("ACL", "SETUSER", name, "on", f">{PASSWORD}", *rules.split())
        with self._open() as connection, connect(self._grpc_address, f"Bearer {name}:{PASSWORD}") as rpc:
            connection.request("AUTH", name, PASSWORD)
            yield User(connection, ApiClient(self._web_port, f"{name}:{PASSWORD}"), rpc)


def with_apis(cluster):
    found = [*zip(free_ports(len(cluster.members)), with_grpc(cluster), strict=True)]
    for place, (port, _) in enumerate(found):
        cluster.extra_args[place] += ["--api-listen", f"127.0.0.1:{port}"]
    return found


@pytest.fixture(scope="module", params=["follower", "proxy"])
def site(request, tmp_path_factory):
    directory, settings, clusters = tmp_path_factory.mktemp("routes"), SHORT_SEGMENTS | {"fsync": "no"}, []
    try:
        if request.param == "proxy":
            sharded = ShardedCluster(directory, ports=free_ports, proxy=True, **settings)
            clusters += [sharded.prepare(), sharded.prepare()]
            apis = [with_apis(shard)[0] for shard in clusters]
            sharded.start(2)
            at = 1 - sharded.owner(SECRET)
            yield Site(lambda: sharded.connect_proxy(at), *apis[at], is_sharded=True)
        else:
            clusters.append(cluster := Cluster(free_layout(3, directory), **settings))
            apis = with_apis(cluster)
            cluster.heal()
            wait_for_version(cluster)
            at = (cluster.leader() + 1) % 3
            yield Site(lambda: cluster.connect(at), *apis[at], is_sharded=False)
        for cluster in clusters:
            assert_no_internal_errors(cluster)
    finally:
        for cluster in clusters:
            kill_cluster(cluster)


def calls_with_keys():
    """Yield a call of each data command that names keys. None of them is under the prefix ``app:``."""
    generator = Generator(Random(0))
    generator.boundary_share = 0
    for command in data_commands():
        if command.keys[0] or command.key_finder:
            yield command, next(filter(command.keys_of, (generator.call(command) for _ in range(100))))


route_steps = pytest.mark.parametrize("step", [4, in_soak(1)], ids=["routes in turn", "all routes"])


def assert_denied(user, command, argv, step):
    for route, reply in user.over_every_route(argv, step):
        is_unavailable = command.full_name in UNAVAILABLE or "needs a timeout" in reply
        assert "NOPERM" in reply or (is_unavailable and "INVALID" in reply), (route, argv, reply)


@route_steps
def test_no_route_runs_a_command_that_the_user_lacks(site, step):
    with site.user("~* &* " + " ".join(f"+{name}" for name in FRAMING)) as user:
        for command in runnable_commands():
            if "no_auth" not in command.flags and command.full_name not in ALWAYS_ALLOWED | FRAMING:
                name = command.full_name.encode().split()
                assert_denied(user, command, name + [b""] * (abs(command.arity) - len(name)), step)


@route_steps
def test_no_route_reaches_a_key_that_the_user_lacks(site, step):
    with site.user("~app:* +@all") as user:
        for command, argv in calls_with_keys():
            assert_denied(user, command, argv, step)
            reply = user.alone([b"EVAL", b"return redis.call(unpack(ARGV))", b"1", OWN, *argv])
            assert "can't access" in reply or "from script" in reply, (argv, reply)


@pytest.mark.parametrize("site", ["follower"], indirect=True)  # the node that runs a plugin checks its commands
def test_a_plugin_runs_no_command_that_the_user_lacks(site):
    calls = [*calls_with_keys()]
    steps = [[((write if command.write else read)("")[0], argv)] for command, argv in calls]
    for half in (0, 1):  # the arguments of all calls do not fit one module's data
        site.admin("PLUGIN.LOAD", f"half{half}", plugin(**{f"f{at}": steps[at] for at in range(half, len(calls), 2)}))
    with site.user("~* +plugin.call") as user:
        for at, (command, argv) in enumerate(calls):
            keys = command.keys_of(argv)
            reply = user.connection.call("PLUGIN.CALL", f"half{at % 2}", f"f{at}", len(keys), *keys)
            assert reply.startswith("NOPERM") or "may run only data commands" in reply, (argv, reply)


def test_every_command_that_runs_lua_gets_rights():
    runs_lua = (item for item in data_commands() if item.growth is Growth.SCRIPT or item.group == "scripting")
    names = {item.name.encode() for item in runs_lua if not (item.parent or item.subcommands)}
    assert names - {AS} == NEED_RIGHTS - {b"HOOK.ADD"}


@pytest.mark.parametrize("is_restricted", [True, False])
def test_lua_has_the_rights_of_its_user_on_every_route(site, is_restricted):
    expected = "access at least one of the keys" if is_restricted else "hidden"
    with site.user("~app:* +@all" if is_restricted else "~* &* +@all") as user:
        for name in sorted(NEED_RIGHTS - {b"HOOK.ADD"}):
            for route, reply in user.over_every_route([name, SCRIPT_SOURCES[name.removesuffix(b"_RO")], b"1", OWN]):
                assert ("no scripts" if "once" in route else expected) in reply, (route, name)
        for route, reply in user.over_every_route([b"HOOK.ADD", b"h", OWN, b"BEFORE", b"peek"]):
            if site.is_sharded and "send it on its own" in reply:
                continue
            (hook,) = site.admin("HOOK.LIST")
            rules = hook[hook.index(b"rights") + 1]
            site.admin("HOOK.DEL", "h")
            assert b"~app:*" in (rules or b"") if is_restricted else rules is None, route
