"""Runs commands one at a time on one keyspace, and checks the rules that every command function must follow."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from chaos.fuzz.cases import Step, format_command
from chaos.fuzz.checks import CheckError, check_equal, check_redis_formats, check_replies
from raftkv.access.permissions import SCRIPTS
from raftkv.commands.registry import Argv, Context, Reactions, lookup
from raftkv.errors import CommandError, RefusedError
from raftkv.machine.batch import commands_in
from raftkv.machine.runner import Runner
from raftkv.protocol.encoder import encode
from raftkv.protocol.replies import Reply
from raftkv.store.digest import slot_digest
from raftkv.store.extensions import extensions_of
from raftkv.store.keyspace import Keyspace
from raftkv.store.slots import key_slot


class CheckedKeyspace:
    """A keyspace that records which keys each command reports as changed."""

    def __init__(self) -> None:
        self.keyspace = Keyspace()
        self._touched: list[bytes] = []
        for database in self.keyspace.databases:
            database.watched = partial(self.keyspace.after_commit, self._touched.append)

    def call(self, database: int, index: int, argv: Argv) -> Reply:
        """Run a command and return its reply or error.

        Raise CheckError if a read or a rejected command changed the state, or if any command changed a key without
        reporting it.
        """
        original_argv, context = list(argv), Context(self.keyspace, database, index)
        try:
            command = lookup(argv)
        except CommandError as error:
            return error
        slots = {key_slot(key) for key in command.keys_of(argv)}
        before = {slot: slot_digest(context.db, slot) for slot in slots}
        is_script = argv[0].upper() in {*SCRIPTS, b"RAFT.AS"}  # it keeps its earlier writes, unless raftkv refuses it
        definitions = self._definitions(is_script)
        self._touched.clear()
        gate, context.follow_ups = self.keyspace.write_gate, self
        try:
            reply = command.function(context, argv) if gate is None else gate.run(context, argv)
        except CommandError as error:
            reply = error
        check_equal("a command changed its arguments", original_argv, argv)
        may_change = command.write and not isinstance(reply, RefusedError if is_script else CommandError)
        if not may_change and (self._touched or definitions != self._definitions(is_script)):
            raise CheckError("a read or a refused command changed the state", format_command(argv))
        for slot in slots.difference(map(key_slot, self._touched)):
            if slot_digest(context.db, slot) != before[slot]:
                raise CheckError("a command changed a key without reporting it", format_command(argv))
        return reply

    def follow_up(self, _context: Context, _argv: Argv, script: Reactions, /) -> CommandError | None:
        """Run the AFTER hooks of a command."""
        return script()

    def discard_events(self) -> None:
        """There are no observers."""

    def disown_pop(self, _session: bytes, _sequence: int, /) -> bool:
        """There are no blocked clients."""
        return True

    def put_back(self, context: Context, database: int, undo: Sequence[Argv]) -> bool:
        return Runner().put_back(context, database, undo)

    def _definitions(self, is_script: bool) -> object:
        """As in Redis, EVAL caches its script whatever the result, so that does not count as a change."""
        library = self.keyspace.library
        code = library.functions if is_script else library.digest()
        return code, [extension.checksum for extension in extensions_of(self.keyspace)]


def run(steps: Sequence[Step]) -> None:
    """Run the commands of the generated log entries ``steps`` on one keyspace, and check each command's behaviour.

    Raises CheckError if a check fails. Exceptions from the code under test propagate.
    """
    checked = CheckedKeyspace()
    for step in steps:
        checked.keyspace.now_ms = step.timestamp_ms
        for database in checked.keyspace.expiring():
            database.expire_due(1)  # other expired keys remain, and commands must treat them as missing
            for key in database.removable_hashes(1):
                database.expire_fields(key, 1)
        if step.fault:
            check_redis_formats(checked.keyspace)
        held = []
        for group in step.groups:
            for argv in commands_in(group):
                reply = checked.call(group.database, step.position, argv)
                check_replies(encode(reply, 2))
                held.append((reply, encode(reply, 3)))
        for extension in extensions_of(checked.keyspace):
            extension.end_entry(step.position)
            extension.housekeep(step.position)
        for reply, raw in held:  # a transaction's replies are encoded after its last command
            check_equal("a later command changed a reply", raw, encode(reply, 3))
    check_redis_formats(checked.keyspace)
