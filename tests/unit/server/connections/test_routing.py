"""Command routing: pipeline classification, redirection to the leader, and CLIENT PAUSE."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

import raftkv.server.commands  # noqa: F401 -- adds the server commands to the table
from raftkv import fast
from raftkv.commands.cluster_wide import cluster_wide_handler
from raftkv.commands.registry import TABLE, lookup
from raftkv.machine.alarms import NOSPACE
from raftkv.machine.machine import StateMachine
from raftkv.protocol.encoder import encode_commands
from raftkv.server.client_state.consistency import LINEARIZABLE, LOCAL
from raftkv.server.connections.routing import MovedError, Routing
from raftkv.store.slots import key_slot

READ, WRITE, EACH = 1, 2, 0


class Router(Routing):
    """The routing of a follower, with fake dependencies exposed as attributes."""

    def __init__(self, redirect="forward"):
        self.raft = SimpleNamespace(is_leader=False, leader_id="n2")
        self.machine = StateMachine()
        self.addresses = {"n2": "10.0.0.2:7379"}
        clock = SimpleNamespace(monotonic=lambda: 100.0)
        super().__init__(settings(redirect), clock, self.raft, self.machine, lambda node: self.addresses.get(node, ""))


def classify(router, names):
    """Return the kind of a pipeline of these commands, each with the fewest arguments that it takes."""
    arities = {name: abs(TABLE[name.upper()].arity) if name.upper() in TABLE else 1 for name in names}
    data = encode_commands([[name, *[b"1"] * (arity - 1)] for name, arity in arities.items()])
    found = fast.scan(data, len(data), None, router.table)
    return EACH if found is None else found[1]


def settings(redirect):
    return SimpleNamespace(redirect=redirect)


class Connection:
    def __init__(self):
        self.resumed = 0

    def resume(self):
        self.resumed += 1


@pytest.mark.parametrize(
    ("names", "kind"),
    [
        ({b"GET"}, READ),
        ({b"get", b"MGET", b"ZRANGE"}, READ),
        ({b"GET", b"SET"}, WRITE),
        ({b"set"}, WRITE),
        ({b"SPOP", b"DEL"}, WRITE),
        ({b"SET", b"CONFIG"}, EACH),
        ({b"GET", b"MULTI"}, EACH),
        ({b"EXEC"}, EACH),
        ({b"WATCH"}, EACH),
        ({b"SoRt"}, EACH),
        ({b"NO-SUCH"}, EACH),
        ({b"SET", b"NO-SUCH"}, EACH),
        ({b""}, EACH),
    ],
)
def test_a_pipeline_is_classified_by_its_most_demanding_command(names, kind):
    assert classify(Router(), names) == kind


def test_the_class_of_every_command_is_what_its_declaration_says():
    router = Router()
    for name, command in TABLE.items():
        together = classify(router, {name})
        runs_alone = command.blocking is not None or cluster_wide_handler(command) is not None
        if command.name in {"XREAD", "XREADGROUP"}:  # only the scan tells those without BLOCK apart
            assert together == (WRITE if command.write else READ), name
            assert name not in router.kinds
        elif command.scope != "data" or command.subcommands or runs_alone or "internal" in command.flags:
            assert together == EACH, name
            assert name not in router.kinds
        else:
            assert together == (WRITE if command.write else READ), name
            assert router.kinds[name] == together


def moved(router, *argv, consistency=LINEARIZABLE):
    return router.moved(lookup(list(argv)), list(argv), consistency)


def test_a_command_with_keys_is_redirected_to_the_leader_with_its_slot():
    error = moved(Router("moved"), b"SET", b"{user}:1", b"v")
    assert isinstance(error, MovedError)
    assert str(error) == f"MOVED {key_slot(b'user')} 10.0.0.2:7379"
    assert error.definite
    router = Router("moved")
    router.addresses = dict.fromkeys(router.addresses, "[fd00::7]:7379")
    assert str(moved(router, b"GET", b"{user}:1")).endswith(" fd00::7:7379"), "clients split at the last colon"


def test_what_is_not_redirected():
    assert moved(Router("forward"), b"SET", b"k", b"v") is None
    router = Router("moved")
    assert moved(router, b"DBSIZE") is None
    router.addresses.clear()  # the leader has not announced its client address yet
    assert moved(router, b"SET", b"k", b"v") is None
    router = Router("moved")
    router.raft.leader_id = ""
    assert moved(router, b"SET", b"k", b"v") is None
    router = Router("moved")
    router.raft.is_leader = True
    assert moved(router, b"SET", b"k", b"v") is None


def test_local_reads_are_not_redirected_but_writes_are():
    router = Router("moved")
    assert moved(router, b"GET", b"k") is not None
    assert moved(router, b"GET", b"k", consistency=LOCAL) is None
    assert moved(router, b"SET", b"k", b"v", consistency=LOCAL) is not None


def test_only_a_follower_redirects():
    router = Router("moved")
    assert router.redirects
    assert not router.slow_path_only, "the clients of the proxy port keep the fast path"
    router.raft.is_leader = True
    router.refresh()
    assert not router.redirects
    router.raft.is_leader = False
    router.refresh()
    assert router.redirects
    router.refresh(settings("forward"))
    assert not router.redirects


def holds(router, connection, *argv):
    return router.defer_if_paused(lookup(list(argv)), connection.resume)


def test_a_pause_holds_all_but_client_commands_until_it_expires():
    router, held, other = Router(), Connection(), Connection()
    assert not holds(router, held, b"GET", b"k")
    router.pause_clients(101.0, writes_only=False)
    assert router.slow_path_only
    assert holds(router, held, b"GET", b"k")
    assert holds(router, other, b"SET", b"k", b"v")
    assert not holds(router, Connection(), b"CLIENT", b"UNPAUSE")
    router.release_paused(100.99)
    assert (held.resumed, other.resumed) == (0, 0)
    router.release_paused(101.0)
    assert (held.resumed, other.resumed) == (1, 1)
    assert not router.slow_path_only
    assert not holds(router, held, b"SET", b"k", b"v")
    router.release_paused(102.0)
    assert held.resumed == 1


def test_a_pause_of_writes_lets_reads_pass_and_holds_transactions():
    router, connection = Router(), Connection()
    router.pause_clients(101.0, writes_only=True)
    assert router.slow_path_only
    assert not holds(router, connection, b"GET", b"k")
    assert not holds(router, connection, b"MULTI")
    assert holds(router, connection, b"SET", b"k", b"v")
    assert holds(router, connection, b"EXEC")


def test_unpause_resumes_all_connections():
    router, held = Router(), Connection()
    router.pause_clients(200.0, writes_only=False)
    assert holds(router, held, b"GET", b"k")
    router.pause_clients(0.0, writes_only=False)
    assert held.resumed == 1
    assert not router.slow_path_only
    assert not holds(router, held, b"GET", b"k")


def test_extending_a_pause_keeps_connections_paused():
    router, held = Router(), Connection()
    router.pause_clients(101.0, writes_only=False)
    assert holds(router, held, b"GET", b"k")
    router.pause_clients(105.0, writes_only=False)
    router.release_paused(101.0)
    assert held.resumed == 0
    router.release_paused(105.0)
    assert held.resumed == 1


def test_redirection_outlasts_a_pause():
    router = Router("moved")
    router.pause_clients(101.0, writes_only=False)
    router.release_paused(101.0)
    assert router.redirects


def test_commands_that_need_space_are_rejected_while_a_member_is_full():
    router = Router()
    commands = {
        name: lookup([name, *([b"1"] * count)]) for name, count in ((b"SET", 2), (b"DEL", 1), (b"GET", 1), (b"PING", 0))
    }
    assert router.refusal(*commands.values()) is None
    router.machine.alarms.raise_("n2", NOSPACE, "none is free", 1)
    router.machine._alarms_changed()
    router.refresh()
    assert router.slow_path_only
    assert [router.refusal(command) is not None for command in commands.values()] == [True, False, False, False]
    first, second = router.refusal(*commands.values()), router.refusal(commands[b"SET"])
    assert first.code == "NOSPACE"
    assert first is not second, "a reused exception would accumulate tracebacks"
    router.machine.alarms.clear("n2", NOSPACE)
    router.machine._alarms_changed()
    router.refresh()
    assert not router.slow_path_only


@pytest.mark.parametrize("line", ["XREAD BLOCK 0 STREAMS q $", "xreadgroup GROUP g c block 5 STREAMS q >"])
def test_a_stream_read_that_may_block_runs_alone(line):
    data = encode_commands([line.encode().split()])
    assert fast.scan(data, len(data), None, Router().table) is None
    assert fast.plain.scan(data, len(data), None, Router().table) is None
