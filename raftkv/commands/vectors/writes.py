"""The commands that change a vector set."""

from __future__ import annotations

from typing import Final

from raftkv.commands import costs
from raftkv.commands.args import parse_int, wrong_arity
from raftkv.commands.registry import Argv, Context, command
from raftkv.commands.traits import ExecutedCommand, Growth
from raftkv.commands.vectors.args import GROUP, parse_effort, parse_vector, to_record, vector_set
from raftkv.errors import CommandError, LimitError
from raftkv.protocol.replies import Reply
from raftkv.store.value_types.vectors import VECTOR_SET
from raftkv.vectors.layout import LINKS_MAX, LINKS_MIN, Layout, Quantization
from raftkv.vectors.vector_set import ATTRIBUTE_BYTES_MAX, VectorSet
from raftkv.versions import V8

_DEFAULT_LINKS: Final = 16
_QUANTIZATIONS: Final = {quantization.name.encode(): quantization for quantization in Quantization}


def _checked_attributes(text: bytes) -> bytes:
    if len(text) > ATTRIBUTE_BYTES_MAX:
        raise LimitError(f"the attributes are longer than {ATTRIBUTE_BYTES_MAX} bytes: store them in another key")
    return text


def _parse_options(args: Argv, dimensions: int) -> tuple[Layout, bytes | None]:
    """Parse the options of VADD into the layout that they ask for, and the attributes."""
    quantization, links, attributes = Quantization.Q8, _DEFAULT_LINKS, None
    words = iter(args)
    for word in words:
        option = word.upper()
        if option in _QUANTIZATIONS:
            quantization = _QUANTIZATIONS[option]
        elif option != b"CAS":
            value = next(words, None)
            if value is None or option not in {b"EF", b"M", b"SETATTR"}:
                raise CommandError("invalid option after element")
            if option == b"EF":
                parse_effort(value)
            elif option == b"M":
                links = parse_int(value, "invalid M", low=LINKS_MIN, high=LINKS_MAX)
            else:
                attributes = _checked_attributes(value)
    return Layout(quantization, dimensions, links), attributes


def _add_cost(run: ExecutedCommand) -> int:
    return 3000 + 20 * len(run.argv) + len(run.argv[3]) // 4


@command(
    "VADD",
    arity=-5,
    flags="write denyoom",
    keys=(1, 1, 1),
    group=GROUP,
    since="8.0.0",
    version=V8,
    syntax="key (FP32 vector | VALUES num component [component ...]) element [CAS] [NOQUANT | Q8 | BIN] [EF effort] [SETATTR attributes] [M links]",
    complexity="O(D + log N) for D dimensions and N elements",
    summary="Add an element to a vector set, or replace its vector. CAS and EF have no effect.",
    script_cost=_add_cost,
    growth=Growth.PROPORTIONAL,
)
def vadd(ctx: Context, argv: Argv) -> Reply:
    blob, at = parse_vector(argv)
    if at == len(argv):
        raise wrong_arity(argv)
    key, name = argv[1], argv[at]
    layout, attributes = _parse_options(argv[at + 1 :], len(blob) // 4)
    existing = vector_set(ctx, key)
    vectors = VectorSet(layout, {}, {}) if existing is None else existing
    if layout.quantization != vectors.layout.quantization:
        raise CommandError("asked quantization mismatch with existing vector set")
    if layout.links != vectors.layout.links:
        raise CommandError("asked M value mismatch with existing vector set")
    is_new = vectors.put(name, to_record(vectors.layout, blob))
    if attributes is not None:
        vectors.set_attributes(name, attributes)
    if existing is None:
        ctx.keyspace.mark_used(VECTOR_SET)
        ctx.db.set(key, vectors)
    else:
        ctx.db.touch(key)
    return is_new


@command(
    "VREM",
    arity=3,
    flags="write",
    keys=(1, 1, 1),
    group=GROUP,
    since="8.0.0",
    version=V8,
    syntax="key element",
    complexity="O(log N) for N elements",
    summary="Remove an element from a vector set.",
    script_cost=costs.fixed(500),
)
def vrem(ctx: Context, argv: Argv) -> Reply:
    vectors = vector_set(ctx, argv[1])
    if vectors is None or argv[2] not in vectors.records:
        return False
    vectors.remove(argv[2])
    ctx.db.touch_or_drop(argv[1], vectors)
    return True


@command(
    "VSETATTR",
    arity=4,
    flags="write denyoom fast",
    keys=(1, 1, 1),
    group=GROUP,
    since="8.0.0",
    version=V8,
    syntax="key element attributes",
    summary="Replace the JSON attributes of an element. An empty string removes them.",
    growth=Growth.PROPORTIONAL,
)
def vsetattr(ctx: Context, argv: Argv) -> Reply:
    vectors = vector_set(ctx, argv[1])
    if vectors is None or argv[2] not in vectors.records:
        return False
    vectors.set_attributes(argv[2], _checked_attributes(argv[3]))
    ctx.db.touch(argv[1])
    return True
