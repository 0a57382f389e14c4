"""The commands that read the elements and properties of a vector set."""

from __future__ import annotations

from functools import partial
from itertools import islice

from raftkv.commands import costs, random_draws
from raftkv.commands.args import parse_int, wrong_arity
from raftkv.commands.registry import Argv, Context, command
from raftkv.commands.vectors.args import GROUP, vector_set
from raftkv.errors import CommandError
from raftkv.protocol.replies import NIL_ARRAY, Reply
from raftkv.vectors.layout import TRAILER, Quantization
from raftkv.versions import V8

_vector_command = partial(command, keys=(1, 1, 1), group=GROUP)


@_vector_command(
    "VCARD",
    arity=2,
    flags="readonly fast",
    since="8.0.0",
    version=V8,
    syntax="key",
    summary="Get the number of elements in a vector set.",
)
def vcard(ctx: Context, argv: Argv) -> Reply:
    return len(vector_set(ctx, argv[1]) or ())


@_vector_command(
    "VDIM",
    arity=2,
    flags="readonly fast",
    since="8.0.0",
    version=V8,
    syntax="key",
    summary="Get the number of dimensions of a vector set.",
)
def vdim(ctx: Context, argv: Argv) -> Reply:
    vectors = vector_set(ctx, argv[1])
    if vectors is None:
        raise CommandError("key does not exist")
    return vectors.layout.dimensions


@_vector_command(
    "VISMEMBER",
    arity=3,
    flags="readonly",
    since="8.2.0",
    version=V8,
    syntax="key element",
    summary="Check whether a vector set has an element.",
)
def vismember(ctx: Context, argv: Argv) -> Reply:
    vectors = vector_set(ctx, argv[1])
    return vectors is not None and argv[2] in vectors.records


@_vector_command(
    "VGETATTR",
    arity=3,
    flags="readonly fast",
    since="8.0.0",
    version=V8,
    syntax="key element",
    summary="Get the JSON attributes of an element.",
)
def vgetattr(ctx: Context, argv: Argv) -> Reply:
    vectors = vector_set(ctx, argv[1])
    return None if vectors is None else vectors.attributes.get(argv[2])


@_vector_command(
    "VEMB",
    arity=-3,
    flags="readonly fast",
    since="8.0.0",
    version=V8,
    syntax="key element [RAW]",
    complexity="O(D) for D dimensions",
    summary="Get the vector of an element, as far as quantization has preserved it, or with RAW its stored form.",
    script_cost=costs.fixed(1500, per_item=50),
)
def vemb(ctx: Context, argv: Argv) -> Reply:
    from raftkv.vectors.records import decode

    if len(argv) > 3 and [word.upper() for word in argv[3:]] != [b"RAW"]:
        raise CommandError("invalid option")
    vectors = vector_set(ctx, argv[1])
    if vectors is None or (record := vectors.records.get(argv[2])) is None:
        return None
    layout = vectors.layout
    if len(argv) == 3:
        return decode(layout, record).tolist()
    norm, peak = TRAILER.unpack_from(record, layout.component_bytes)
    reply = [layout.quantization.label, record[: layout.component_bytes], norm]
    return [*reply, peak] if layout.quantization is Quantization.Q8 else reply


@_vector_command(
    "VINFO",
    arity=2,
    flags="readonly fast",
    since="8.0.0",
    version=V8,
    syntax="key",
    summary="Describe a vector set. indexed-count is the number of elements in this node's search graph.",
)
def vinfo(ctx: Context, argv: Argv) -> Reply:
    vectors = vector_set(ctx, argv[1])
    if vectors is None:
        return NIL_ARRAY
    has_graph = ctx.keyspace.local and vectors.graphs
    return {
        "quant-type": vectors.layout.quantization.label,
        "hnsw-m": vectors.layout.links,
        "vector-dim": vectors.layout.dimensions,
        "projection-input-dim": 0,
        "size": len(vectors),
        "max-level": 0,
        "attributes-count": len(vectors.attributes),
        "vset-uid": 0,
        "hnsw-max-node-uid": len(vectors),
        "indexed-count": len(vectors) - len(vectors.graphs[0].pending) if has_graph else 0,
    }


@_vector_command(
    "VRANDMEMBER",
    arity=-2,
    flags="readonly",
    since="8.0.0",
    version=V8,
    syntax="key [count]",
    complexity="O(M log N) for M of N elements",
    summary="Get random elements of a vector set. A negative count allows repeats.",
    script_cost=costs.fixed(500, per_item=250),
)
def vrandmember(ctx: Context, argv: Argv) -> Reply:
    if len(argv) > 3:
        raise wrong_arity(argv)
    count = parse_int(argv[2], "COUNT value is not an integer") if len(argv) == 3 else None
    if count == 0:
        return []
    vectors = vector_set(ctx, argv[1])
    if vectors is None:
        return None if count is None else []
    if count is None:
        return vectors.names[random_draws.draw(ctx.rng, len(vectors))]
    ctx.expect(300 * abs(min(count, len(vectors))))
    if count >= len(vectors):
        return list(vectors.names)
    drawn = [vectors.names[at] for at in random_draws.positions(ctx.rng, len(vectors), count)]
    random_draws.check_repeated(count, drawn)
    return drawn


def _parse_bound(word: bytes, which: str) -> bytes | None:
    """Return the name in a bound of VRANGE, or None for ``-`` and ``+``."""
    if word in {b"-", b"+"}:
        return None
    if len(word) < 2 or word[0] not in b"[(":
        raise CommandError(f"invalid {which} range format")
    return word[1:]


@_vector_command(
    "VRANGE",
    arity=-4,
    flags="readonly",
    since="8.4.0",
    version=V8,
    syntax="key start end [count]",
    complexity="O(log N + M) for M of N elements",
    summary="Get the elements of a vector set in a range of names, with bounds as in ZRANGEBYLEX.",
    script_cost=costs.fixed(1000, per_item=10),
)
def vrange(ctx: Context, argv: Argv) -> Reply:
    if len(argv) > 5:
        raise wrong_arity(argv)
    count = parse_int(argv[4], "invalid COUNT value") if len(argv) == 5 else -1
    start, end = argv[2:4]
    low, high = _parse_bound(start, "start"), _parse_bound(end, "end")
    if start == b"+" or end == b"-":
        raise CommandError("'-' can only be used as first argument, '+' only as second")
    vectors = vector_set(ctx, argv[1])
    if vectors is None:
        return []
    names = vectors.names.irange(low, high, (start.startswith(b"["), end.startswith(b"[")))
    found = list(names if count < 0 else islice(names, count))
    ctx.expect(40 * len(found))  # for the encoding
    return found
