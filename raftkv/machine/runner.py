"""Runs commands on the state: one after the other, or from their bytes to the bytes of their replies.

What a command means is its function in :mod:`raftkv.commands`. The usual ones also run in :mod:`raftkv.fast`, which
leaves to this module whatever is unusual.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final, Protocol

from raftkv.commands.registry import TABLE, Argv, Context, lookup
from raftkv.errors import CommandError, InvariantError, OutOfMemoryError, UnknownOutcomeError
from raftkv.fast import parse
from raftkv.machine.alarms import first_denied, takes_space
from raftkv.machine.answers import Answered, Apart, Asker, encoded
from raftkv.machine.growth import GrowthLimit
from raftkv.machine.stepper import Stepper
from raftkv.machine.watches import Listener
from raftkv.protocol.replies import Reply

if TYPE_CHECKING:
    from raftkv.fast.plain import Buffer


FEW: Final = 4
"""So many parsed commands gain nothing by going back to their bytes."""
_SCRIPTS: Final = frozenset(b"EVAL EVALSHA FCALL RAFT.AS eval evalsha fcall".split())
"""Nor do these, however many."""


class Observer(Listener, Protocol):
    """Hears of changes, and of the commands that make them. What changes between commands has expired."""

    def concerns(self, raw: Buffer) -> bool:
        """False: the usual ones among these commands, which change only keys that they name, may run unobserved."""
        ...

    def begin(self) -> None:
        """A command runs next; those of a script do within it."""
        ...

    def end(self, context: Context, argv: Argv) -> None:
        """It has run."""
        ...


class Runner:
    """Knows which commands may run now."""

    def __init__(self) -> None:
        self.refusal: CommandError | None = None
        """The answer to commands that may take space, while an alarm stands against them."""
        self.full = False
        """Memory is: the same commands are refused, unless their context says otherwise."""
        self.refuse(None)
        self.growth = GrowthLimit(self, lambda: self.fill(full=True))
        self._brief = frozenset(
            name for name, one in TABLE.items() if "fast" in one.flags or (one.write and one.group == "string")
        )
        """Commands whose replies copy no large value. A pipeline must not hold the replies of many others at once."""
        self.observers: Sequence[Observer] = ()
        """Without any, no command pays for there being such a thing."""
        self.serve: Callable[[Context], None] | None = None
        """Gives what a command has brought to clients that wait for it, before the next one runs; None: nobody waits."""
        self.stepper: Stepper | None = None
        """Set while an entry is applied one command at a time."""
        self.on_reply_error: Callable[[Exception], None] | None = None
        self.failed: Argv | None = None
        """The outermost command that last raised anything but a CommandError."""

    def refuse(self, refusal: CommandError | None) -> None:
        """Answer commands that may take space with ``refusal``, or run them again.

        Without one the hot path pays nothing for there being such a thing: its table is changed instead.
        """
        self.refusal = refusal
        self._open = refusal is None and not self.full
        self._direct = {
            name: (command.function, command.arity)
            for name, command in TABLE.items()
            if command.scope == "data" and not command.subcommands and (self._open or not takes_space(command))
        }
        """Commands without sub-commands by the usual spellings of their names: one look-up on the hot path."""

    def fill(self, *, full: bool) -> None:
        """Say whether memory is full."""
        if full != self.full:
            self.full = full
            self.refuse(self.refusal)

    def abort(self, commands: Sequence[Argv]) -> CommandError | None:
        """The answer to a transaction of which a command would be refused."""
        if self._open or not first_denied(commands):
            return None
        return CommandError(f"Transaction discarded because of: {self.refusal or OutOfMemoryError()}", code="EXECABORT")

    # ------------------------------------------------------------ one by one
    def run(self, context: Context, commands: Sequence[Argv]) -> list[Reply]:
        """Run independent commands in the general way. A command's error is its reply."""
        stepper, growth = self.stepper, self.growth
        if (
            self.serve is None
            and stepper is None
            and (growth.ceiling is None or not growth.concerns(context, commands))
        ):
            return self.run_together(context, commands)
        replies: list[Reply] = []
        for argv in commands:
            if stepper is not None and (skipped := stepper.admit((argv,))) is not None:
                replies.append(skipped)
                continue
            growth.admit(context, (argv,))
            replies += self.run_together(context, (argv,))
            growth.settle(context, (argv,))
            if self.serve is not None:
                self.serve(context)
        return replies

    def run_together(self, context: Context, commands: Sequence[Argv]) -> list[Reply]:
        """The same of commands that nothing comes between, also where a script among them has others run."""
        serve, self.serve = self.serve, None
        stepper, self.stepper = self.stepper, None
        counted = self.growth.ceiling is not None and self.growth.concerns(context, commands)
        run = partial(self.growth.measure, self._run) if counted else self._run
        try:
            if not self.observers or context.keyspace.local:  # a local read changes nothing
                return run(context, commands)
            replies: list[Reply] = []
            for argv in commands:
                for one in self.observers:
                    one.begin()
                replies += run(context, (argv,))
                for one in self.observers:
                    one.end(context, argv)
            return replies
        finally:
            self.serve, self.stepper = serve, stepper  # the node survives a read that raises

    def _run(self, context: Context, commands: Sequence[Argv]) -> list[Reply]:
        replies: list[Reply] = []
        add = replies.append
        find = self._direct.get
        for argv in commands:
            try:
                direct = find(argv[0])
                if direct is None:
                    add(self._run_any(context, argv))
                    continue
                function, arity = direct
                if (len(argv) != arity) if arity >= 0 else (len(argv) < -arity):
                    lookup(argv)  # raises the arity error
                add(function(context, argv))
            except CommandError as error:
                add(error)
            except Exception:
                self.failed = argv
                raise
        return replies

    def _run_any(self, context: Context, argv: Argv) -> Reply:
        command = lookup(argv)
        if self.refusal is not None and takes_space(command):
            return self.refusal
        if context.full and takes_space(command):
            return OutOfMemoryError()
        if command.scope == "data":
            return command.function(context, argv)
        return CommandError(f"'{command.full_name.lower()}' cannot be part of a replicated batch")

    # ------------------------------------------------------------ from bytes to bytes
    def answer(
        self, context: Context, raw: Buffer, count: int, proto: int, room: int, *, writes: bool = True
    ) -> Answered:
        """Run the ``count`` canonical commands in ``raw`` for somebody who speaks RESP ``proto`` (0: nobody waits).

        :meth:`Database.run` does as many as it can; the next then goes the general way, and it has another go. Where
        that does nothing, ever more commands go together. Replies beyond ``room`` bytes are counted and not kept.

        Raises InvariantError when ``raw`` is anything else.
        """
        at = size = misses = 0
        together = 1
        parts: list[bytes] = []
        errors: list[tuple[Argv, Reply]] = []
        quick = not writes or (self._open and self.stepper is None and not (self.observers and self._is_observed(raw)))
        while count:
            if quick and (self._open or not writes):  # a command may have filled the memory
                wanted = proto if size <= room else 0
                at, done, missed, part = context.db.run(raw, at, count, wanted, writes=writes)
                if done:
                    together = 1
                    size += len(part)
                    misses += missed
                    parts.append(part)
                    count -= done
                    if not count:
                        break
            commands, at = parse(raw, at, min(together, count), len(raw), len(raw))
            if not commands:
                raise InvariantError(f"{count} commands are missing of those that a log entry declares")
            together *= 2
            count -= len(commands)
            brief = self._brief.issuperset([argv[0] for argv in commands])
            for some in (commands,) if brief else ([argv] for argv in commands):
                replies = self.run(context, some)
                if proto:
                    answered = self._encoded(some, replies, proto, room - size, writes=writes)
                    parts.append(answered.replies)
                    size += answered.size
                    misses += answered.misses
                    errors += answered.errors
        if at != len(raw):
            raise InvariantError(f"{len(raw) - at} bytes stand behind the commands that a log entry declares")
        if size > room:  # nobody gets them: joining a quarter of a gigabyte could cost a leader its office
            return Answered(b"", size, misses, errors)
        return Answered(parts[0] if len(parts) == 1 else b"".join(parts), size, misses, errors)

    def answer_each(
        self, context: Context, rows: list[bytes], proto: int, *, writes: bool = True
    ) -> tuple[list[bytes], int]:
        """The replies to senders of one command each, up to the first that needs :meth:`answer`; how many are nil."""
        if writes and (self.observers or not self._open or self.stepper is not None):
            return [], 0
        return context.db.run_each(rows, proto, writes=writes)

    def _is_observed(self, raw: Buffer) -> bool:
        return any(one.concerns(raw) for one in self.observers)

    def answer_apart(self, context: Context, askers: Sequence[Asker], *, writes: bool = True) -> Apart:
        """Run what several senders sent for the same database, and keep their replies apart."""
        context.db_index = askers[0].database
        results = Apart()
        together = len({(asker.encoded, asker.proto) for asker in askers}) == 1 and askers[0].encoded
        rows = [asker.raw for asker in askers] if together else []
        while len(results) < len(askers):
            asker = askers[len(results)]
            if together and asker.parsed is None and asker.count == 1:
                replies, _ = self.answer_each(context, rows[len(results) :], asker.proto, writes=writes)
                results += replies
                if replies:
                    continue
            results.append(self.answer_one(context, asker, writes=writes))
        return results

    def answer_one(self, context: Context, asker: Asker, *, writes: bool) -> Answered | list[Reply]:
        """Commands that were parsed already, because one of them is unusual, take the general way if they are few."""
        parsed = asker.parsed
        if not asker.encoded:
            return self.run(context, parsed or [])
        if parsed is None or (len(parsed) > FEW and not _SCRIPTS.issuperset([argv[0] for argv in parsed])):
            return self.answer(context, asker.raw, asker.count, asker.proto, asker.room, writes=writes)
        return self._encoded(parsed, self.run(context, parsed), asker.proto, asker.room, writes=writes)

    def _encoded(
        self, commands: Sequence[Argv], replies: list[Reply], proto: int, room: int, *, writes: bool
    ) -> Answered:
        """Only the client's node encodes replies, and the state is sound if that fails. So it is no failure of apply."""
        try:
            return encoded(commands, replies, proto, room)
        except Exception as error:
            if not writes or self.on_reply_error is None:
                raise
            self.on_reply_error(error)
        lost = UnknownOutcomeError("internal error: the command was executed, but its reply could not be encoded")
        return encoded(commands, [lost] * len(commands), proto, room)
