"""Boundary arguments and odd sequences for every server-scope command. An internal error or a halt is a failure.

Arguments are drawn from each command's declared syntax, so a new command is covered without a change here. Commands
that make a node connect somewhere get only the addresses of a second server that the test has started.
"""

from __future__ import annotations

import re
import socket
from contextlib import suppress
from random import Random

import pytest

import raftkv.server.commands  # noqa: F401 -- fills the table
from chaos.cluster import wait_until
from raftkv.commands.registry import all_commands
from raftkv.config import CLUSTER_WIDE, SETTINGS
from raftkv.server.commands.introspection import is_container, with_subcommands
from raftkv.server.commands.syntax import parse_syntax
from tests.integration.conftest import assert_no_internal_errors
from tests.integration.wire import OK, Wire, resp
from tests.repetition import scaled

COMMANDS = [
    command for command in with_subcommands(all_commands()) if command.scope != "data" and not is_container(command)
]
CHANGEABLE = [setting.config_name for setting in SETTINGS.values() if setting.runtime and not setting.secret]
NUMBERS = [0, 1, 2, 3, -1, 15, 16, 2**31 - 1, 2**31, 2**32, 2**53, 2**63 - 1, 2**63, -(2**63), 2**64, "9" * 5000]
ODD = [
    *(
        b"",
        b" ",
        b"\0",
        b"\r\n",
        b"\xff\xfe",
        b"\xed\xa0\x80",
        "²",
        "٣",
        "é",
        "%s{}",
        "*",
        "[",
        "\\",
        "|",
        "a b",
        ":",
        "-",
    ),
    *("nan", "inf", "1e308", "1e-320", "0.001", "-0", "+1", "01", "1_0", "a" * 300, "a" * 5000 + "*", "k" * 70_000),
]
PLAUSIBLE = {
    "category": ["read", "all"],
    "count": [1, 10],
    "field": ["digest", "leader"],
    "id": ["0" * 32, "f" * 64, 1],
    "index|name": [0, 1],
    "kind": ["NOSPACE"],
    "master-name": ["raftkv", "mymaster"],
    "member": ["n1", "n2", "*"],
    "option": ["listening-port", "capa", "rdb-only", "rdb-filter-only", "ack"],
    "parameter": CHANGEABLE,
    "protover": [2, 3],
    "rule": [
        "on",
        "nopass",
        "~*",
        "&c*",
        "+@all",
        "-get",
        "+select|0",
        "(+get",
        "~k)",
        "%R~k",
        "#" + "0" * 64,
        "role:admin",
    ],
    "section": ["everything", "commandstats"],
    "type": ["pubsub", "normal", "map", "verbatim"],
    "value": ["yes", "no", "1mb", "moved", "all", "KEA", "allkeys-lfu", "50%", 1, 100],
}
"""Values that pass validation, by argument name."""
SETUPS = [
    [("HELLO", 3)],
    [("MULTI",)],
    [("WATCH", "k"), ("MULTI",)],
    [("SELECT", 1)],
    [("HELLO", 3), ("SUBSCRIBE", "k")],
    [("HELLO", 3), ("CLIENT", "TRACKING", "ON"), ("GET", "k")],
    [("HELLO", 3), ("RAFT.WATCH", "KEY", "k")],
    [("MONITOR",)],
    [("READ", "LOCAL")],
    [("ACL", "SETUSER", "k", "on", "nopass", "+@all", "~k", "&k"), ("AUTH", "k", "k")],
    [("RAFT.BACKUP", "BEGIN")],
]
DATA = [("SET", "k", "v"), ("GET", "k"), ("BLPOP", "q", "0.001"), ("EVAL", "return 1", 0), ("EXEC",), ("RESET",)]
END = b"end of the sequence"
QUIET_S = 0.05
"""A sequence with no reply for this long is treated as blocked, and its connection is closed."""


class Generator:
    """Generates random command sequences. Commands that connect get only the ports of the member ``other``."""

    def __init__(self, seed, other):
        self._rng, self._other = Random(seed), other
        with_address = {
            command.full_name for command in COMMANDS if re.search(r"(?i)host|port|addr|url", command.syntax)
        }
        # CLIENT KILL only compares addresses.
        assert with_address == {"MIGRATE", "RAFT.ADD", "RAFT.AUTOPILOT MEMBERS", "RAFT.SHARDS ADD", "CLIENT KILL"}, (
            "confine the new command before it is fuzzed"
        )

    def sequence(self, command):
        rng = self._rng
        commands = [*(rng.choice(SETUPS) if rng.random() < 0.5 else ())]
        for _ in range(rng.randint(1, 5)):
            if rng.random() < 0.3:
                commands.append(rng.choice(DATA) if rng.random() < 0.6 else self._argv(rng.choice(COMMANDS)))
            commands.append(self._argv(command))
        return [*commands, ("EXEC",)]

    def _argv(self, command):
        rng = self._rng
        words = self._words(parse_syntax(command.syntax.replace("(", "<").replace(")", ">")))
        if rng.random() < 0.2:
            at = rng.randint(0, len(words))
            words[at : at + rng.randint(0, 1)] = [self._boundary() for _ in range(rng.randint(0, 2))]
        return [*command.full_name.split(), *self._confined(command.full_name, words)]

    def _confined(self, name, words):
        """Pin every address that a node would connect to, and keep the cluster's members."""
        if name == "MIGRATE":
            return ["127.0.0.1", self._other.client_port, *words[2:]]
        if name == "RAFT.ADD":
            return [words[0] if words else "k", f"127.0.0.1:{self._other.peer_port}", *words[2:]]
        if name == "RAFT.AUTOPILOT MEMBERS":  # a word without = has no address
            pinned = f"k=127.0.0.1:{self._other.peer_port}"
            return [pinned if "=" in str(word) or self._rng.random() < 0.5 else word for word in words]
        if name == "RAFT.SHARDS ADD":
            return [*[*words, "k", "k"][:2], f"127.0.0.1:{self._other.peer_port}", *words[3:]]
        if name == "RAFT.REMOVE":
            return [word for word in words if word not in PLAUSIBLE["member"]]
        return words

    def _words(self, arguments):
        rng, words = self._rng, []
        for argument in arguments:
            if argument.optional and rng.random() < 0.5:
                continue
            for _ in range(rng.randint(1, 3) if argument.multiple else 1):
                words += [argument.token] if argument.token else []
                if argument.type == "oneof":
                    words += self._words([rng.choice(argument.arguments)])
                elif argument.type == "block":
                    words += self._words(argument.arguments)
                elif argument.type != "pure-token":
                    words.append(self._value(argument))
        return words

    def _value(self, argument):
        rng = self._rng
        if argument.name in {"command", "command-name"} and rng.random() < 0.8:
            return rng.choice(all_commands()).name
        if rng.random() < 0.4:
            return self._boundary()
        return rng.choice(PLAUSIBLE.get(argument.name) or (NUMBERS if argument.type == "integer" else ["k", 0, 1]))

    def _boundary(self):
        return self._rng.choice(self._rng.choice((NUMBERS, ODD)))


def send(port, commands, *, half_close):
    """Send the commands and return the replies that arrive before the first pause."""
    replies = b""
    with socket.create_connection(("127.0.0.1", port), 30) as connection, suppress(TimeoutError, ConnectionError):
        connection.sendall(b"".join(resp(*words) for words in (*commands, ("RESET",), ("ECHO", END))))
        if half_close:
            connection.shutdown(socket.SHUT_WR)
        connection.settimeout(QUIET_S)
        while END not in replies[-100:] and (data := connection.recv(1 << 20)):
            replies += data
    return replies


def repair(port, settings):
    """Undo any changes that would keep later sequences from running."""

    def done():
        with suppress(ConnectionError), Wire(port) as admin:
            admin.do("CLIENT", "KILL", "LADDR", f"127.0.0.1:{port}")  # a sequence can outlast its client
            return all(admin.do(*item) == OK for item in (("CLIENT", "UNPAUSE"), ("FAULT", "HEAL"), settings))
        return False

    wait_until(done, "the node takes its old settings")


def fuzz(make_cluster, seed, nodes, rounds):
    cluster = make_cluster(nodes, eventual=1, faults="yes", disk_reserve_bytes=0)
    generator = Generator(seed, make_cluster(1, disk_reserve_bytes=0).members[0])
    with Wire(cluster.ports[0]) as admin:
        settings = ["CONFIG", "SET", *(word for _, word in admin.do("CONFIG", "GET", *CHANGEABLE)[1])]
    for name in CLUSTER_WIDE:
        settings[settings.index(SETTINGS[name].config_name.encode()) + 1] = "default"
    for number, command in enumerate(COMMANDS * rounds):
        port, commands = cluster.ports[number % nodes], generator.sequence(command)
        replies = send(port, commands, half_close=number % 5 == 0)
        assert not re.search(rb"-(ERR|UNKNOWN) internal error", replies), (
            f"seed {seed}: {[[str(word)[:40] for word in words] for words in commands]}"
        )
        if {tuple(words[:2]) for words in commands} & {
            ("CONFIG", "SET"),
            ("CLIENT", "PAUSE"),
            ("FAULT", "CUT"),
            ("FAULT", "ADD"),
        }:
            repair(port, settings)
        if added := [words[1] for words in commands if words[0] == "RAFT.ADD"]:  # ACL changes would wait for them
            send(port, [("RAFT.REMOVE", name) for name in added], half_close=True)
    for port in cluster.ports:
        repair(port, settings)
    assert_no_internal_errors(cluster)
    cluster.wait_ready()
    cluster.wait_converged()


def test_no_server_command_causes_an_internal_error(make_cluster):
    fuzz(make_cluster, seed=0, nodes=1, rounds=1)


@pytest.mark.soak
@pytest.mark.parametrize(("seed", "nodes"), [(0, 1), (2, 3), (3, 1), (4, 3)])
def test_no_server_command_causes_an_internal_error_in_a_long_run(make_cluster, seed, nodes):
    fuzz(make_cluster, seed, nodes, rounds=scaled(6))
