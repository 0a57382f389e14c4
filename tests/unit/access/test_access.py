"""Password hashing, ACL files, replicated users, restricted scripts and the audit log."""

from __future__ import annotations

import asyncio
import hashlib
import secrets
import tracemalloc
from types import SimpleNamespace

import pytest

import raftkv.server.commands  # noqa: F401 -- fills the table
from raftkv import fast
from raftkv.access import passwords
from raftkv.access.permissions import rights_of
from raftkv.access.rules import apply_rules, format_user, parse_user_name
from raftkv.access.scripts import wrap_script
from raftkv.access.users import User
from raftkv.commands.registry import TABLE, lookup
from raftkv.commands.scripts.runtime import STUB_COMMANDS
from raftkv.errors import CommandError, InvariantError
from raftkv.machine.batch import encode_group, header, plain
from raftkv.machine.components import control_group
from raftkv.machine.machine import StateMachine
from raftkv.machine.users import USERS, UserTable, change_group
from raftkv.machine.validation import validate_group
from raftkv.protocol.encoder import encode_command, encode_commands
from raftkv.server.access import audit_log, files
from raftkv.server.telemetry import redacted
from raftkv.store.keyspace import DATABASES


@pytest.fixture(autouse=True)
def _cheap_hashes(monkeypatch):
    monkeypatch.setattr(passwords, "COST", 10)


def user(rules, before=None):
    return apply_rules(before or User(), rules.encode().split(), secrets.token_bytes)


def refusal(rules, line):
    argv = line.encode().split()
    return rights_of(user(rules).selectors).refusal(lookup(argv), argv)


def test_rules_about_commands_that_raftkv_lacks_are_kept_and_change_no_rights():
    rules = "~* +@all -shutdown -cluster|meet -hexpire -cluster|myshardid -get +module|load +failover|abort"
    assert format_user("app", user(rules)).endswith(rules.removeprefix("~*").encode())
    assert refusal(rules, "CLUSTER INFO") is None
    assert refusal(rules, "GET k").reason == "command"
    assert refusal("+cluster|meet", "CLUSTER INFO").reason == "command"
    with pytest.raises(CommandError, match="Unknown command"):
        user("-cluster|nothing")


def test_chosen_passwords_are_salted_and_slow_and_tokens_are_not():
    token = secrets.token_hex(32)
    ada = user(f">secret >other >secret >{token}")
    assert [passwords.is_slow(password) for password in ada.passwords] == [True, True, False]
    assert ada.passwords[2].decode() == hashlib.sha256(token.encode()).hexdigest()
    assert ada.passwords[0] != user(">secret").passwords[0]
    assert passwords.matching_hashes(b"other", ada.passwords) == [ada.passwords[1]]
    for wrong in (b"", b"secret\0", b"Secret", ada.passwords[0], ada.passwords[2]):
        assert not passwords.matching_hashes(wrong, ada.passwords)
    assert user(f"<secret <{token}", ada).passwords == ada.passwords[1:2]


def test_no_error_and_no_log_shows_a_password():
    with pytest.raises(CommandError) as caught:
        user("<hunter2")
    assert "hunter2" not in str(caught.value)
    words = [b"acl", b"setuser", b"ada", b"on", b">hunter2", b"hunter2", b"~a >hunter2", b"#ab", b"~a*", b"role:admin"]
    assert redacted(words) == [*words[:4], *[b"(redacted)"] * 4, *words[8:]]


@pytest.mark.parametrize(
    "line", ["HELLO 3 SETNAME auth AUTH u", "ACL DRYRUN u AUTH", "RAFT.SESSION RUN 1 1 0 ACL SETUSER u"]
)
def test_password_nested_in_another_command_is_redacted(line):
    assert redacted([*line.encode().split(), b">hunter2"])[-1] == b"(redacted)"


@pytest.mark.parametrize("name", [b"", b"a b", b"a\nuser", b"\xff", b"\x1b[2J", b"a" * 257])
def test_user_names_that_cannot_be_listed_or_saved_are_rejected(name):
    with pytest.raises(CommandError):
        parse_user_name(name)


@pytest.mark.parametrize(
    ("line", "refused"),
    [
        ("RAFT.WATCH KEY app:1 PREFIX app:x", None),
        ("RAFT.WATCH KEY app:1 key other", b"other"),
        ("RAFT.WATCH PREFIX ap", b"ap*"),
        ("RAFT.WATCH PREFIX b1", b"b1*"),
        ("RAFT.WATCH PREFIX drop:", b"drop:*"),
        ("SORT app:1 BY nosort GET #", None),
        ("SORT_RO app:1 GET secret:*", b"*"),
        ("CRDT.CONFLICTS", b"*"),
        ("JSON.FIND app $.a", b"*"),
        ("JSON.INDEX ADD app $.a", b"*"),
        ("JSON.MGET app:1 app:2 $", None),
        ("JSON.MSET app:1 $ 1 other $ 1", b"other"),
        ("SET drop:1 v", None),
        ("SET drop:1 v GET", b"drop:1"),
        ("BITFIELD drop:1 GET u8 0", b"drop:1"),
        ("XREAD STREAMS app:1 drop:1 0 0", b"drop:1"),
        ("RAFT.AS +@all me EVAL x 0", b"raft.as"),
    ],
)
def test_keys_in_irregular_positions_are_checked(line, refused):
    found = refusal("+@all +raft.as ~app:* ~b? %W~drop:*", line)
    assert (found and found.name) == refused


@pytest.mark.skipif(fast.FORM != "c", reason="the Python implementation has no fast path")
def test_common_commands_of_a_restricted_user_stay_on_the_fast_path():
    permit = rights_of(user("+@read +@write ~a* %R~r*").selectors).permit

    def passes(*lines):
        return fast.scan(encode_commands([line.encode().split() for line in lines]), 100, permit) is not None

    assert passes("get r", "SET a x", "MSET a1 x a2 y", "MGET a r", "DEL a a2")
    for line in ("SET r x", "MSET a1 a b2 a", "MGET a b", "DEL a r", "GET b"):
        assert not passes("GET a", line)
        assert not passes(line, "GET a")
    assert not passes("PING")


# ---------------------------------------------------------------- in the state machine
def apply(machine, group):
    return machine.apply(machine.index + 1, header(1, 3) + encode_group(group))[0]


def test_only_one_of_two_changes_based_on_the_same_revision_applies():
    machine, ada = StateMachine(), user("on")
    assert apply(machine, change_group(UserTable(), "", {"ada": ada})) == 1
    assert apply(machine, change_group(UserTable(), "", {"bob": ada})) == 0
    assert isinstance(apply(machine, control_group(USERS, b"1", b"", b"\xc1")), CommandError)
    other = StateMachine()
    other.load(machine.dump())
    assert other.users.table == UserTable(1, {"ada": ada})
    assert other.users.checksum == machine.users.checksum != 0
    other.load(StateMachine().dump())
    assert (other.users.table, other.users.checksum) == (UserTable(), 0)


def test_entry_for_an_unknown_part_is_rejected_before_the_log():
    with pytest.raises(InvariantError, match="upgrade"):
        validate_group(control_group(b"LATER"), StateMachine().components, DATABASES)


def test_script_runs_with_its_callers_permissions_and_the_next_script_does_not():
    rights = rights_of(user("+eval +get ~a) &x (+set ~b)").selectors)
    text = b"""return {redis.pcall('set','b',math.random(1)), redis.pcall('set','a)',1).err, redis.pcall('time').err,
        redis.pcall('get').err, redis.acl_check_cmd('get','a)'), redis.acl_check_cmd('get','b') or 0}"""
    both = [wrap_script([b"eval", text, b"0"], rights, b"me"), [b"EVAL", b"return redis.call('del','b')", b"0"]]
    ((first, second),) = StateMachine().apply(1, header(1, 3) + b"".join(plain(0, 2, list(map(encode_command, both)))))
    assert (first[0], first[4:], second) == ("OK", [1, 0], 1)
    assert b"can't access" in first[1]
    assert b"can't run" in first[2]
    assert b"Wrong number" in first[3]


def test_stand_ins_have_the_categories_of_their_commands():
    assert all(command.categories() == TABLE[name].categories() for name, command in STUB_COMMANDS.items())


# ---------------------------------------------------------------- files
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_acl_file_in_common_editor_encodings(tmp_path, encoding):
    file = tmp_path / "users.acl"
    file.write_bytes("# ours\r\n\r\nuser zoë\ton sanitize-payload  ~é* +get (+set ~b) \r\n".encode(encoding))
    found = files.read_acl_file(file, {})
    assert (
        format_user("zoë", found["zoë"]).decode()
        == "user zoë on ~é* resetchannels -@all +get (~b resetchannels -@all +set)"
    )
    files.write_acl_file(file, found)
    assert files.read_acl_file(file, found) == found
    assert file.stat().st_mode & 0o077 == 0


@pytest.mark.parametrize("line", ["user a", "ada on", "user b +nope"])
def test_error_names_the_invalid_line(tmp_path, line):
    (tmp_path / "users.acl").write_text(f"user a\n{line}\n")
    with pytest.raises(CommandError, match=r"users\.acl:2: "):
        files.read_acl_file(tmp_path / "users.acl", {})


def test_any_corruption_of_the_user_cache_is_detected(tmp_path):
    file = tmp_path / files.USER_CACHE_FILE
    files.write_user_cache(file, UserTable(3, {"ada": user("on")}))
    whole = file.read_bytes()
    for at in range(len(whole)):
        for damaged in (whole[:at], whole[:at] + bytes([whole[at] ^ 1]) + whole[at + 1 :]):
            file.write_bytes(damaged)
            with pytest.raises(InvariantError):
                files.read_user_cache(file)


def test_flood_of_denials_is_bounded_and_rotates_no_change_away(tmp_path, monkeypatch):
    monkeypatch.setattr(audit_log, "FILE_BYTES", 2000)
    clock = SimpleNamespace(monotonic=lambda: 1.0, wall_ms=lambda: 0)
    (tmp_path / "audit-changes.jsonl").write_text('{"cut off')
    kept = audit_log.AuditLog("n1", tmp_path, clock)
    kept.record_change("ada", "h:1", "CONFIG SET timeout 1", "OK")
    for number in range(1000):
        kept.record_refusal(audit_log.AclLogEntry("key", "toplevel", b"%d" % number, "eve"), "h:2", 5)
    clock.monotonic = lambda: 2.0
    for _ in range(150):
        kept.record_refusal(audit_log.AclLogEntry("auth", "toplevel", b"AUTH", "eve\n"), "h:2", 5)
    last = asyncio.run(kept.read("refusals", 3))
    assert [(item["count"], item.get("left_out")) for item in last] == [(1, 900), (10, None), (100, None)]
    assert len(kept.recent) == 5
    assert sum(path.stat().st_size for path in tmp_path.iterdir()) < 5000
    assert [item["user"] for item in asyncio.run(kept.read("changes", 10))] == ["ada"]


@pytest.mark.parametrize("forms", ["~%d", "&%d", "+select|%d", "(~%d)", "#%064d !%064d", ">%064d <%064d"])
def test_a_rule_does_not_copy_the_earlier_ones(monkeypatch, forms):
    rules, copied = [form % number for form in forms.encode().split() for number in range(2000)], []

    def measured(given):
        for rule in given:
            tracemalloc.reset_peak()
            before = tracemalloc.get_traced_memory()[0]
            yield rule
            copied.append(tracemalloc.get_traced_memory()[1] - before)

    monkeypatch.setattr("raftkv.access.rules._join_selectors", measured)
    tracemalloc.start()
    try:
        apply_rules(User(), rules, secrets.token_bytes)
    finally:
        tracemalloc.stop()
    assert 0 < sum(copied) < 4000 * len(rules)
