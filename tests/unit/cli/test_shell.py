"""The shell, the pipe mode and ``raftkv bench`` against a tiny RESP server in a thread."""

from __future__ import annotations

import io
import json
import socketserver
import threading
from collections.abc import Iterator
from pathlib import Path

import hiredis
import pytest

from raftkv.admin import probe
from raftkv.admin.endpoint import Endpoint
from raftkv.cli import bench
from raftkv.cli.shell.pipe import pump
from raftkv.cli.shell.repl import Options, Shell, belongs_in_history, history_file, split_commands
from raftkv.errors import ConfigError, ProtocolError, RaftKVError


class Handler(socketserver.BaseRequestHandler):
    """Echoes arguments: ``ERR`` is an error, ``DROP`` closes, AUTH wants ``secret``, inline PING works."""

    def handle(self) -> None:
        buffer, reader, inline = b"", hiredis.Reader(), True
        while data := self.request.recv(65536):
            buffer += data
            while inline and buffer and (inline := buffer[:1] != b"*") and b"\n" in buffer:
                buffer = buffer.partition(b"\n")[2]
                self.request.sendall(b"+PONG\r\n")
            if inline:
                continue
            reader.feed(buffer)
            buffer = b""
            while (words := reader.gets()) is not False:
                reply = self.reply(words)
                if reply is None:
                    return
                self.request.sendall(reply)
                inline = words == [b"HELLO"]

    @staticmethod
    def reply(words: list[bytes]) -> bytes | None:
        match words[0].upper():
            case b"DROP":
                return None
            case b"ERR":
                return b"-ERR told so\r\n"
            case b"AUTH":
                return b"+OK\r\n" if words[-1] == b"secret" else b"-WRONGPASS no\r\n"
            case b"RAFT.STATUS":
                return b"*4\r\n$4\r\nrole\r\n$6\r\nleader\r\n$4\r\nterm\r\n:3\r\n"
            case b"SUBSCRIBE":
                return b">3\r\n$9\r\nsubscribe\r\n$1\r\na\r\n:1\r\n>3\r\n$7\r\nmessage\r\n$1\r\na\r\n$4\r\nlast\r\n"
            case b"UNSUBSCRIBE":
                return b"*3\r\n$11\r\nunsubscribe\r\n$1\r\na\r\n:0\r\n" * len(words[1:])
            case b"MONITOR":
                return b"+OK\r\n+last\r\n"
            case b"ECHO":
                return b"$%d\r\n%b\r\n" % (len(words[1]), words[1])
        return b"+OK\r\n"


@pytest.fixture
def port() -> Iterator[int]:
    class Server(socketserver.ThreadingTCPServer):
        daemon_threads = True
        allow_reuse_address = True

    with Server(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        yield server.server_address[1]
        server.shutdown()
        thread.join()


def shell_on(port: int, **options: object) -> tuple[Shell, io.BytesIO]:
    out = io.BytesIO()
    return Shell(Options(Endpoint("127.0.0.1", port, **options)), out), out


def test_replies_are_shown_and_errors_counted(port: int, capsys: pytest.CaptureFixture[str]):
    shell, out = shell_on(port)
    shell.execute_lines(["echo one", "", "# a comment", "err", 'echo "unclosed', 'echo "t w o"'])
    shell.close()
    assert out.getvalue() == b"one\nERR told so\nt w o\n"
    assert shell.failures == 2
    assert "line 5: Protocol error: unbalanced quotes" in capsys.readouterr().err


def test_a_lost_connection_is_reported_and_the_next_command_reconnects(port: int, capsys: pytest.CaptureFixture[str]):
    shell, out = shell_on(port)
    assert not shell.execute([b"drop"])
    assert shell.execute([b"echo", b"again"])
    shell.close()
    assert out.getvalue() == b"again\n"
    assert "closed the connection" in capsys.readouterr().err


def test_the_database_and_transaction_state_are_tracked(port: int):
    shell, _ = shell_on(port)
    shell.execute([b"select", b"3"])
    shell.execute([b"multi"])
    assert (shell.database, shell.in_transaction) == ("3", True)
    shell.execute([b"exec"])
    assert not shell.in_transaction
    shell.execute([b"reset"])
    shell.close()
    assert shell.database == "0"


def test_a_refused_password_is_an_error(port: int):
    shell, _ = shell_on(port, password="wrong")
    with pytest.raises(RaftKVError, match="WRONGPASS"):
        shell.execute([b"ping"])


def test_secrets_stay_out_of_the_history(monkeypatch: pytest.MonkeyPatch, tmp_path: Path):
    assert not belongs_in_history("AUTH secret")
    assert not belongs_in_history("hello 3 auth default secret")
    assert not belongs_in_history("config set requirepass x")
    assert belongs_in_history("set auth x")
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    assert history_file() == tmp_path / "raftkv" / "history"


@pytest.mark.parametrize(
    "line",
    [
        '"AUTH" pw',
        r'"\x41UTH" pw',
        "'acl' 'setuser' bob '>pw",
        "MIGRATE host 1 k 0 100 AUTH2 bob pw",
        "config set masterauth pw",
        "ACL DRYRUN bob AUTH pw",
        "RAFT.ONCE token ACL SETUSER bob >pw",
        "ping\nauth pw",
    ],
)
def test_quoted_and_wrapped_secrets_stay_out_of_the_history(line: str):
    assert not belongs_in_history(line)


@pytest.mark.parametrize("space", ["\u3000", "\xa0", "\x1f", "\x85"])
def test_only_ascii_whitespace_separates_arguments(port: int, space: str):
    shell, out = shell_on(port)
    shell.execute_lines([f"echo a{space}b{space}\n"])
    shell.close()
    assert out.getvalue().decode() == f"a{space}b{space}\n"


@pytest.mark.parametrize(("line", "shown"), [("monitor", b"OK\n"), ("subscribe a", b"subscribe\na\n1\nmessage\na\n")])
def test_a_stream_is_printed_until_it_is_interrupted(port: int, line: str, shown: bytes):
    class Terminal(io.BytesIO):
        def flush(self) -> None:
            if self.getvalue().endswith(b"last\n"):
                raise KeyboardInterrupt

    out = Terminal()
    shell = Shell(Options(Endpoint("127.0.0.1", port)), out)
    with pytest.raises(KeyboardInterrupt):
        shell.execute_lines(["auth secret", line, "echo skipped"])
    shell.close()
    shell.execute_lines(["echo next"])
    shell.close()
    assert out.getvalue() == b"OK\n" + shown + b"last\nnext\n"
    assert shell.options.endpoint.password == "secret"


@pytest.mark.parametrize(
    ("lines", "repeated"),
    [
        (["auth bob secret", "select 2", "read local"], ["AUTH bob secret", "SELECT 2", "read local"]),
        (["hello 3 setname auth auth bob secret", "hello 2"], ["AUTH bob secret", "hello 2"]),
        (["hello 3 auth bob secret", "auth eve secret"], ["AUTH eve secret", "hello 3"]),
        (["auth bob secret", "read local", "reset"], ["HELLO"]),
    ],
)
def test_a_new_connection_has_the_same_user_and_settings(port: int, monkeypatch, lines: list[str], repeated: list[str]):
    shell, _ = shell_on(port, user="admin", password="secret")
    shell.execute_lines([*lines, "drop"])
    received = []
    monkeypatch.setattr(Handler, "reply", lambda _, words: received.append(b" ".join(words).decode()) or b"+OK\r\n")
    shell.execute([b"next"])
    shell.close()
    assert received == [*repeated, "next"]


def test_pasted_lines_are_separate_commands():
    assert split_commands('del a\r\n\nset b "1\n2"\n') == [[b"del", b"a"], [b"set", b"b", b"1\n2"]]
    with pytest.raises(ProtocolError):
        split_commands('del a\nset b "1')


def test_confirmations_are_not_taken_for_later_replies(port: int):
    shell, out = shell_on(port)
    shell.execute_lines(["unsubscribe a a", "echo next"])
    shell.close()
    assert out.getvalue() == b"unsubscribe\na\n0\n" * 2 + b"next\n"


def pump_bytes(port: int, data: bytes, tmp_path: Path):
    path = tmp_path / "input"
    path.write_bytes(data)
    shell, _ = shell_on(port)
    with path.open("rb") as source:
        try:
            return pump(shell.connect().stream, source.fileno(), timeout_s=5)
        finally:
            shell.close()


def test_a_pipe_counts_replies_and_errors(port: int, tmp_path: Path):
    one = b"*2\r\n$4\r\nECHO\r\n$1\r\nx\r\n"
    outcome = pump_bytes(port, one * 5000 + b"*1\r\n$3\r\nERR\r\n" * 12, tmp_path)
    assert (outcome.replies, outcome.errors, outcome.problem) == (5012, 12, "")
    assert outcome.first_errors == ["ERR told so"] * 10


def test_a_pipe_takes_lines_also_without_a_last_line_end(port: int, tmp_path: Path):
    outcome = pump_bytes(port, b"PING\r\nPING\nPING", tmp_path)
    assert (outcome.replies, outcome.errors, outcome.problem) == (3, 0, "")


def test_a_pipe_that_is_cut_off_says_so(port: int, tmp_path: Path):
    outcome = pump_bytes(port, b"*1\r\n$4\r\nDROP\r\n", tmp_path)
    assert outcome.problem


def test_probe_finds_the_leader_and_unreachable_nodes(port: int, closed_port: int):
    assert probe.status(("127.0.0.1", port)) == {"role": "leader", "term": "3"}
    assert probe.leader([("127.0.0.1", closed_port), ("127.0.0.1", port)]) == 1
    assert probe.leader([("127.0.0.1", closed_port)]) is None
    assert probe.serves(("127.0.0.1", port))
    assert not probe.serves(("127.0.0.1", closed_port))
    with pytest.raises(TimeoutError, match="no leader"):
        probe.wait_leader([("127.0.0.1", closed_port)], within_s=0.1)


def plan(port: int, password: str = "", **changes: object) -> bench.Plan:
    values = {
        "endpoint": Endpoint("127.0.0.1", port, password=password),
        "run": "r",
        "workload": "set",
        "clients": 3,
        "pipeline": 4,
        "requests": 50,
        "seconds": 0.0,
        "value_bytes": 8,
        "keyspace": 10,
        "seed": 1,
    }
    return bench.Plan(**(values | changes))


def test_bench_sends_exactly_the_requested_commands(port: int):
    result = bench.run_plan(plan(port, password="secret"))
    assert len(result.latencies_us) == 50
    assert not result.errors
    row = bench.summary("set", result, 1)
    assert row["commands"] == 50
    assert "none" in bench.report([row], "", as_json=False)
    assert "the Python implementation" in bench.report([row], "python", as_json=False)
    assert json.loads(bench.report([row], "c", as_json=True))["fast_path"] == "c"


def test_bench_counts_errors_by_kind(port: int, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setitem(bench.WORKLOADS, "err", bench.Workload(lambda *_: ["ERR"]))
    row = bench.summary("err", bench.run_plan(plan(port, workload="err")), 1)
    assert (row["errors"], row["commands"], row["per_second"]) == ({"ERR": 50}, 0, 0)
    with pytest.raises(RaftKVError, match="WRONGPASS"):
        bench.run_plan(plan(port, password="wrong"))


def test_bench_reports_refused_connections(closed_port: int, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(bench, "RECONNECTS_MAX", 2)
    monkeypatch.setattr(bench, "RECONNECT_DELAY_S", 0.001)
    result = bench.run_plan(plan(closed_port, clients=2))
    assert result.errors == {"cannot connect": 4}
    assert not result.latencies_us


def test_work_is_split_without_a_remainder():
    parts = bench.split(plan(1, clients=5, requests=11), 3)
    assert [part.clients for part in parts] == [2, 2, 1]
    assert [part.requests for part in parts] == [4, 4, 3]
    assert len({part.seed for part in parts}) == 3


def test_percentiles_are_by_nearest_rank():
    ordered = [1000 * number for number in range(1, 101)]
    assert bench.percentile_ms(ordered, 50) == 50
    assert bench.percentile_ms(ordered, 99) == 99
    assert bench.percentile_ms(ordered, 99.9) == 100
    assert bench.percentile_ms([7000], 1) == 7
    assert bench.percentile_ms([], 50) == 0


def test_invalid_bench_options_are_refused_before_any_load():
    for changes, names, processes in (({}, ["nope"], 1), ({"clients": 0}, ["set"], 1), ({}, [], 1), ({}, ["set"], 9)):
        with pytest.raises(ConfigError):
            bench.check(plan(1, **changes), names, processes)
