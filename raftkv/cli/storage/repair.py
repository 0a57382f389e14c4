"""``raftkv repair``: move a stopped node's damaged data aside, so that the node can rejoin and resync from its peers.

This module handles options, confirmation and output; :mod:`raftkv.offline.repair` does the work. The operator's guide
is docs/runbooks/repair.md.
"""

from __future__ import annotations

import json
import secrets
import sys
from collections.abc import Iterator
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from raftkv.cli.failures import exit_on_error, fail
from raftkv.cli.tables import table
from raftkv.errors import RaftKVError

if TYPE_CHECKING:
    from raftkv.offline.repair import Diagnosis, StoppedNode

EXIT_NOT_DONE: Final = 1
"""The directory is damaged, but the user did not confirm the repair."""
EXIT_REFUSED: Final = 2


def repair(
    data: Annotated[Path, typer.Argument(metavar="DIR", help="Data directory of the node, which must be stopped.")],
    accept: Annotated[bool, typer.Option("--yes", help="Skip the confirmation. Required without a terminal.")] = False,
    as_json: Annotated[bool, typer.Option("--json", help="One JSON object on standard output.")] = False,
) -> None:
    """Report a damaged log or snapshot, and move the data aside so that the node can resync from its peers.

    The node completes the repair when it next starts. An intact directory is refused and left unchanged. See
    docs/runbooks/repair.md.
    """
    from raftkv.offline.repair import StoppedNode

    with exit_on_error("repair", code=EXIT_REFUSED), StoppedNode(str(data)) as node:
        _repair(node, accepted=accept, as_json=as_json)


def _repair(node: StoppedNode, *, accepted: bool, as_json: bool) -> None:
    from raftkv.offline.repair import require_other_voter

    finding = node.diagnosis
    if node.aside_path:
        _print_done(finding, node.aside_path, as_json=as_json)
        return
    if not finding.unsound:
        raise RaftKVError(
            f"nothing that {finding.node_id} needs is damaged in {finding.path}; start it. Nothing was changed"
        )
    if not as_json:
        print("\n".join(format_finding(finding)))
    if finding.members:
        require_other_voter(finding, {})
    if not accepted:
        _confirm(finding, as_json=as_json)
    node.set_aside(secrets.token_hex(8))
    _print_done(finding, node.aside_path, as_json=as_json)


def _confirm(finding: Diagnosis, *, as_json: bool) -> None:
    if as_json:
        print(json.dumps({"done": False, "aside": "", **asdict(finding)}))
    if not sys.stdin.isatty():
        fail("repair", "no terminal to ask for confirmation; pass --yes to confirm. Nothing was changed", EXIT_NOT_DONE)
    print(f"To continue, type the id of the node ({finding.node_id}): ", end="", file=sys.stderr, flush=True)
    if sys.stdin.readline().strip() != finding.node_id:
        fail("repair", "not confirmed; nothing was changed", EXIT_NOT_DONE)


def format_finding(finding: Diagnosis) -> Iterator[str]:
    """Yield lines that describe what is damaged, what is still readable and what the repair will do."""
    yield f"node         {finding.node_id} of cluster {finding.cluster_id}, disk {finding.disk_id}"
    yield f"unusable     {finding.unsound}"
    yield ""
    rows = [
        (damage.file, "" if damage.offset is None else f"{damage.offset:,}", damage.reason) for damage in finding.damage
    ]
    yield table(("damaged", "offset", "reason"), rows, {"offset"})
    yield ""
    between = f", between {finding.first_index} and {finding.last_index}" if finding.entries else ""
    yield f"readable     {finding.entries:,} entries of the log{between}"
    covered = finding.snapshot_index
    yield f"             {f'a snapshot up to entry {covered}' if covered else 'no snapshot'}"
    if not finding.members:
        yield "members      unreadable: the node will contact those in the `peers` setting"
    for member in finding.members:
        here = ", this node" if member.node_id == finding.node_id else ""
        yield f"member       {member.node_id} at {member.address or 'an unknown address'}{'' if member.voter else ', learner'}{here}"
    yield ""
    yield "What happens: the data is moved aside and kept, and this node starts empty, with a new disk id. When it starts, the"
    yield (
        "leader makes it a learner, sends it all data, and promotes it to voter again. This requires a majority of "
        "the OTHER"
    )
    yield (
        "voters to be up, with their data. If another node is also damaged, copy both directories first "
        "(docs/runbooks/repair.md)."
    )


def _print_done(finding: Diagnosis, aside: str, *, as_json: bool) -> None:
    if as_json:
        print(json.dumps({"done": True, "aside": aside, **asdict(finding)}))
        return
    print()
    print(f"DONE: the damaged data is in {aside}; delete it when you no longer need it.")
    print("Start the node as before. Until it is a voter again, /ready returns 503 and reports what it is waiting for.")
