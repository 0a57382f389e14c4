"""``raftkv cluster autopilot`` and ``raftkv cluster restart-permit``."""

from __future__ import annotations

import json
import time
from collections.abc import Callable
from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated, Final

import typer

from raftkv.admin.endpoint import Endpoint
from raftkv.cli.cluster.commands import WAIT_S, AsJson, NodeId, WaitFor
from raftkv.cli.failures import exit_on_error, fail
from raftkv.cli.options import connects
from raftkv.cli.progress import Progress
from raftkv.errors import RaftKVError
from raftkv.util.setting_types import Members

if TYPE_CHECKING:
    from raftkv.admin.autopilot import ShardState

POLL_S: Final = 0.3
_TRANSIENT: Final = frozenset({"TRYAGAIN", "CLUSTERDOWN", "UNKNOWN", "LOADING"})

Wait = Annotated[
    bool, typer.Option("--wait", help="Wait until the voters match. Interrupting the wait does not undo the change.")
]


def _retry(endpoint: Endpoint, attempt: Callable[[], None]) -> None:
    """Repeat ``attempt`` while it fails for a reason that may pass, and show that reason. Exit if it does not."""
    deadline = time.monotonic() + endpoint.timeout_s
    with exit_on_error("cluster", OSError), Progress.on_stderr() as show:
        endpoint.check()
        while True:
            try:
                attempt()
                return
            except RaftKVError as error:
                if error.code not in _TRANSIENT or time.monotonic() >= deadline:
                    raise
                show(error.message)
            time.sleep(POLL_S)


def _observe(endpoint: Endpoint) -> ShardState:
    from raftkv.admin.autopilot import observe

    with exit_on_error("cluster", OSError):
        endpoint.check()
    state = observe([endpoint])
    if not state.nodes:
        fail("cluster", "; ".join(state.errors.values()))
    return state


def _show(state: ShardState, as_json: bool) -> None:
    if as_json:
        print(
            json.dumps(
                {name: value for name, value in asdict(state).items() if name not in {"nodes", "errors", "health"}}
            )
        )
        return
    progress = "the voters match" if state.settled else state.waiting or "a change is in progress"
    print(f"autopilot is on: {progress}" if state.desired else "autopilot is off")
    for label, names in (("desired", state.desired), ("voters", state.voters), ("learners", state.learners)):
        if names:
            print(f"  {label}: {', '.join(names)}")
    if state.restarting:
        print(f"  restart permit: {state.restarting}")


def _set(endpoint: Endpoint, members: dict[str, str]) -> None:
    from raftkv.admin.autopilot import set_members

    _retry(endpoint, lambda: set_members([endpoint], members))


def _wait(endpoint: Endpoint, members: dict[str, str], within_s: float) -> ShardState:
    """Wait until the voters are ``members``. The given node may be removed meanwhile, so the others are asked too."""
    from raftkv.admin.autopilot import observe

    deadline, nodes = time.monotonic() + within_s, {endpoint: None}
    with exit_on_error("cluster"), Progress.on_stderr() as show:
        while True:
            state = observe(list(nodes))
            nodes |= dict.fromkeys(map(endpoint.at, state.client_addresses))
            if state.settled and set(state.desired) == set(members):
                return state
            progress = state.waiting or "; ".join(state.errors.values()) or "a change is in progress"
            if state.leader and set(state.desired) != set(members):
                raise RaftKVError(
                    f"the desired members were changed meanwhile, to: {', '.join(state.desired) or 'none'}"
                )
            if time.monotonic() >= deadline:
                raise RaftKVError(f"the voters do not match after {within_s:g} s ({progress}); autopilot continues")
            show(progress)
            time.sleep(POLL_S)


def _members(
    endpoint: Endpoint,
    listed: Annotated[
        list[str], typer.Argument(metavar="ID=HOST:PORT...", help="Every desired voter, with its peer address.")
    ],
    wait: Wait = False,
    wait_timeout: WaitFor = WAIT_S,
    as_json: AsJson = False,
) -> None:
    """Turn autopilot on with these desired voters. Start new nodes with --join; voters that are not listed are removed."""
    try:
        members = Members().read(",".join(listed))
    except ValueError as error:
        raise typer.BadParameter(str(error), param_hint="ID=HOST:PORT") from None
    if not members:
        raise typer.BadParameter("no members are listed", param_hint="ID=HOST:PORT")
    _set(endpoint, members)
    _show(_wait(endpoint, members, wait_timeout) if wait else _observe(endpoint), as_json)


def _on(endpoint: Endpoint, as_json: AsJson = False) -> None:
    """Turn autopilot on with the current voters, and the learners that await promotion. If it is on, change nothing."""
    from raftkv.admin.autopilot import keep_members

    _retry(endpoint, lambda: keep_members([endpoint]))
    _show(_observe(endpoint), as_json)


def _off(endpoint: Endpoint, as_json: AsJson = False) -> None:
    """Turn autopilot off, and keep the current members."""
    _set(endpoint, {})
    _show(_observe(endpoint), as_json)


def _status(endpoint: Endpoint, as_json: AsJson = False) -> None:
    """Show the desired members, and what the next change waits for."""
    _show(_observe(endpoint), as_json)


def _restart_permit(endpoint: Endpoint, node: NodeId, as_json: AsJson = False) -> None:
    """Wait until NODE may restart without a loss of the quorum, and take the permit that keeps others from restarting.

    Exit code 1 if that is not the case within --timeout. Autopilot need not be on.
    """
    from raftkv.admin.autopilot import request_restart

    _retry(endpoint, lambda: request_restart([endpoint], node))
    print(json.dumps({"granted": node}) if as_json else f"{node} may restart now")


def add_autopilot_commands(cluster: typer.Typer) -> None:
    """Add this module's subcommands to ``raftkv cluster``."""
    group = typer.Typer(
        help="Let the leader add, promote, readmit and remove members until they match the desired ones.",
        no_args_is_help=True,
    )
    for name, run in (("members", _members), ("on", _on), ("off", _off), ("status", _status)):
        group.command(name)(connects(run, retries=True))
    cluster.add_typer(group, name="autopilot")
    cluster.command("restart-permit")(connects(_restart_permit, retries=True))
