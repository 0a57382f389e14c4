"""The ``raftkv shards`` subcommands and their options, implemented in :mod:`raftkv.cli.shards.changes`."""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING, Annotated, Any, Final, NoReturn

import typer

from raftkv.admin.endpoint import Endpoint
from raftkv.cli.options import connects
from raftkv.errors import RaftKVError
from raftkv.store.slots import SLOTS
from raftkv.util.setting_types import split_address

if TYPE_CHECKING:
    from raftkv.cli.shards.changes import Changes

EXIT_STILL_RUNNING: Final = 3
EXIT_INTERRUPTED: Final = 130

app = typer.Typer(
    help="Show, add, remove and rebalance shards while the cluster serves. Connect to any node of any shard.\n\n"
    "A change logs a plan, which the cluster executes by itself. After Ctrl-C or a crash, repeat the command to go on "
    "watching. Exit code 0: done; 1: refused or failed; 2: wrong usage; 3: still running after --wait-timeout.",
    no_args_is_help=True,
)

AsJson = Annotated[bool, typer.Option("--json", help="Print JSON.")]
DryRun = Annotated[bool, typer.Option("--dry-run", help="Print the plan and change nothing.")]
Force = Annotated[
    bool, typer.Option("--force", help="Also move large slots, whose writes pause while they are copied.")
]
Wait = Annotated[bool, typer.Option("--wait/--no-wait", help="Show the progress until the plan is finished.")]
WaitFor = Annotated[float, typer.Option("--wait-timeout", min=0, metavar="SECONDS", help="Stop waiting; 0: never.")]
ShardNumber = Annotated[int, typer.Argument(metavar="SHARD", min=0, help="Number of the shard.", show_default=False)]


def _fail(problem: object, code: int = 1) -> NoReturn:
    from raftkv.cli.shards.render import printable

    print(f"raftkv shards: {printable(str(getattr(problem, 'message', problem)))}", file=sys.stderr)
    raise typer.Exit(code) from None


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

    Exit code 1 if some slots cannot be served or the node cannot be queried.
    """
    from raftkv.cli.cluster.health import UNAVAILABLE
    from raftkv.cli.shards.render import assess, status_text

    with _changes(endpoint) as changes:
        status = changes.admin.status()
    verdict, reasons = assess(status)
    print(json.dumps({"health": verdict, "reasons": reasons} | status) if as_json else status_text(status))
    raise typer.Exit(int(verdict == UNAVAILABLE))


def _add(
    endpoint: Endpoint,
    addresses: Annotated[
        list[str],
        typer.Argument(
            metavar="HOST:PORT...", help="Client address of one node of each new shard.", show_default=False
        ),
    ],
    dry_run: DryRun = False,
    force: Force = False,
    wait: Wait = True,
    wait_timeout: WaitFor = 0,
    as_json: AsJson = False,
) -> None:
    """Add a running, empty cluster as a shard, and move its share of the data to it.

    It needs the same peer_secret and password as this cluster, a cluster id of its own, and node ids that no shard uses.
    """
    if len(addresses) > 1 and (dry_run or not wait):
        raise typer.BadParameter("each plan depends on the one before, so --dry-run and --no-wait take one address")
    try:
        nodes = [replace(endpoint, host=host, port=port) for host, port in map(split_address, addresses)]
    except ValueError as error:
        raise typer.BadParameter(str(error), param_hint="HOST:PORT") from None
    with _changes(endpoint, dry_run=dry_run, force=force, wait=wait, wait_s=wait_timeout, as_json=as_json) as changes:
        changes.add(nodes)


def _remove(
    endpoint: Endpoint,
    shard: ShardNumber,
    dry_run: DryRun = False,
    force: Force = False,
    wait: Wait = True,
    wait_timeout: WaitFor = 0,
    as_json: AsJson = False,
) -> None:
    """Move all slots of a shard to the others, and remove it permanently. Shard 0 cannot be removed.

    The emptied shard retires when its client sessions have expired. Repeating the command with --force retires it at
    once, even if it is down.
    """
    with _changes(endpoint, dry_run=dry_run, force=force, wait=wait, wait_s=wait_timeout, as_json=as_json) as changes:
        changes.remove(shard)


def _rebalance(
    endpoint: Endpoint,
    dry_run: DryRun = False,
    force: Force = False,
    wait: Wait = True,
    wait_timeout: WaitFor = 0,
    as_json: AsJson = False,
) -> None:
    """Move slots until the shards use about the same memory. If a plan is already running, wait for that one."""
    with _changes(endpoint, dry_run=dry_run, force=force, wait=wait, wait_s=wait_timeout, as_json=as_json) as changes:
        changes.rebalance()


def _move(
    endpoint: Endpoint,
    slots: Annotated[
        str, typer.Argument(metavar="SLOTS", help="A slot, or a range such as 0-999.", show_default=False)
    ],
    shard: ShardNumber,
    dry_run: DryRun = False,
    force: Force = False,
    wait: Wait = True,
    wait_timeout: WaitFor = 0,
    as_json: AsJson = False,
) -> None:
    """Move slots to a shard, for example to isolate a hot key. CLUSTER KEYSLOT gives the slot of a key."""
    found = re.fullmatch(r"([0-9]{1,5})(?:-([0-9]{1,5}))?", slots)
    if not found or not (first := int(found[1])) <= (last := int(found[2] or found[1])) < SLOTS:
        raise typer.BadParameter(f"expected SLOT or FIRST-LAST, ascending from 0 to {SLOTS - 1}", param_hint="SLOTS")
    with _changes(endpoint, dry_run=dry_run, force=force, wait=wait, wait_s=wait_timeout, as_json=as_json) as changes:
        changes.move(first, last, shard)


def _wait(endpoint: Endpoint, wait_timeout: WaitFor = 0, as_json: AsJson = False) -> None:
    """Show the progress of the running plan until it is finished."""
    with _changes(endpoint, wait_s=wait_timeout, as_json=as_json) as changes:
        changes.watch()


def _cancel(endpoint: Endpoint, wait: Wait = True, wait_timeout: WaitFor = 0, as_json: AsJson = False) -> None:
    """Stop the running plan after the moves in progress. Slots that have moved stay where they are."""
    with _changes(endpoint, wait=wait, wait_s=wait_timeout, as_json=as_json) as changes:
        changes.cancel()


for _command in (_status, _add, _remove, _rebalance, _move, _wait, _cancel):
    app.command(_command.__name__.removeprefix("_"))(connects(_command, retries=True))
