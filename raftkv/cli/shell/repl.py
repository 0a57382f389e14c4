"""``raftkv cli``: run commands from the arguments, a file or an interactive prompt, and print the replies."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import BinaryIO, Final

from raftkv.admin.connection import Connection
from raftkv.admin.endpoint import ConnectError, Endpoint
from raftkv.admin.resp import encode
from raftkv.cli.shell.chaining import ARGUMENTS, is_single_command, split
from raftkv.cli.shell.render import Format, is_text, render
from raftkv.errors import ProtocolError
from raftkv.protocol.inline import split_inline
from raftkv.protocol.typed import ErrorText, Push, Value

_SECRET_LINE: Final = re.compile(
    rb"(\W*|\W*(\d+|raft\.\w+|acl dryrun|command|redis-cli|raftkv) (.* )?)"
    rb"(auth\b|(hello|migrate) .*\bauth|config set .*(pass|secret|auth)|acl setuser\b|(useradd|passwd) )",
    re.IGNORECASE | re.DOTALL,
)
"""Matches commands that may contain a password, also inside a command that wraps another or after a mistaken prefix."""
_SUBSCRIBES: Final = frozenset({b"SUBSCRIBE", b"PSUBSCRIBE", b"SSUBSCRIBE"})
_UNSUBSCRIBES: Final = frozenset({b"UNSUBSCRIBE", b"PUNSUBSCRIBE", b"SUNSUBSCRIBE"})
_STREAMS: Final = _SUBSCRIBES | {b"MONITOR", b"RAFT.WATCH"}
"""Commands after which the server keeps sending."""
_MOVED: Final = re.compile(r"MOVED (\d+) (\S*):(\d{1,5})")
_KEYSPACE: Final = b"RAFT.KEYSPACE"
REDIRECTS_MAX: Final = 16


@dataclass(slots=True)
class Options:
    """The shell's connection and output options."""

    endpoint: Endpoint
    database: str = "0"
    resp3: bool = False
    style: Format = "raw"
    color: bool = False


class Shell:
    """Runs commands over one connection, which is opened on first use and reopened after a failure."""

    def __init__(self, options: Options, output: BinaryIO) -> None:
        self.options = options
        self.database = options.database
        self.in_transaction = False
        self.failures = 0
        """Number of error replies and lost connections so far."""
        self._output = output
        self._connection: Connection | None = None
        self._queued: list[list[bytes]] = []
        """MULTI and the commands of the open transaction."""
        self._is_watching = False
        self._has_whole_keyspace = False
        """Whether the shell has sent RAFT.KEYSPACE ALL of its own accord."""
        self._settings: dict[bytes, list[bytes]] = {}
        """The latest commands that configured the connection, to repeat on the next one."""

    def connect(self) -> Connection:
        """Return the open connection, connecting first if necessary. Raises OSError or RaftKVError."""
        if self._connection is None:
            options = self.options
            connection = options.endpoint.connect(require_login=False)
            try:
                connection.handshake(database=self.database, resp3=options.resp3)
            except BaseException:
                connection.close()
                raise
            self._connection = connection
        return self._connection

    def close(self) -> None:
        """Close the connection. The next command opens a new one."""
        if self._connection is not None:
            self._connection.close()
        self._connection = None
        self.in_transaction = self._is_watching = self._has_whole_keyspace = False

    def execute(self, words: list[bytes]) -> bool:
        """Send one command and print its reply. Return False after an error reply or a lost connection.

        A command such as SUBSCRIBE prints messages until the connection is lost or KeyboardInterrupt is raised.
        """
        try:
            reply = self._follow_redirects(words)
        except ConnectError as error:
            self._report_error(str(error))
            return False
        except (OSError, ProtocolError) as error:
            self._report_lost(error)
            return False
        except KeyboardInterrupt:  # the reply may still arrive, so the connection cannot be reused
            self.close()
            self._report_error("interrupted; the command may have taken effect")
            return False
        if isinstance(reply, ErrorText) and reply.startswith("NOAUTH"):
            self._report_error(self.options.endpoint.missing_password().message)
            return False
        self._show(reply, words)
        if isinstance(reply, ErrorText):
            self.failures += 1
            if words[0].upper() == b"EXEC" and self.in_transaction:
                self._track_state(words)  # a failed EXEC ends the transaction too
            return False
        if words[0].upper() in _STREAMS and not self.in_transaction:
            self._print_stream(words)
            return False
        self._track_state(words)
        return True

    def _print_stream(self, words: list[bytes]) -> None:
        connection = self.connect()
        if self.options.style == "pretty":
            print("Reading messages; press Ctrl-C to stop", file=sys.stderr, flush=True)
        while True:
            try:
                message = connection.read()
            except (OSError, ProtocolError) as error:
                self._report_lost(error)
                return
            self._show(message, words)

    def _reconnect(self, queued: list[list[bytes]]) -> ErrorText | None:
        """Close the connection, and repeat its settings and then ``queued`` on a new one. Return the first error."""
        self.close()
        for command in [*self._settings.values(), *queued]:
            if isinstance(reply := self._call(command), ErrorText):
                self.close()
                return reply
        return None

    def _follow_redirects(self, words: list[bytes]) -> Value:
        """Return the reply to a command, from whichever node MOVED leads to. The shell then stays with that node.

        A refused transaction is queued again there. One with watched keys is not, because the watches would be lost.
        So everything from WATCH to EXEC runs on the whole keyspace, as does whatever has got CROSSSLOT.
        """
        if self._connection is None and (refusal := self._reconnect([])) is not None:
            self._settings = {}  # or no command could run again
            return refusal
        if not self.in_transaction:
            self._select_keyspace(whole=self._is_watching or words[0].upper() == b"WATCH")
        reply, is_exec = self._call(words), words[0].upper() == b"EXEC"
        if self._is_watching or (self.in_transaction and not is_exec):
            return reply
        queued = self._queued if self.in_transaction else []
        for _ in range(REDIRECTS_MAX):
            if not isinstance(reply, ErrorText) or (moved := _MOVED.fullmatch(reply)) is None:
                break
            endpoint = self.options.endpoint
            self.options.endpoint = replace(endpoint, host=moved[2] or endpoint.host, port=int(moved[3]))
            if self.options.style != "raw":
                print(f"-> slot {moved[1]} is at {self.options.endpoint.address}", file=sys.stderr, flush=True)
            if (refusal := self._reconnect(queued)) is not None:
                return refusal
            reply = self._call(words)
        is_cross_slot = isinstance(reply, ErrorText) and reply.startswith("CROSSSLOT Keys in request")
        if is_cross_slot and self._select_keyspace(whole=True):
            for command in [*queued, words]:
                reply = self._call(command)
        return reply

    def _select_keyspace(self, *, whole: bool) -> bool:
        """Send RAFT.KEYSPACE, unless the user has chosen a mode. Return whether the mode has changed."""
        if whole == self._has_whole_keyspace or _KEYSPACE in self._settings:
            return False
        if isinstance(self._call([_KEYSPACE, b"ALL" if whole else b"SHARD"]), ErrorText):  # an older server
            return False
        self._has_whole_keyspace = whole
        return True

    def _call(self, words: list[bytes]) -> Value:
        connection = self.connect()
        connection.send(encode(words))
        name = words[0].upper()
        # These commands are confirmed once per channel, in RESP3 by push messages, and have no other reply.
        left = max(len(words) - 1, 1) if name in _SUBSCRIBES | _UNSUBSCRIBES else 0
        while True:
            reply = connection.read()
            if left and isinstance(reply, list) and reply[:1] == [name.lower()]:
                left -= 1
                if not left:
                    return reply
            elif not isinstance(reply, Push):
                return reply
            self._show(reply, words)

    def execute_arguments(self, words: list[str], *, several: bool) -> None:
        """Run the command-line arguments: ``help``, one command, or several commands up to the first failure.

        Arguments that are valid as a single command are sent as one, unless ``several`` is set.
        """
        if words[0].lower() == "help":
            from raftkv.cli.shell.hints import describe

            self._output.write(describe(words[1:]).encode(errors="replace") + b"\n")
            return
        commands = split(words)
        if several and commands is None:
            self._report_error(
                f"--several accepts only complete commands among {', '.join(ARGUMENTS)}; use --file for others"
            )
            return
        if not several and commands and len(commands) > 1 and is_single_command(words):
            print(f"raftkv cli: this is sent as one {words[0].upper()}; --several would split it", file=sys.stderr)
            commands = None
        for command in commands or [words]:
            if not self.execute([os.fsencode(word) for word in command]):
                return

    def execute_lines(self, lines: Iterable[str]) -> None:
        """Run one command per line, skipping blank lines and ``#`` comments. Errors are printed and counted."""
        for number, line in enumerate(lines, 1):
            if not line.strip() or line.lstrip().startswith("#"):
                continue
            try:
                words = split_inline(line.encode("utf-8", "surrogateescape"))
            except ProtocolError as error:
                self._report_error(f"line {number}: {error.message}")
                continue
            self.execute(words)

    def _track_state(self, words: list[bytes]) -> None:
        """Track the state of the connection, which the prompt displays and the next connection restores."""
        name = words[0].upper()
        if name == b"SELECT" and not self.in_transaction:
            self.database = words[1].decode(errors="replace")
        elif name == b"MULTI":
            self.in_transaction, self._queued = True, [words]
        elif name in (b"EXEC", b"DISCARD", b"RESET"):
            self.in_transaction = self._is_watching = False
            if name == b"RESET":
                self.database, self._settings = "0", {}
                self._remember_login([b""])
        elif self.in_transaction:
            self._queued.append(words)
        elif name in (b"WATCH", b"UNWATCH"):
            self._is_watching = name == b"WATCH"
        elif name == b"AUTH":
            self._remember_login(words[1:])
        elif name in (b"HELLO", b"READ", _KEYSPACE) and len(words) > 1:
            self._settings[name] = words
            options = words[2:] if name == b"HELLO" else []
            while options:
                if is_login := options[0].upper() == b"AUTH":
                    self._remember_login(options[1:3])
                    self._settings[name] = words[:2]  # repeating this login could undo a later one
                options = options[3 if is_login else 2 :]

    def _remember_login(self, arguments: list[bytes]) -> None:
        user, password = map(os.fsdecode, [b"", *arguments][-2:])
        self.options.endpoint = replace(self.options.endpoint, user=user, password=password)

    def _show(self, reply: Value, words: list[bytes]) -> None:
        options = self.options
        self._output.write(render(reply, options.style, text=is_text(words), color=options.color))
        self._output.flush()

    def _report_lost(self, error: Exception) -> None:
        self.close()
        self._report_error(f"{self.options.endpoint.address}: {getattr(error, 'strerror', None) or error}")

    def _report_error(self, message: str) -> None:
        self.failures += 1
        print(f"raftkv cli: {message}", file=sys.stderr, flush=True)


def history_file() -> Path:
    """Return the path of the prompt's history file, ``$XDG_STATE_HOME/raftkv/history``."""
    state = os.environ.get("XDG_STATE_HOME") or str(Path.home() / ".local" / "state")
    return Path(state) / "raftkv" / "history"


def belongs_in_history(line: str) -> bool:
    """Return whether a line is free of passwords and may be saved in the history."""
    for typed in (line, *line.splitlines()):  # pasted text may hold several commands
        raw = " ".join(typed.split()).encode("utf-8", "surrogateescape")
        try:
            words = split_inline(raw)
        except ProtocolError:
            words = raw.translate(None, b"\"'").split()
        if _SECRET_LINE.match(b" ".join(words)):
            return False
    return True


def split_commands(text: str) -> list[list[bytes]]:
    """Split typed or pasted text into one command per line. Quotes may span lines. Raises ProtocolError."""
    commands, pending = [], b""
    for line in text.encode("utf-8", "surrogateescape").splitlines(keepends=True):
        pending += line
        with suppress(ProtocolError):
            commands.append(split_inline(pending))
            pending = b""
    return [words for words in [*commands, split_inline(pending)] if words]


def run_prompt(shell: Shell) -> int:
    """Read lines from the terminal until ``exit`` or Ctrl-D."""
    from prompt_toolkit import PromptSession
    from prompt_toolkit.history import FileHistory, History, InMemoryHistory
    from prompt_toolkit.shortcuts import clear
    from prompt_toolkit.styles import Style

    from raftkv.cli.shell.hints import CommandCompleter, HintProcessor, describe

    class FilteredHistory(FileHistory):
        def store_string(self, string: str) -> None:
            if belongs_in_history(string):
                super().store_string(string)

    history: History = InMemoryHistory()
    try:
        path = history_file()
        path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        path.touch(mode=0o600)
        history = FilteredHistory(str(path))
    except OSError as error:
        print(f"raftkv cli: no history file: {error}", file=sys.stderr)
    session: PromptSession[str] = PromptSession(
        history=history,
        completer=CommandCompleter(),
        complete_while_typing=False,
        input_processors=[HintProcessor()],
        style=Style.from_dict({"hint": "#808080"} if shell.options.color else {}),
    )
    while True:
        try:
            commands = split_commands(session.prompt(_prompt_text(shell)))
        except KeyboardInterrupt:
            continue
        except EOFError:
            return 0
        except ProtocolError as error:
            print(f"raftkv cli: {error.message}", file=sys.stderr)
            continue
        for words in commands:
            match words[0].lower():
                case b"exit" | b"quit":
                    return 0
                case b"clear":
                    clear()
                case b"help":
                    print(describe([word.decode("utf-8", "replace") for word in words[1:]]))
                case _:
                    try:
                        if not shell.execute(words):
                            break
                    except KeyboardInterrupt:
                        shell.close()  # the connection may be subscribed or monitoring
                        break


def _prompt_text(shell: Shell) -> str:
    options = shell.options
    database = f"[{shell.database}]" if shell.database != "0" else ""
    return f"{options.endpoint.address}{database}{'(TX)' if shell.in_transaction else ''}> "
