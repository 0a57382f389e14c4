"""Earlier costs, error texts and results of the data commands."""

from collections.abc import Iterable
from dataclasses import replace
from typing import Any

from raftkv.commands import counters, dump_restore, geo, hash_scan, slots
from raftkv.commands.hashes import fields, ttls
from raftkv.commands.json import writes
from raftkv.commands.json.args import DocumentEditor
from raftkv.commands.random_draws import draw, positions
from raftkv.commands.registry import Argv, Command, Context
from raftkv.commands.scripts.evaluation import no_debugger_error
from raftkv.commands.streams import info
from raftkv.commands.traits import Cost, ExecutedCommand
from raftkv.documents import text
from raftkv.documents.paths import parse_path
from raftkv.errors import CommandError
from raftkv.fast import ZSet
from raftkv.legacy import amends, replaces
from raftkv.protocol.replies import OK, Reply
from raftkv.rules import Rule
from raftkv.store.rdb import payloads
from raftkv.store.stream import Stream
from raftkv.work import JSON_COMMAND, WorkBudget


@amends(Command.as_of)
def _as_of(newer: Rule, command: Command, version: int) -> Command:
    command = newer(command, version)
    return replace(command, arity=2) if command.name == "BRANCH.DROP" else command


@replaces(slots.check_prefix)
def _check_prefix(*_: object) -> None:
    """A write to a prefix ran on one shard alone."""


@amends(geo._matches_in_cells)
def _matches_in_cells(newer: Rule, ctx: Context, zset: ZSet, cells: Iterable[tuple[int, int]], *area: object) -> Any:
    """A script also paid for copying all members of each cell."""
    for low, high in cells:
        ctx.examined += (zset.count_before(high, b"") - zset.count_before(low, b"")) // 64
        yield from newer(ctx, zset, [(low, high)], *area)


@replaces(fields._random_fields)
def _random_fields(ctx: Context, live: Any, count: int) -> Reply:
    return live.names_at([draw(ctx.rng, len(live))] if count == -1 else positions(ctx.rng, len(live), count))


@amends(ttls._write_cost)
def _ttl_cost(newer: Cost, run: ExecutedCommand) -> int:
    """A script also paid by the size of the hash, whose deadlines were shifted in a list."""
    return newer(run) + min(len(run.argv), 512) * run.size_before // 32


@amends(hash_scan.scan_page)
def _scan_page(newer: Rule, ctx: Context, names: Any, cursor: int, count: int) -> Any:
    """A full scan took at most 64 calls, and the names in a window were not counted."""
    examined = ctx.examined
    page = newer(ctx, names, cursor, max(count, -(-len(names) // 64)))
    ctx.examined = examined
    return page


@replaces(hash_scan.scan_cost)
def _scan_cost(run: ExecutedCommand) -> int:
    return 500 + 12 * run.size_before


@replaces(dump_restore._read_payload)
def _read_payload(_ctx: Context, payload: bytes) -> Any:
    """The values of Redis's modules were not accepted."""
    return payloads.decode_payload(payload, newer=True)


@replaces(dump_restore._restore_cost)
def _restore_cost(run: ExecutedCommand) -> int:
    return 2000 + sum(map(len, run.argv)) * 15


@replaces(info._estimate_tree_nodes)
def _count_tree_nodes(_ctx: Context, stream: Stream) -> int:
    return info._tree_nodes([block.first for block in stream.each_block()], 0)


@replaces(writes.json_merge)
def _json_merge(ctx: Context, argv: Argv) -> Reply:
    """Null deleted everywhere, also as the whole patch and inside a new value."""
    assignment = writes._Assignment(argv[1], parse_path(argv[2], ctx.version), argv[3], text.parse(argv[3]))
    if assignment.key not in ctx.db:
        writes._set(
            ctx, assignment._replace(value=writes._without_nulls(assignment.value)), WorkBudget(JSON_COMMAND, ctx)
        )
        return OK
    editor = DocumentEditor(ctx, assignment.key)
    targets = assignment.edits(editor.box, WorkBudget(JSON_COMMAND, ctx))
    editor.apply([edit for target in targets for edit in writes._merge_edits(target)])
    return OK if targets else None


@replaces(counters._require_eventual)
def _require_eventual(ctx: Context, name: str, alternative: str) -> None:
    if not ctx.db.eventual:
        raise CommandError(f"{name} is of eventual databases: select one, or use {alternative}")


@replaces(no_debugger_error)
def _no_debugger_error(_version: int) -> CommandError:
    return CommandError(
        "the debugger is not there: every replica runs a script, and none can wait for a person. Use redis.log, or "
        "try the script on a Redis. This connection runs no EVAL until SCRIPT DEBUG NO"
    )
