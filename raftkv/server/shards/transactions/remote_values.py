"""Runs the commands of a coordinator's script whose values have no copy there.

Such a command goes into its shard's part as it is, and its reply comes from the shard's trial of that part
(:mod:`.exploration`).
"""

from __future__ import annotations

from collections.abc import Callable, Container
from typing import Final

from raftkv.commands.registry import Argv, Context, lookup
from raftkv.commands.routing import Route
from raftkv.commands.search.pipeline import execution
from raftkv.commands.search.statistics import Tally
from raftkv.commands.sorting import SORTS, pattern_keys
from raftkv.commands.traits import KeyRef, Removes
from raftkv.commands.unlocked_reads import UNLOCKED_GROUPS, unpack_reply
from raftkv.errors import CommandError
from raftkv.protocol.decoder import ReplyParser
from raftkv.protocol.encoder import encode
from raftkv.protocol.replies import OK, Reply
from raftkv.server.shards.transactions.calls import Call, Resolver, UnsupportedError
from raftkv.server.shards.transactions.exploration import Run
from raftkv.server.shards.transactions.gathering import check_computable, needs_of, used_keys
from raftkv.server.shards.transactions.parts import PartsBuilder
from raftkv.server.shards.transactions.splitting import merge_listings
from raftkv.server.shards.transactions.streaming import Stored
from raftkv.server.shards.transactions.values import Detail, Need, part_query, stand_in

_MOVES: Final = frozenset({"RENAME", "RENAMENX", "COPY"})
"""The commands that store the value of their first key at their second, without looking into it."""
_NO_KEYS: Final[dict[str, Reply]] = {"KEYS": [], "SCAN": [b"0", []], "DBSIZE": 0, "RANDOMKEY": None}
"""The guesses at the commands that list keys."""


def reply_to(ctx: Context, argv: Argv) -> Reply:
    """Run a command on the scratch keyspace. Its error is its reply."""
    try:
        return lookup(argv).function(ctx, argv)
    except CommandError as error:
        return error.with_traceback(None)


class RemoteValues:
    """The values that one run reaches through their shards. The methods raise UnsupportedError."""

    def __init__(
        self,
        ctx: Context,
        resolver: Resolver,
        builder: PartsBuilder,
        run: Run,
        eventual: Container[int],
        charge: Callable[[Argv], None],
    ) -> None:
        """``charge`` counts a command that enters a part, and ``eventual`` holds the databases that none may use."""
        self._ctx, self._resolver, self._builder, self.run = ctx, resolver, builder, run
        self._eventual, self._charge = eventual, charge
        self.writes: list[tuple[int, int]] = []
        """The shard and position of each write that has succeeded in its trial. The caller takes them."""
        self.changed: dict[KeyRef, None] = {}
        """The keys with hooks that those have changed. The caller takes them too."""
        self.rolled_back: list[list[KeyRef]] = []
        """The keys of the commands in a shard's part that were rolled back. They stay there, or their replies would be lost."""

    def _keys_of(self, call: Call) -> list[KeyRef]:
        return [key_ref for key_ref, _ in used_keys(call, self._ctx.keyspace)]

    def _check_database(self, number: int) -> None:
        if number in self._eventual:
            raise UnsupportedError(
                "an eventual database cannot be used together with a linearizable one; nothing was done"
            )

    def note_keys(self, call: Call) -> None:
        """Count a command, and have its keys locked."""
        self.run.next_call()
        for key_ref in self._keys_of(call):
            self._check_database(key_ref[0])
            self.run.use(key_ref)

    def has_any(self, call: Call) -> bool:
        """Return whether only a shard has the value of one of a command's keys."""
        return any(map(self.run.is_remote, self._keys_of(call)))

    def leaves_to_shard(self, call: Call) -> bool:
        """Return whether a write of the transaction runs only on its shard, because its values are not here anyway."""
        assert call.command is not None
        is_plain = call.command.group not in UNLOCKED_GROUPS and not call.command.reads_any_key(call.argv)
        if is_plain and all(map(self.run.is_read, self._keys_of(call))) and not self.has_any(call):
            return False
        self.run.note_remote_write(used_keys(call, self._ctx.keyspace))
        return True

    def needs_shard(self, call: Call) -> bool:
        """Return whether a script's command, which needs no values brought together, is to run where its keys are."""
        assert call.command is not None
        if call.command.group in UNLOCKED_GROUPS:
            return not call.command.write or call.command.name == "FT.DEL"
        if call.command.reads_any_key(call.argv) or not self.has_any(call):
            return False
        if call.command.name in SORTS and b"BY" in map(bytes.upper, call.argv[2:]):  # only a script's SORT orders a set
            return bool(self.ask_shard(call.database, [b"TYPE", call.keys[0]]) != "set")
        return True

    def _add(self, shard: int, database: int, argv: Argv, key_refs: list[KeyRef]) -> bytes | None:
        self._charge(argv)
        self._builder.add(shard, database, argv, all_or_nothing=True)
        self._ctx.keyspace.on_rollback(self.rolled_back.append, key_refs)
        return self.run.reply_to_last(shard, self._builder.commands_of(shard), key_refs)

    def ask_shard(self, database: int, argv: Argv) -> Reply:
        """Add a command to the part of its keys' shard, and return the reply that it has there."""
        return self.ask(self._resolver.resolve(database, argv), argv)

    def ask(self, call: Call, argv: Argv) -> Reply:
        """Like :meth:`ask_shard`, given a call with the same command and keys as ``argv``."""
        assert call.command is not None
        shard = call.shards[0]
        if (packed := self._add(shard, call.database, argv, self._keys_of(call))) is not None:
            reply = unpack_reply(packed)
        else:  # as if the value were empty
            reply = None if call.command.group in UNLOCKED_GROUPS else reply_to(self._ctx, argv)
        if call.command.write:
            if call.command.name != "FT.DEL" or self.has_any(call):
                self.run.note_remote_write(used_keys(call, self._ctx.keyspace))
            elif reply == 1:  # only the shard knows the index, but the copy can follow
                self._ctx.keyspace[call.database].delete(call.keys[0])
            if not isinstance(reply, CommandError):  # an error is the script's to handle
                self.writes.append((shard, len(self._builder.commands_of(shard)) - 1))
            if (changed := self.run.changed_by_last(shard)) is None:
                changed = [] if reply is None else self._keys_of(call)[:1]
            self.changed |= dict.fromkeys(changed)
        return reply

    def ask_without_keys(self, call: Call) -> Reply:
        """Run a command such as KEYS, FT.SEARCH or FLUSHDB at this point of the shards' parts. Raises CommandError."""
        command, argv = call.command, call.argv
        assert command is not None
        assert command.routing is not None
        self.run.next_call()
        self._check_database(call.database)
        if call.shards:
            self.run.require_all_slots()
        routing, shards = command.routing, call.shards or [self._builder.highest_shard]

        def ask(form: Argv) -> list[Reply]:
            found = [self._add(shard, call.database, form, []) for shard in shards]
            replies = [unpack_reply(packed) for packed in found if packed is not None]
            if errors := [reply for reply in replies if isinstance(reply, CommandError)]:
                raise errors[0]
            return replies if len(replies) == len(shards) else []

        if routing.route is Route.QUERY:
            assert routing.parse is not None
            request = routing.parse(argv, (query := execution.Run(None, "")).work)
            known = Tally() if request.needs_statistics else None
            while (replies := ask(execution.for_shards(argv, known))) and execution.add_tallies(known, replies):
                pass
            return execution.merge(request, replies, query) if replies else None
        replies = ask(argv if routing.for_shard is None else routing.for_shard(argv))
        if command.name in _NO_KEYS:
            return merge_listings(argv, replies or [_NO_KEYS[command.name]], self._ctx.rng)
        if command.write:
            self.writes += [(shard, len(self._builder.commands_of(shard)) - 1) for shard in shards]
            for database, key in self.run.note_flush(call.database if command.removes is Removes.DATABASE else None):
                self._ctx.keyspace[database].delete(key)
            return OK
        if replies and call.shards:
            return routing.merged(argv, ReplyParser().feed(b"".join([encode(reply, 3) for reply in replies])))
        return replies[0] if replies else None

    def bring(self, call: Call) -> Stored | None:
        """Provide what a command needs in order to run on the scratch keyspace: stand-ins, or else copies. If it moves a
        stand-in, return the value that must take its place.
        """
        assert call.command is not None
        ctx, run, is_sort, origin = self._ctx, self.run, call.command.name in SORTS, None
        if not is_sort:
            check_computable(call)
        if self.has_any(call):
            needs = {ref: need for ref, need in needs_of(call, ctx.keyspace).items() if run.is_remote(ref)}
            if call.command.name in _MOVES and run.unchanged(source := (call.database, call.keys[0])) is not None:
                origin, needs[source] = Stored(source, call.command.name == "COPY"), Need(*source, Detail.EXISTENCE)
            run.require_whole([ref for ref, need in needs.items() if need.detail is Detail.WHOLE])
            for need in needs.values():
                self._create_stand_in(need)
            ctx.db_index = call.database
        if is_sort:
            formed = [(call.database, key) for key in pattern_keys(ctx, call.argv)]
            for key_ref in formed:
                run.use(key_ref)
            run.require_whole(formed)
        return origin

    def _create_stand_in(self, need: Need) -> None:
        self._ctx.db_index = need.database
        if need.detail is Detail.EXISTENCE and (value := self.run.unchanged((need.database, need.key))) is not None:
            self._ctx.db.set(need.key, b"")
            if value.expire_at_ms is not None:
                self._ctx.db.set_expiry(need.key, value.expire_at_ms)
            return
        type_name = self.ask_shard(need.database, [b"TYPE", need.key])
        part = None if (query := part_query(need)) is None else self.ask_shard(need.database, query)
        reply_to(self._ctx, [b"DEL", need.key])
        if type_name != "none":
            reply_to(self._ctx, stand_in(need, type_name, part))
