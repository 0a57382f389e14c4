"""The ``raftkv shards`` subcommands and their options, implemented in :mod:`raftkv.cli.shards.changes`."""

from __future__ import annotations

import inspect
import json
import re
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from typing import TYPE_CHECKING, Annotated, Any, Final, NoReturn, TypeAlias

import typer

from raftkv.admin.endpoint import Endpoint
from raftkv.cli.failures import fail
from raftkv.cli.options import connects
from raftkv.errors import RaftKVError
from raftkv.store.slots import SLOTS

if TYPE_CHECKING:
    from raftkv.cli.shards.changes import Changes

EXIT_STILL_RUNNING: Final = 3
EXIT_INTERRUPTED: Final = 130

app = typer.Typer(
    help="Show, add, remove and rebalance shards while the cluster serves. Connect to any node of any shard.\n\n"
    "A change logs a plan, which the cluster executes by itself. After Ctrl-C or a crash, repeat the command to keep "
    "watching. Exit code 0: done; 1: refused or failed; 2: wrong usage; 3: still running after --wait-timeout.",
    no_args_is_help=True,
)

AsJson = Annotated[bool, typer.Option("--json", help="Print JSON.")]
ShardNumber = Annotated[int, typer.Argument(metavar="SHARD", min=0, help="Number of the shard.", show_default=False)]
Prefixes = Annotated[list[str] | None, typer.Option("--prefix", help="A key prefix, in all databases. Repeatable.")]
Databases = Annotated[list[int] | None, typer.Option("--database", min=0, help="A whole database. Repeatable.")]
Subcommand: TypeAlias = Callable[..., None]

_OPTIONS: Final = {
    "dry_run": (Annotated[bool, typer.Option("--dry-run", help="Print the plan and change nothing.")], False),
    "force": (
        Annotated[
            bool, typer.Option("--force", help="Ignore warnings, and move large slots, whose writes then pause.")
        ],
        False,
    ),
    "wait": (
        Annotated[bool, typer.Option("--wait/--no-wait", help="Show the progress until the plan is finished.")],
        True,
    ),
    "wait_s": (
        Annotated[
            float,
            typer.Option("--wait-timeout", min=0, metavar="SECONDS", help="Stop waiting after this time; 0: never."),
        ],
        0,
    ),
    "as_json": (AsJson, False),
}
"""The type and default of each option, by its name as an argument of :class:`Changes`."""


def _with_options(*names: str) -> Callable[[Subcommand], Subcommand]:
    """Declare the options that a subcommand receives in ``**options``."""

    def declare(command: Subcommand) -> Subcommand:
        *own, _options = inspect.signature(command, eval_str=True).parameters.values()
        for name in names:
            kind, default = _OPTIONS[name]
            own.append(inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=default, annotation=kind))
        command.__signature__ = inspect.Signature(own)  # type: ignore[attr-defined]  # what inspect.signature reads
        return command

    return declare


def _fail(problem: object, code: int = 1) -> NoReturn:
    from raftkv.cli.shards.render import printable

    fail("shards", printable(str(getattr(problem, "message", problem))), code)


@contextmanager
def _changes(endpoint: Endpoint, **options: Any) -> Iterator[Changes]:
    """Run a subcommand, and turn its errors into messages and exit codes."""
    from raftkv.admin.shards import ShardAdmin
    from raftkv.cli.shards.changes import Changes, StillRunningError

    try:
        with closing(ShardAdmin(endpoint)) as admin:
            changes = Changes(admin, **options)
            yield changes
            changes.finish()
    except BrokenPipeError:  # stdout's reader has exited; the root command handles this
        raise
    except KeyboardInterrupt:
        _fail("interrupted. A plan that has started continues; see: raftkv shards status", EXIT_INTERRUPTED)
    except StillRunningError as error:
        _fail(error, EXIT_STILL_RUNNING)
    except (RaftKVError, OSError) as error:
        _fail(error)


def _status(endpoint: Endpoint, as_json: AsJson = False) -> None:
    """Show each shard's state, leader, size and slots, and the progress of a running plan.

    Exit code 1 if writes to some slots cannot succeed or the node cannot be queried.
    """
    from raftkv.cli.shards.render import status_text
    from raftkv.health import UNAVAILABLE, assess_shards

    with _changes(endpoint) as changes:
        status = changes.admin.status()
    health = assess_shards(status)
    print(
        json.dumps({"health": health.verdict, "reasons": health.reasons} | status) if as_json else status_text(status)
    )
    raise typer.Exit(int(health.verdict == UNAVAILABLE))


@_with_options(*_OPTIONS)
def _add(
    endpoint: Endpoint,
    addresses: Annotated[
        list[str],
        typer.Argument(
            metavar="HOST:PORT...", help="Client address of one node of each new shard.", show_default=False
        ),
    ],
    **options: Any,
) -> None:
    """Add a running, empty cluster as a shard, and move its share of the data to it.

    It needs the same peer_secret and password as this cluster, a cluster id of its own, and node ids that no shard uses.
    """
    if len(addresses) > 1 and (options["dry_run"] or not options["wait"]):
        raise typer.BadParameter("each plan depends on the one before, so --dry-run and --no-wait take one address")
    try:
        nodes = [endpoint.at(address) for address in addresses]
    except ValueError as error:
        raise typer.BadParameter(str(error), param_hint="HOST:PORT") from None
    with _changes(endpoint, **options) as changes:
        changes.add(nodes)


@_with_options(*_OPTIONS)
def _remove(endpoint: Endpoint, shard: ShardNumber, **options: Any) -> None:
    """Move all slots of a shard to the others, and remove it permanently. Shard 0 cannot be removed.

    The emptied shard retires when its client sessions have expired. Repeating the command with --force retires it at
    once, even if it is down.
    """
    with _changes(endpoint, **options) as changes:
        changes.remove(shard)


@_with_options(*_OPTIONS)
def _rebalance(endpoint: Endpoint, **options: Any) -> None:
    """Move slots until the shards use about the same memory. If a plan is already running, wait for that one."""
    with _changes(endpoint, **options) as changes:
        changes.rebalance()


@_with_options(*_OPTIONS)
def _move(
    endpoint: Endpoint,
    slots: Annotated[
        str, typer.Argument(metavar="SLOTS", help="A slot, or a range such as 0-999.", show_default=False)
    ],
    shard: ShardNumber,
    **options: Any,
) -> None:
    """Move slots to a shard, for example to isolate a hot key. CLUSTER KEYSLOT gives the slot of a key."""
    found = re.fullmatch(r"([0-9]{1,5})(?:-([0-9]{1,5}))?", slots)
    if not found or not (first := int(found[1])) <= (last := int(found[2] or found[1])) < SLOTS:
        raise typer.BadParameter(f"expected SLOT or FIRST-LAST, ascending from 0 to {SLOTS - 1}", param_hint="SLOTS")
    with _changes(endpoint, **options) as changes:
        changes.move(first, last, shard)


def _change_rule(
    endpoint: Endpoint, prefixes: Prefixes, databases: Databases, shard: int | None, options: dict[str, Any]
) -> None:
    if not (prefixes or databases):
        raise typer.BadParameter("give at least one --prefix or --database")
    with _changes(endpoint, **options) as changes:
        changes.place(prefixes or [], databases or [], shard)


@_with_options(*_OPTIONS)
def _place(
    endpoint: Endpoint, shard: ShardNumber, prefixes: Prefixes = None, databases: Databases = None, **options: Any
) -> None:
    """Keep an application's keys together on one shard, so that its scripts and transactions stay fast.

    Run it before the first add, with SHARD 0, or before the keys exist. Repeat it with another SHARD to move them.
    """
    _change_rule(endpoint, prefixes, databases, shard, options)


@_with_options(*_OPTIONS)
def _unplace(endpoint: Endpoint, prefixes: Prefixes = None, databases: Databases = None, **options: Any) -> None:
    """Remove the rule that has these prefixes and databases. It must have no keys, unless one shard owns all slots."""
    _change_rule(endpoint, prefixes, databases, None, options)


@_with_options("dry_run", "wait", "wait_s", "as_json")
def _eventual(
    endpoint: Endpoint,
    database: Annotated[int, typer.Argument(min=0, help="Number of the database.", show_default=False)],
    **options: Any,
) -> None:
    """Make an empty database eventual on all shards, or spread one that is eventual on shard 0. This cannot be undone."""
    with _changes(endpoint, **options) as changes:
        changes.make_eventual(database)


@_with_options("wait_s", "as_json")
def _wait(endpoint: Endpoint, **options: Any) -> None:
    """Show the progress of the running plan until it is finished."""
    with _changes(endpoint, **options) as changes:
        changes.watch()


@_with_options("wait", "wait_s", "as_json")
def _cancel(endpoint: Endpoint, **options: Any) -> None:
    """Stop the running plan after the moves in progress. Slots that have moved stay where they are."""
    with _changes(endpoint, **options) as changes:
        changes.cancel()


@_with_options("as_json")
def _autopilot(
    endpoint: Endpoint,
    mode: Annotated[str, typer.Argument(metavar="on|off", help="On also ends a pause.", show_default=False)],
    interval: Annotated[int | None, typer.Option(min=1, help="Seconds between readings; at first 30.")] = None,
    max_mib: Annotated[int | None, typer.Option(min=1, help="MiB to move per interval at most; at first 64.")] = None,
    **options: Any,
) -> None:
    """Let the cluster move slots when the shards' memory or load stays uneven. Status shows what moved, and why."""
    words = [*(("INTERVAL", interval) if interval else ()), *(("MAXBYTES", max_mib << 20) if max_mib else ())]
    if mode != "on" and (mode != "off" or words):
        raise typer.BadParameter("expected on, or off without --interval and --max-mib", param_hint="on|off")
    with _changes(endpoint, **options) as changes:
        changes.autopilot(mode, *words)


for _command in (_status, _add, _remove, _rebalance, _move, _place, _unplace, _eventual, _wait, _cancel, _autopilot):
    app.command(_command.__name__.removeprefix("_"))(connects(_command, retries=True))
