"""The ``raftkv cluster`` subcommands and their options, implemented in :mod:`raftkv.cli.cluster.members`."""

from __future__ import annotations

import inspect
import json
import sys
import time
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass, fields
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from raftkv.admin.endpoint import Endpoint
from raftkv.cli.failures import exit_on_error, fail
from raftkv.cli.options import connects
from raftkv.cli.progress import Progress
from raftkv.errors import RaftKVError

if TYPE_CHECKING:
    from raftkv.cli.cluster.members import Admin, Membership

app = typer.Typer(
    help="Inspect a running cluster and change its members. Connect to any node: the leader is found automatically.",
    no_args_is_help=True,
)

NodeId = Annotated[str, typer.Argument(metavar="NODE", help="Node id.", show_default=False)]
Address = Annotated[
    str,
    typer.Argument(
        metavar="HOST:PORT", help="Peer address of the new node, at which the other nodes reach it.", show_default=False
    ),
]
Wait = Annotated[
    bool, typer.Option("--wait", help="Wait until the node is a voter. Interrupting the wait does not undo the change.")
]
WaitFor = Annotated[float, typer.Option("--wait-timeout", help="Timeout for --wait, in seconds.")]
WAIT_S: Final = 600.0
AsJson = Annotated[bool, typer.Option("--json", help="Print JSON.")]


@dataclass(frozen=True, slots=True)
class Output:
    """The output format of a command."""

    as_json: AsJson = False

    def show(self, group: Membership, text: str, **more: object) -> None:
        """Print ``text``. With ``--json``, print the fields of the membership ``group`` and the keyword arguments
        instead.
        """
        print(json.dumps(group.fields | more) if self.as_json else text)


def _command(name: str) -> Callable[[Callable[..., None]], None]:
    """Return a decorator that registers a subcommand with its own parameters plus the options of :class:`Output`."""

    def declare(run: Callable[..., None]) -> None:
        common = inspect.signature(Output, eval_str=True).parameters.values()
        own = list(inspect.signature(run, locals={"Admin": object}, eval_str=True).parameters.values())[2:]

        def call(endpoint: Endpoint, **given: Any) -> None:
            from raftkv.cli.cluster.members import Admin

            output = Output(**{field.name: given.pop(field.name) for field in fields(Output)})
            try:
                endpoint.check()
                admin = Admin(
                    endpoint.address, timeout_s=endpoint.timeout_s, user=endpoint.user, password=endpoint.password
                )
                with closing(admin):
                    run(admin, output, **given)
            except BrokenPipeError:  # stdout's reader has exited; the root command handles this
                raise
            except (RaftKVError, OSError) as error:
                fail("cluster", error)

        parameters = [item.replace(kind=inspect.Parameter.KEYWORD_ONLY) for item in (*own, *common)]
        call.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]  # what inspect.signature reads
        call.__annotations__ = {parameter.name: parameter.annotation for parameter in parameters}
        call.__doc__ = run.__doc__
        app.command(name)(connects(call, retries=True))

    return declare


def _status(endpoint: Endpoint, as_json: AsJson = False) -> None:
    """Show whether the cluster is healthy, degraded or unavailable, why, and the state of each member.

    Exit code 1 if writes cannot succeed or the node cannot be queried.
    """
    from raftkv.cli.cluster.members import health_text
    from raftkv.cli.cluster.survey import check_health
    from raftkv.health import UNAVAILABLE

    with exit_on_error("cluster", OSError):
        health = check_health(endpoint)
    fields = {"health": health.verdict, "reasons": health.reasons, "warnings": health.warnings}
    first_ms, last_ms = health.restorable_ms or (None, None)
    more = {"round_trips_us": health.round_trips_us, "restorable_from_ms": first_ms, "restorable_to_ms": last_ms}
    print(json.dumps(fields | health.membership | more) if as_json else health_text(health))
    raise typer.Exit(int(health.verdict == UNAVAILABLE))


app.command("status")(connects(_status, retries=True))


@_command("add")
def _add(
    admin: Admin,
    link: Output,
    node: NodeId,
    address: Address,
    learner: Annotated[
        bool, typer.Option("--learner", help="Keep it a learner until `raftkv cluster promote`.")
    ] = False,
    wait: Wait = False,
    wait_timeout: WaitFor = WAIT_S,
) -> None:
    """Add a new node and print how to start it. It joins as a learner and becomes a voter once it has caught up."""
    if learner and wait:
        raise typer.BadParameter("a node added with --learner is not promoted automatically", param_hint="--wait")
    args = ["RAFT.ADD", node, address, *(["LEARNER"] if learner else [])]
    end = "a learner until: raftkv cluster promote " + node if learner else "a voter as soon as it has caught up"
    _join(admin, link, args, f"{node} is a member, {end}", wait_s=wait_timeout if wait else None)


@_command("replace")
def _replace(
    admin: Admin,
    link: Output,
    old: Annotated[str, typer.Argument(metavar="OLD", help="Id of the member to replace.")],
    node: NodeId,
    address: Address,
    wait: Wait = False,
    wait_timeout: WaitFor = WAIT_S,
) -> None:
    """Add a new node that replaces OLD once it has caught up; OLD may be dead."""
    args = ["RAFT.ADD", node, address, "REPLACES", old]
    text = f"{node} is a member; {old} will be removed and {node} promoted to voter as soon as it has caught up"
    _join(admin, link, args, text, wait_s=wait_timeout if wait else None)


def _join(admin: Admin, output: Output, args: list[str], text: str, *, wait_s: float | None) -> None:
    """Add the node, print how to start it, and wait until it is a voter unless ``wait_s`` is None."""
    from raftkv.cli.cluster.members import start_advice, start_command

    node, address = args[1], args[2]
    group = admin.change(args, lambda now: now.get(node) is not None)
    cluster = group.fields["cluster"]
    advice = f"{text}. If it is not running yet, {start_advice(node, address, cluster)}"
    if wait_s is None:
        output.show(group, advice, start=start_command(node, address, cluster))
        return
    print(advice, file=sys.stderr if output.as_json else sys.stdout, flush=True)
    with Progress.on_stderr() as show:
        group = admin.wait(node, within_s=wait_s, on_progress=show, monotonic=time.monotonic)
    output.show(group, f"{node} is a voter now", start=start_command(node, address, cluster))


@_command("promote")
def _promote(admin: Admin, output: Output, node: NodeId) -> None:
    """Make a learner a voter. Retries until --timeout while the learner has not caught up."""
    group = admin.change(["RAFT.PROMOTE", node], lambda now: bool((now.get(node) or {}).get("voter")))
    output.show(group, f"{node} is a voter now ({group.fault_tolerance})")


@_command("remove")
def _remove(admin: Admin, output: Output, node: NodeId) -> None:
    """Remove a member permanently. A leader transfers leadership first."""
    group = admin.change(["RAFT.REMOVE", node], lambda now: now.get(node) is None)
    output.show(
        group,
        f"{node} is removed ({group.fault_tolerance}). If its process is running, it stops serving: stop it and "
        "delete its data directory, which can never rejoin this cluster. Remove it from the clients' node lists.",
    )


@_command("alarms")
def _alarms(
    admin: Admin,
    link: Output,
    action: Annotated[
        str | None, typer.Argument(metavar="clear", help="Clear the alarm of NODE. If omitted, list the alarms.")
    ] = None,
    node: Annotated[str | None, typer.Argument(metavar="NODE", help="The member whose alarm to clear.")] = None,
    kind: Annotated[str, typer.Argument(metavar="KIND", help="Kind of alarm to clear.")] = "NOSPACE",
) -> None:
    """List the alarms, or clear one. An alarm names a member whose disk is full.

    While an alarm is active, the cluster rejects writes that need space. A member clears its own alarm once it has free
    space again. Clear an alarm manually only for a member that is permanently down.
    """
    from raftkv.cli.cluster.members import alarms_text

    cleared = 0
    if action is not None:
        if action != "clear" or node is None:
            raise typer.BadParameter("expected no arguments, or: clear NODE [KIND]")
        cleared = admin.clear_alarm(node, kind)
    active = admin.alarms()
    text = alarms_text(active) if action is None else f"{cleared or 'no'} alarm cleared; {alarms_text(active)}"
    print(json.dumps({"alarms": active, "cleared": cleared}) if link.as_json else text)


@_command("transfer")
def _transfer(
    admin: Admin,
    link: Output,
    node: Annotated[str | None, typer.Argument(metavar="NODE", help="The new leader.", show_default=False)] = None,
) -> None:
    """Transfer leadership to NODE or, by default, to the healthy voter with the highest leader_priority and longest log."""
    args = ["RAFT.TRANSFER", *([node] if node else [])]
    group = admin.change(args, lambda now: not node or now.fields["leader_id"] == node)
    link.show(group, f"leader: {group.fields['leader_id'] or 'none yet'}")
