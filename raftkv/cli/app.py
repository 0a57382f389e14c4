"""Registers the ``raftkv`` subcommands and their options. The implementations are in separate modules."""

from __future__ import annotations

import inspect
import os
import secrets
import sys
from contextlib import closing
from io import BufferedReader, TextIOWrapper
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from chaos.fuzz.command import fuzz
from chaos.matrix.command import matrix
from chaos.run.command import app as chaos_app
from chaos.sim.command import sim
from chaos.toxiproxy.command import toxiproxy
from raftkv import __version__
from raftkv.admin.endpoint import Endpoint
from raftkv.cli.cluster.audit import audit
from raftkv.cli.cluster.autopilot import add_autopilot_commands
from raftkv.cli.cluster.commands import app as cluster_app
from raftkv.cli.cluster.users import app as users_app
from raftkv.cli.failures import exit_on_error
from raftkv.cli.help import RootGroup
from raftkv.cli.migrate.export import export
from raftkv.cli.migrate.import_file import import_file
from raftkv.cli.operator import app as operator_app
from raftkv.cli.options import Database, OutputFormat, connects
from raftkv.cli.program import program
from raftkv.cli.rollback.command import rollback
from raftkv.cli.server import CONFIG, serve
from raftkv.cli.shards.commands import app as shards_app
from raftkv.cli.shell.ctl import EPILOG, ctl
from raftkv.cli.storage.archive import app as archive_app
from raftkv.cli.storage.backup import app as backup_app
from raftkv.cli.storage.diff import diff
from raftkv.cli.storage.recover import recover
from raftkv.cli.storage.repair import repair
from raftkv.cli.storage.restore import restore
from raftkv.cli.storage.snapshot import app as snapshot_app
from raftkv.cli.storage.wal import app as wal_app
from raftkv.config import OTHER_FLAGS, SETTINGS, Setting, load
from raftkv.errors import ConfigError
from raftkv.revision import COMMIT
from raftkv.util.setting_types import YesNo
from raftkv.util.temporary import require_memory_directory, temporary_directory
from raftkv.util.text_encoding import BOM_BYTES, encoding_of

if TYPE_CHECKING:
    from raftkv.cli.shell.repl import Shell

RUN_PANEL: Final = "Run nodes"
USE_PANEL: Final = "Use and manage a cluster"
BACKUP_PANEL: Final = "Back up and restore"
RESCUE_PANEL: Final = "Inspect and repair a node's files"
TESTING_PANEL: Final = "Test for bugs"
"""Titles under which ``raftkv --help`` lists the commands."""

app = typer.Typer(
    name="raftkv",
    cls=RootGroup,
    help="A replicated, linearizable key-value store that speaks the Redis protocol.",
    no_args_is_help=True,
    add_completion=False,
    pretty_exceptions_enable=False,
    context_settings={"help_option_names": ["--help", "-h"]},
)


def _show_version(wanted: bool) -> None:
    if wanted:
        print(f"raftkv {__version__} ({COMMIT})" if COMMIT else f"raftkv {__version__}")
        raise typer.Exit


@app.callback()
def _root(
    _version: Annotated[
        bool, typer.Option("--version", "-V", callback=_show_version, is_eager=True, help="Print the version and exit.")
    ] = False,
) -> None:
    """A replicated, linearizable key-value store that speaks the Redis protocol."""


# ------------------------------------------------------------------------ server
def _server(**given: Any) -> None:
    """Run one node until SIGTERM or Ctrl-C.

    Every setting can come from a TOML file (--config), the environment (RAFTKV_...) or a flag; flags take precedence.
    """
    raise typer.Exit(serve(given))


def _flag(setting: Setting) -> inspect.Parameter:
    """Build the option for one setting. Values stay strings: the settings table validates them and reports errors."""
    switch = isinstance(setting.kind, YesNo)
    name = f"{setting.flag}/--no-{setting.flag[2:]}" if switch else setting.flag
    option = typer.Option(
        name,
        help=setting.help_text,
        rich_help_panel=setting.group,
        show_default=False,
        metavar=None if switch else "VALUE",
    )
    kind: Any = bool | None if switch else str | None
    return inspect.Parameter(
        setting.name, inspect.Parameter.KEYWORD_ONLY, default=None, annotation=Annotated[kind, option]
    )


def _declare_server() -> None:
    """Add one option per setting to the signature of ``_server``, then register the command."""
    config = inspect.Parameter(
        "config",
        inspect.Parameter.KEYWORD_ONLY,
        default=None,
        annotation=Annotated[
            Path | None, typer.Option(CONFIG, "-c", metavar="FILE", help="TOML file with settings; also RAFTKV_CONFIG.")
        ],
    )
    others = [
        config.replace(name=name, annotation=Annotated[str | None, typer.Option(*flags, hidden=True)])
        for name, flags in OTHER_FLAGS.items()
    ]
    parameters = [config, *map(_flag, SETTINGS.values()), *others]
    _server.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]  # what inspect.signature reads
    _server.__annotations__ = {parameter.name: parameter.annotation for parameter in parameters}
    app.command("server", rich_help_panel=RUN_PANEL)(_server)


_declare_server()


# --------------------------------------------------------------------------- dev
@app.command("dev", rich_help_panel=RUN_PANEL)
def _dev(
    context: typer.Context,
    nodes: Annotated[int, typer.Option("--nodes", help="Number of nodes per shard.")] = 3,
    shards: Annotated[
        int | None,
        typer.Option(
            "--shards",
            help="Number of shards. Each uses ports 10 higher than the one before. Default: as many as DATA holds, or 1.",
        ),
    ] = None,
    port: Annotated[
        int,
        typer.Option(
            "--port",
            help="Node i listens for clients at PORT+i-1, for HTTP 1000 higher, for Redis applications 3000 higher (the "
            "proxy port, if free) and for its peers 10000 higher.",
        ),
    ] = 7379,
    api_port: Annotated[
        int | None,
        typer.Option(
            "--api-port", help="First port of the HTTP API and the web console; 0: off. Default: PORT+2000, if free."
        ),
    ] = None,
    grpc_port: Annotated[int, typer.Option("--grpc-port", help="First port of the gRPC API; 0: off.")] = 0,
    data: Annotated[Path, typer.Option("--data", help="Directory; node i's data is in DATA/node<i>/data.")] = Path(
        "data"
    ),
    in_memory: Annotated[
        bool, typer.Option("--in-memory", help="Keep the files under /dev/shm, and discard them at the end.")
    ] = False,
    config: Annotated[Path | None, typer.Option("--config", help="TOML file with settings for every node.")] = None,
    restart: Annotated[bool, typer.Option("--restart", help="Restart nodes that exit unexpectedly.")] = False,
    eventual: Annotated[
        str,
        typer.Option(
            "--eventual", metavar="1,2", help="Eventual databases: writable on any node, even if partitioned."
        ),
    ] = "",
    zones: Annotated[str, typer.Option("--zones", metavar="a,b,c", help="The zone of each node of a shard.")] = "",
    priorities: Annotated[
        str, typer.Option("--priorities", metavar="2,1,0", help="The leader priority of each node of a shard.")
    ] = "",
    faults: Annotated[
        bool, typer.Option("--faults", help="Allow FAULT and the Faults view, to try partitions.")
    ] = False,
    with_tls: Annotated[
        bool, typer.Option("--tls", help="TLS on all ports, with a generated CA that is kept in DATA/tls.")
    ] = False,
) -> None:
    """Run a cluster on this machine, one process for each node; Ctrl-C stops it and keeps the data.

    Settings for every node: --config, or the environment (RAFTKV_FSYNC=everysec raftkv dev).
    """
    from raftkv.admin import tls, topology
    from raftkv.cli import dev

    directory = None
    if in_memory:
        if data != Path("data"):
            raise ConfigError("--in-memory and --data are both given; keep one of them")
        directory = temporary_directory(require_memory_directory())
        context.call_on_close(directory.remove)
        data = Path(directory.path)
    stored = topology.shards_in(data)
    members = topology.sharded_layout(stored if shards is None else shards, nodes, port, data)
    if shards is not None and shards < stored:
        raise ConfigError(
            f"--shards is {shards}, but {data} holds {stored} shards; nothing was started. To shrink the cluster, start "
            f"it without --shards and run `{program()} shards remove {stored - 1} -p {port}`, then stop it and delete "
            f"{data / f'shard{stored - 1}'}."
        )
    flags = ({"eventual": eventual} if eventual else {}) | ({"faults": "yes"} if faults else {})
    if with_tls:
        context.with_resource(tls.local_authority(data / "tls"))
    flags |= {"in_memory": "yes"} if in_memory else {}
    settings = load(config, os.environ, flags)  # report an invalid setting once, before any node starts
    if settings.in_memory and not in_memory:
        raise ConfigError(f"the setting in_memory is for a single node; use {program()} dev --in-memory")
    tls_flags = dev.TlsFlags.of(settings, tls.arguments())
    api_ports = topology.api_ports(members, api_port)
    grpc_ports = topology.ports_from(members, grpc_port, "--grpc-port", api_ports.values()) if grpc_port else {}
    proxy_ports = topology.ports_at(members, topology.PROXY_OFFSET, [*api_ports.values(), *grpc_ports.values()])
    if settings.proxy_listen and len(members) == 1:  # only a single node can use an address from the settings
        proxy_ports = {}
    cluster = dev.Cluster(
        members,
        extra=[
            *([] if config is None else ["--config", str(config)]),
            *(["--eventual", eventual] if eventual else []),
            *(["--faults"] if faults else []),
            *(dev.in_memory_flags(settings) if in_memory else []),
        ],
        temporary=directory,
        node_flags=dev.placement_flags(nodes, zones, priorities),
        restart=restart,
        user="admin" if settings.admin_password else "",
        password=(settings.admin_password or settings.requirepass).reveal(),
        has_console=settings.console != "no",
        tls_flags=tls_flags,
        api_ports=api_ports,
        grpc_ports=grpc_ports,
        proxy_ports=proxy_ports,
    )
    raise typer.Exit(cluster.run())


# ----------------------------------------------------------------------- cluster
add_autopilot_commands(cluster_app)
app.add_typer(operator_app, name="operator", rich_help_panel=RUN_PANEL)
app.add_typer(cluster_app, name="cluster", rich_help_panel=USE_PANEL)
app.add_typer(shards_app, name="shards", rich_help_panel=USE_PANEL)
app.add_typer(users_app, name="user", rich_help_panel=USE_PANEL)
app.command("audit", rich_help_panel=USE_PANEL)(connects(audit))
app.add_typer(archive_app, name="archive", rich_help_panel=BACKUP_PANEL)
app.add_typer(backup_app, name="backup", rich_help_panel=BACKUP_PANEL)


# ------------------------------------------------------------ a node's files
app.add_typer(wal_app, name="wal", rich_help_panel=RESCUE_PANEL)
app.add_typer(snapshot_app, name="snapshot", rich_help_panel=RESCUE_PANEL)


# --------------------------------------------------------------------------- cli
Several = Annotated[bool, typer.Option("--several", help="Read `del a get b` as two commands, not as three keys.")]


@app.command("cli", context_settings={"allow_interspersed_args": False}, rich_help_panel=USE_PANEL)
@connects
def _cli(
    endpoint: Endpoint,
    command: Annotated[
        list[str] | None, typer.Argument(help="A command, or several: set a 1 get a.", show_default=False)
    ] = None,
    database: Database = "0",
    several: Several = False,
    style: Annotated[
        OutputFormat | None,
        typer.Option("--format", help="Default: pretty (as redis-cli) on a terminal, raw in a pipe."),
    ] = None,
    file: Annotated[
        str | None, typer.Option("--file", "-f", help="File of commands, one per line; - is standard input.")
    ] = None,
    pipe: Annotated[
        bool, typer.Option("--pipe", help="Mass insertion: send standard input (RESP or lines), count the replies.")
    ] = False,
    pipe_timeout: Annotated[
        float, typer.Option("--pipe-timeout", help="Seconds without a reply after which --pipe gives up.")
    ] = 30.0,
    resp3: Annotated[
        bool | None,
        typer.Option("--resp3/--resp2", "-3/-2", help="Protocol. Default: RESP3 for json and table, else RESP2."),
    ] = None,
    no_color: Annotated[
        bool, typer.Option("--no-color", help="No colours; the variable NO_COLOR does the same.")
    ] = False,
) -> None:
    """Run commands from the arguments, a file or standard input, or open an interactive prompt on a terminal.

    The prompt has completion and hints. Options go before the command. Exit code 1 if a reply is an error.
    """
    from raftkv.cli.shell.repl import Options, Shell, run_prompt

    terminal = sys.stdout.isatty()
    chosen = style or (OutputFormat.PRETTY if terminal else OutputFormat.RAW)
    use_resp3 = chosen in (OutputFormat.JSON, OutputFormat.TABLE) if resp3 is None else resp3
    options = Options(
        endpoint,
        database=database,
        resp3=use_resp3,
        style=chosen.value,
        color=terminal and not no_color and not os.environ.get("NO_COLOR"),
    )
    with closing(Shell(options, sys.stdout.buffer)) as shell, exit_on_error("cli", OSError, UnicodeError):
        if pipe:
            raise typer.Exit(_pipe(shell, pipe_timeout))
        if command:
            shell.execute_arguments(command, several=several)
        elif file not in (None, "-"):
            with Path(str(file)).open("rb") as source:
                shell.connect()
                shell.execute_lines(_lines(source))
        elif file == "-" or not sys.stdin.isatty():
            shell.connect()
            shell.execute_lines(_lines(sys.stdin.buffer))
        else:
            raise typer.Exit(run_prompt(shell))
    raise typer.Exit(1 if shell.failures else 0)


def _lines(source: Any) -> TextIOWrapper:
    """Wrap a binary command file as text. The encoding comes from the byte order mark, never from the locale."""
    peeking = source if isinstance(source, BufferedReader) else BufferedReader(source)
    encoding = encoding_of(peeking.peek(BOM_BYTES))
    return TextIOWrapper(peeking, encoding=encoding, errors="surrogateescape")


def _pipe(shell: Shell, timeout_s: float) -> int:
    from raftkv.cli.shell.pipe import pump

    outcome = pump(shell.connect().stream, sys.stdin.fileno(), timeout_s=timeout_s)
    for text in outcome.first_errors:
        print(text, file=sys.stderr)
    print(f"errors: {outcome.errors}, replies: {outcome.replies}")
    if outcome.problem:
        print(f"raftkv cli: {outcome.problem}; what was sent may have taken effect", file=sys.stderr)
    return 1 if outcome.errors or outcome.problem else 0


# ------------------------------------------------------------------------- bench
@app.command("bench", rich_help_panel=USE_PANEL)
@connects
def _bench(
    endpoint: Endpoint,
    workloads: Annotated[
        str,
        typer.Option(
            "--workload",
            "-t",
            help="Workloads, separated by commas: ping, set, get, incr, lpush, rpush, lpop, rpop, sadd, hset, hget, zadd, xadd.",
        ),
    ] = "set,get",
    clients: Annotated[int, typer.Option("--clients", "-c", help="Number of connections.")] = 50,
    pipeline: Annotated[int, typer.Option("--pipeline", "-P", help="Commands in flight on each connection.")] = 1,
    requests: Annotated[int, typer.Option("--requests", "-n", help="Number of commands per workload.")] = 100_000,
    seconds: Annotated[
        float, typer.Option("--seconds", help="Stop sending after this time; 0: after --requests.")
    ] = 0.0,
    size: Annotated[int, typer.Option("--size", "-d", help="Size of each value in bytes.")] = 64,
    keyspace: Annotated[int, typer.Option("--keyspace", "-r", help="Number of distinct keys.")] = 100_000,
    processes: Annotated[int, typer.Option("--processes", help="Processes that share the clients.")] = 1,
    seed: Annotated[int, typer.Option("--seed", help="Seed of the random choice of keys.")] = 1,
    as_json: Annotated[bool, typer.Option("--json", help="One line of JSON for each workload.")] = False,
) -> None:
    """Put load on a cluster, and report throughput, latency percentiles and errors of each workload.

    Only successful commands count. The run creates its own keys, also for read workloads, and deletes them afterwards.
    Connecting to the leader is fastest. The load generator is written in Python and reports its own CPU use;
    benchmarks/loadgen is a generator in C.
    """
    from raftkv.admin import probe
    from raftkv.cli import bench

    names = [name for name in workloads.split(",") if name]
    first, run = names[0] if names else "", secrets.token_hex(6)
    plan = bench.Plan(endpoint, first, clients, pipeline, requests, seconds, size, keyspace, seed, run)
    bench.check(plan, names, processes)
    endpoint.check()
    status = probe.status((endpoint.host, endpoint.port), "fast_path", password=endpoint.password, user=endpoint.user)
    fast_path = (status or {}).get("fast_path", "")
    with exit_on_error("bench"):
        code = bench.run(plan, names, processes, lambda rows: print(bench.report(rows, fast_path, as_json=as_json)))
    raise typer.Exit(code)


# ------------------------------------------- commands that declare their options in their own modules
app.command("ctl", context_settings={"allow_interspersed_args": False}, epilog=EPILOG, rich_help_panel=USE_PANEL)(
    connects(ctl)
)
app.command("import", rich_help_panel=USE_PANEL)(connects(import_file, alias="--to", retries=True))
app.command("export", rich_help_panel=USE_PANEL)(connects(export, alias="--from"))
app.command("restore", rich_help_panel=BACKUP_PANEL)(restore)
app.command("rollback", rich_help_panel=BACKUP_PANEL)(connects(rollback))
app.command("diff", rich_help_panel=BACKUP_PANEL)(diff)
app.command("recover", rich_help_panel=RESCUE_PANEL)(connects(recover))
app.command("repair", rich_help_panel=RESCUE_PANEL)(repair)
app.add_typer(chaos_app, name="chaos", rich_help_panel=TESTING_PANEL)
app.command("sim", rich_help_panel=TESTING_PANEL)(sim)
app.command("fuzz", rich_help_panel=TESTING_PANEL)(fuzz)
app.command("matrix", rich_help_panel=TESTING_PANEL)(matrix)
app.command("toxiproxy", rich_help_panel=TESTING_PANEL)(toxiproxy)
