"""Input of a restricted user that starts without being parsed is allowed and logged exactly as on the general path."""

from __future__ import annotations

from random import Random

import pytest

from chaos.fuzz.calls import Generator, data_commands
from raftkv import fast
from raftkv.access import scripts
from raftkv.access.permissions import NEED_RIGHTS, SCANNED_RULES_BYTES_MAX, Rights
from raftkv.access.rules import extend_selector
from raftkv.access.users import Selector
from raftkv.commands.registry import lookup
from raftkv.errors import CommandError
from raftkv.protocol.encoder import encode_commands
from raftkv.protocol.parser import parse_commands
from raftkv.server.access import session_signature
from raftkv.server.connections.pipelined_groups import PipelinedGroup
from raftkv.server.connections.reply_queue import PendingPipeline
from tests.unit.fast.fast_twins import DATA_COMMANDS
from tests.unit.server.connections.harness import Host, resp

needs_c = pytest.mark.skipif(fast.FORM != "c", reason="the Python scan accepts nothing of a restricted user")
COMMAND_RULES = [
    "+@all",
    "+@all -@admin",
    "+@all -@dangerous",
    "+@read +@scripting",
    "+@write +@fast",
    "+@all -set +set|a",
]
KEY_RULES = ["~*", "%R~*", "%W~*", "~a*", "~a*", "%R~b*", "%W~b*", "~?", "~b"]


def rights_with(*selectors: str) -> Rights:
    return Rights(tuple(extend_selector(Selector(), rules.encode().split()) for rules in selectors))


@pytest.mark.parametrize("seed", range(4))
def test_no_shortcut_allows_what_the_rules_forbid(seed):
    rng = Random(seed)
    generator, passed, refused = Generator(rng), 0, 0
    for _ in range(10):
        rules = [
            [rng.choice(COMMAND_RULES), *sorted(rng.sample(KEY_RULES, rng.randint(0, 2)), key="~*".__eq__)]
            for _ in range(rng.randint(1, 2))
        ]
        rights = rights_with(*map(" ".join, rules))
        for declared in data_commands():
            argv = generator.call(declared)
            keys = declared.keys_of(argv) if len(argv) > abs(declared.arity) - 1 else ()
            argv[1:] = [rng.choice([b"a", b"a1", b"a2", b"b", b"c1"]) if word in keys else word for word in argv[1:]]
            try:
                command = lookup(argv)
            except CommandError:
                continue
            refusal = rights.full_refusal(command, argv)
            assert rights.refusal(command, argv) == refusal, (rules, argv)
            refused += refusal is not None
            if fast.scan(encode_commands([argv]), 1 << 20, rights.permit, DATA_COMMANDS) is not None:
                assert refusal is None, (rules, argv)
                passed += 1
    assert refused > 300
    assert passed > 300 or fast.FORM != "c"


@needs_c
@pytest.mark.parametrize(
    ("line", "passes"),
    [
        ("LTRIM app:l 0 1", True),
        ("LTRIM other 0 1", False),
        ("RENAME app:1 app:2", True),
        ("RENAME app:1 other", False),
        ("SORT app:1 GET secret:*", False),
        ("EVALSHA ab 2 app:1 app:2 other", True),
        ("EVALSHA ab 2 app:1 other app:2", False),
        ("EVALSHA ab 02 app:1 other", False),
        ("SINTERCARD 2 app:1 app:2 LIMIT 5", True),
        ("SINTERCARD 2 app:1 other", False),
        ("SINTERCARD +2 app:1 other", False),
        ("XREADGROUP GROUP g c COUNT 1 streams app:1 app:2 > >", True),
        ("XREADGROUP GROUP g c STREAMS app:1 other > >", False),
        ("XREADGROUP GROUP streams app:c STREAMS other >", False),
        ("XREAD STREAMS other streams app:1 0 0 0", False),
        ("XREAD STREAMS app:1 0", True),
        ("XREAD block 0 STREAMS app:1 0", False),
        ("RAFT.AS +@all me EVAL x 0", False),
        ("HOOK.ADD h app:k AFTER f", False),
    ],
)
def test_the_scan_checks_the_keys_of_any_command(line, passes):
    assert (fast.scan(resp(line), 100, rights_with("+@all ~app:*").permit, DATA_COMMANDS) is not None) == passes


def test_long_rules_are_not_repeated_for_a_whole_pipeline():
    assert b"EVALSHA" not in rights_with(f"+@all ~* &{'c' * SCANNED_RULES_BYTES_MAX}").permit


def test_both_forms_wrap_the_same_commands(monkeypatch):
    commands = [
        [b"eVaL", b"x", b"0"],
        [b"SET", b"EVAL", resp("EVAL x 0")],
        [b"fcall_ro", b"f", b"0", *[b""] * 5],
        [b""],
    ]
    rights = rights_with("+@all ~a*", "+get ~*")
    expected = encode_commands([scripts.wrap_script(argv, rights, b"me") for argv in commands])
    assert scripts.script_wrapper(rights, b"me")(encode_commands(commands)) == expected
    monkeypatch.setattr(scripts, "EXTENSION", None)
    assert scripts.script_wrapper(rights, b"me")(encode_commands(commands)) == expected


@pytest.mark.parametrize(
    "lines",
    [
        ["GET app:k", "evalsha ab 1 app:k x", "FCALL f 0", "LTRIM app:l 0 1"],
        ["EVAL_RO script 0"],
        ["MULTI", "INCR app:n", "EVAL script 0", "EXEC"],
        ["RAFT.SESSION RUN {session} 1 0 EVALSHA ab 1 app:k"],
        ["MULTI", "FCALL_RO f 0", "RAFT.SESSION RUN {session} 1 0 EXEC"],
    ],
)
def test_a_scanned_script_carries_the_current_rights(tmp_path, lines):
    host = Host(tmp_path)
    peer, table = host.connect(), host.routing.table

    def logged(*, scanned):
        host.routing.table = table if scanned else {}
        session = b"0" * 32
        peer.send(
            *(line.format(session=(session + session_signature(peer.client, session)).decode()) for line in lines)
        )
        commands = []
        while host.requests:
            request = host.requests[0]
            assert not scanned or request.parsed is None or fast.FORM != "c"
            commands += parse_commands(request.raw or encode_commands(request.commands))
            host.complete(*[CommandError("any")] * (1 if request.group else request.count))
        return commands

    for rules in ("+@all ~app:*", "+@all ~* -del"):
        host.restrict(rules)
        commands = logged(scanned=True)
        assert commands == logged(scanned=False)
        assert {argv[1] for argv in commands if argv[0] == scripts.AS} == {peer.client.rights.rules}


def test_attached_rights_do_not_count_as_received(tmp_path):
    host = Host(tmp_path)
    host.restrict("+@all ~app:*")
    row = resp("EVAL script 0")
    wrapped = host.connect().connection.row_with_rights(row)
    assert parse_commands(wrapped)[0][0] == scripts.AS
    assert host.metrics.bytes_in + len(wrapped) == len(row)


@pytest.mark.parametrize("name", sorted(NEED_RIGHTS))
def test_an_unparsed_request_cannot_be_created_without_rights(tmp_path, name):
    host = Host(tmp_path)
    host.restrict("+@all ~app:*")
    queue, raw = host.connect().connection.replies, resp("GET app:k", f"{name.decode().lower()} x 0")
    wrapped = PendingPipeline(queue, None, 2, raw, None).raw
    assert [argv[0] for argv in parse_commands(wrapped)] == [b"GET", scripts.AS]
    assert PendingPipeline(queue, None, 2, wrapped, None).raw == wrapped
    assert PipelinedGroup(queue, (b"", raw, 2, None, None), 0.0).group.data == wrapped


def test_stream_reads_that_cannot_block_stay_in_their_pipeline(tmp_path):
    host = Host(tmp_path)
    host.connect().send(*["XADD q * a b", "XREADGROUP GROUP g c STREAMS q >", "xread STREAMS q 0"] * 2)
    assert [request.count for request in host.requests] == [6]
    host.connect().send("XREADGROUP GROUP g c Block 0 STREAMS q >")
    assert (len(host.requests), host.blocked_clients.block.call_count) == (1, 1)
