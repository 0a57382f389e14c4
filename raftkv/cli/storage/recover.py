"""``raftkv recover``: after quorum loss, inspect a survivor's data directory or force a new cluster from it.

This module handles options, confirmation and output; :mod:`raftkv.offline.recover` does the work. The operator's guide
is docs/runbooks/quorum-loss.md.
"""

from __future__ import annotations

import json
import os
import secrets
import sys
from collections.abc import Callable, Iterable
from dataclasses import asdict
from pathlib import Path
from shlex import quote
from typing import TYPE_CHECKING, Annotated, Final

import typer

from raftkv.admin.endpoint import Endpoint
from raftkv.cli.failures import fail
from raftkv.cli.options import is_flag
from raftkv.errors import RaftKVError
from raftkv.util.clock import SystemClock

if TYPE_CHECKING:
    from raftkv.offline.recover import MemberReport, SurvivorReport
    from raftkv.offline.shard_survivor import Approval, Survivor

EXIT_NOT_DONE: Final = 1
"""The inspected directory is damaged, or the user did not confirm."""
EXIT_REFUSED: Final = 2

POD_ADVICE: Final = ". A pod stops its server in maintenance mode: see docs/runbooks/quorum-loss.md"
NOT_A_SHARD: Final = (
    "--address names another shard, but this directory is not of a shard. If the cluster has shards, its data is from "
    "before the first raftkv shards add, and would bring back slots that have moved: use a newer survivor, or recover the "
    "whole cluster (docs/runbooks/quorum-loss.md). If the cluster has none, leave out --address. Nothing was changed"
)
SURVIVOR_ADVICE: Final = (
    "If quorum is permanently lost: stop all survivors, run this on each, and compare the first line.\n"
    "Choose the highest last term, then the highest last index (as in an election).\n"
    "Leave out a cluster that empty nodes founded: it has another incarnation, and has NEVER MET the survivors.\n"
    "Copy that directory to a safe place, then, on that node only:\n"
    "  raftkv recover --force-new-cluster --data {path}\n"
    "If a majority of the voters can still be restarted with their data, do that instead: it loses nothing."
)


def recover(
    context: typer.Context,
    endpoint: Endpoint,
    data: Annotated[Path, typer.Option("--data", help="Data directory of the node, which must be stopped.")],
    force_new_cluster: Annotated[
        bool,
        typer.Option(
            "--force-new-cluster", help="Make this node the only member of a NEW cluster with the data that it holds."
        ),
    ] = False,
    cluster_id: Annotated[
        str,
        typer.Option("--cluster-id", metavar="ID", help="Id of the new cluster. Default: random.", show_default=False),
    ] = "",
    accept: Annotated[
        bool, typer.Option("--yes-i-accept-data-loss", help="Skip the confirmation. Required without a terminal.")
    ] = False,
    even_if_not_a_member: Annotated[
        bool,
        typer.Option(
            "--even-if-not-a-member",
            help="Also accept a node that was removed, or never fully added, though its data is old or partial.",
        ),
    ] = False,
    as_json: Annotated[bool, typer.Option("--json", help="One JSON object on standard output.")] = False,
) -> None:
    """After permanently losing a majority of voters, inspect a survivor or force a new cluster from it.

    Without --force-new-cluster nothing is changed: the command shows what the directory holds and how to choose the
    best survivor. See docs/runbooks/quorum-loss.md.

    For a member of a shard, --force-new-cluster needs the --address of a node of another shard. The other shards keep
    serving. They refuse a survivor that lacks a move of slots, a part of a transaction or, on shard 0, a definition.
    """
    if not force_new_cluster and (cluster_id or accept or even_if_not_a_member):
        _refuse("--cluster-id, --yes-i-accept-data-loss and --even-if-not-a-member require --force-new-cluster")
    from raftkv.offline.recover import StoppedNode
    from raftkv.offline.shard_survivor import Survivor

    try:
        with StoppedNode(str(data), SystemClock().wall_ms() / 1000) as node:
            if not force_new_cluster:
                raise typer.Exit(_show(node.report, data, as_json=as_json))
            node.check_recoverable(even_if_not_a_member=even_if_not_a_member)
            if node.shard is None and any(is_flag(context, f"node_{name}") for name in ("address", "host", "port")):
                _refuse(NOT_A_SHARD)
            new_id = node.new_cluster_id(cluster_id, secrets.token_hex(8))
            echo = _to_stderr if as_json else print
            survivor = Survivor(node.shard, node.report.node_id, new_id, secrets.token_hex(16)) if node.shard else None
            for line in _ask_shards(endpoint, survivor, "DRYRUN").warnings if survivor else ():
                echo(f"WARNING for this shard: {line}.")
            _confirm(node.report, new_id, echo, accepted=accept)
            approved = _ask_shards(endpoint, survivor).directory if survivor else None
            index = node.recover(new_id, secrets.token_hex(8), approved)
            if as_json:
                print(json.dumps({"cluster_id": new_id, "configuration_index": index, "before": asdict(node.report)}))
            for line in next_steps(node.report, new_id, index, data):
                echo(line)
    except RaftKVError as error:
        is_pod_running = " is in use by " in error.message and "KUBERNETES_SERVICE_HOST" in os.environ
        _refuse(error.message + (POD_ADVICE if is_pod_running else ""))


def _refuse(message: str) -> None:
    fail("recover", message, EXIT_REFUSED)


def _to_stderr(line: str) -> None:
    print(line, file=sys.stderr)


# --------------------------------------------------------------------- inspecting
def _show(report: SurvivorReport, data: Path, *, as_json: bool) -> int:
    if as_json:
        print(json.dumps(asdict(report)))
    else:
        print("\n".join(format_report(report)))
        print("\n" + SURVIVOR_ADVICE.format(path=quote(str(data))))
    return EXIT_NOT_DONE if report.damage or report.unusable else 0


def format_report(report: SurvivorReport) -> Iterable[str]:
    """Format the report as lines of text. Operators compare survivors by the first line."""
    if report.last_term is None:
        yield "last term unknown, last index unknown"
    else:
        yield f"last term {report.last_term}, last index {report.last_index}"
    yield f"node         {report.node_id}"
    yield f"cluster      {report.cluster_id}"
    if report.next_cluster_id:
        yield f"             moving to {report.next_cluster_id}: a recovery was interrupted; run it again"
    if report.incarnation:
        yield f"incarnation  {report.incarnation}"
    yield f"disk         {report.disk_id or 'without an id (written by an older version)'}"
    log, snapshot = report.log, report.snapshot
    if log is not None:
        yield f"term         {log.term}, voted for {log.voted_for or 'nobody'}"
        entries = (
            f"entries {log.first_index} to {log.last_index}, last term {log.last_term}" if log.last_index else "empty"
        )
        yield f"log          {entries}"
    if snapshot is None:
        yield "snapshot     none"
    else:
        age = "" if snapshot.age_s is None else f", written {_age(snapshot.age_s)} ago"
        yield f"snapshot     up to entry {snapshot.index}, term {snapshot.term}, {snapshot.size_bytes:,} bytes{age}"
    yield from _format_members(report)
    for damage in report.damage:
        yield f"DAMAGED      {damage}"
    if report.unusable:
        yield f"UNUSABLE     {report.unusable}"


def _format_members(report: SurvivorReport) -> Iterable[str]:
    if report.log is None:
        return
    if not report.members:
        yield "members      none recorded in the log or snapshot: the `peers` setting applies"
        return
    yield f"members      as of entry {report.configuration_index}:"
    for member in report.members:
        here = ", this node" if member.node_id == report.node_id and report.is_member else ""
        unmet = ", NEVER MET" if not member.disk_id and any(item.disk_id for item in report.members) else ""
        yield f"  {_member_label(member)}{'' if member.voter else ', learner'}{here or unmet}"
    if not report.is_member:
        yield "             THIS NODE IS NOT AMONG THEM (removed, or never fully added)"


def _member_label(one: MemberReport) -> str:
    return f"{one.node_id} at {one.address or 'an unknown address'}"


def _age(seconds: float) -> str:
    for unit, length in (("days", 86_400), ("hours", 3_600), ("minutes", 60)):
        if seconds >= 2 * length:
            return f"{seconds / length:.0f} {unit}"
    return f"{seconds:.0f} s"


# ------------------------------------------------------------------ recovering
def _ask_shards(endpoint: Endpoint, survivor: Survivor, *options: str) -> Approval:
    from msgspec import msgpack

    from raftkv.offline.shard_survivor import Approval
    from raftkv.serialization import encode_msgpack

    try:
        with endpoint.connect(endpoint.timeout_s) as connection:
            reply = connection.request("RAFT.SHARDS", "RECOVER", encode_msgpack(survivor), *options)
    except (RaftKVError, OSError) as error:
        outcome = (
            "Nothing was changed" if options else "The data directory is unchanged, and the command can be repeated"
        )
        raise RaftKVError(
            f"{survivor.node_id} belongs to shard {survivor.summary.number}, so a node of another shard (--address) "
            f"must approve: {getattr(error, 'message', error)}. {outcome}"
        ) from error
    assert isinstance(reply, bytes)
    return msgpack.decode(reply, type=Approval)


def _confirm(report: SurvivorReport, new_id: str, echo: Callable[[str], None], *, accepted: bool) -> None:
    for line in warning(report, new_id):
        echo(line)
    if accepted:
        return
    if not sys.stdin.isatty():
        _refuse("no terminal to ask for confirmation; pass --yes-i-accept-data-loss to confirm. Nothing was changed")
    print(
        f"To continue, type the id of the cluster to abandon ({report.cluster_id}): ",
        end="",
        file=sys.stderr,
        flush=True,
    )
    if sys.stdin.readline().strip() != report.cluster_id:
        fail("recover", "not confirmed; nothing was changed", EXIT_NOT_DONE)


def warning(report: SurvivorReport, new_id: str) -> Iterable[str]:
    """Yield the warning that explains what the recovery does and which data may be lost."""
    covered = report.snapshot.index if report.snapshot else 0
    learner = next((member for member in report.members if member.node_id == report.node_id and not member.voter), None)
    yield (
        f"FORCING A NEW CLUSTER: cluster {report.cluster_id} is abandoned, and {report.node_id} becomes the only "
        f"member of cluster {new_id}."
    )
    yield f"It continues from entry {report.last_index} (last term {report.last_term})."
    yield "WHAT MAY BE LOST: every write that was acknowledged by the other members and had not reached this node."
    if learner is not None or not report.is_member:
        yield "  THIS NODE WAS NOT A VOTER: the loss may be large."
    yield (
        f"WHAT MAY APPEAR: entries after {covered} may never have been committed; they will be applied, including "
        "those whose clients were told that the outcome is unknown."
    )
    yield from (f"DAMAGED: {item}" for item in report.damage)
    yield "The other members, WHICH MUST NEVER BE STARTED AGAIN WITH THEIR OLD DATA (two clusters would serve side by side):"
    yield from _abandoned_members(report)


def _abandoned_members(report: SurvivorReport) -> Iterable[str]:
    if not report.others:
        yield "  every node in the `peers` setting except this one"
    for other in report.others:
        yield f"  {_member_label(other)}{f', disk {other.disk_id}' if other.disk_id else ''}"


def next_steps(report: SurvivorReport, new_id: str, index: int, data: Path) -> Iterable[str]:
    """Yield the instructions to follow after a successful recovery."""
    node_id = report.node_id
    yield ""
    yield f"DONE: {node_id} is the only member of cluster {new_id} (entry {index})."
    yield (
        f"1. Set cluster_id = {new_id} in its settings; the id derived from peers is the old one. Leave peers "
        "unchanged: the log"
    )
    yield "   defines the membership. Then start the node; it elects itself, applies its whole log, and serves:"
    yield (
        f"     raftkv server --id {node_id} --cluster-id {new_id} --data {quote(str(data))} ...   (other options as "
        "before)"
    )
    yield "2. Delete or isolate the old data of the other members. Never start a node with it again."
    yield (
        "3. A single voter tolerates no failure: add new nodes, each with an empty directory, and wait until each is "
        "a voter:"
    )
    yield f"     raftkv server --id NEW --join --cluster-id {new_id} --data EMPTY ...   (peer_listen reachable, same peer_secret)"
    yield "     raftkv cluster add NEW HOST:PORT                                        (its peer address)"
    yield "   The recovery has turned autopilot off. Instead of adding each node, you can give it the members again."
    yield (
        "4. Notify the owners of client applications: acknowledged writes may be missing, and indeterminate ones may "
        "be present."
    )
