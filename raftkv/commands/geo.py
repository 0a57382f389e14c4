"""Geospatial commands: https://redis.io/docs/latest/commands/?group=geo, and BYPOLYGON of Valkey 9."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from heapq import nlargest, nsmallest
from itertools import islice, takewhile
from math import inf
from operator import itemgetter
from typing import Final, TypeAlias

from raftkv.commands import costs
from raftkv.commands.args import parse_float, parse_int, printable_arg, syntax_error
from raftkv.commands.events import emits, emits_or_deletes
from raftkv.commands.held_values import may_be_paged, scan_budget
from raftkv.commands.paged_reads import counted, members_near
from raftkv.commands.registry import Argv, Context, command
from raftkv.commands.request_memory import PAIR_BYTES, UNCHECKED_ELEMENTS_MAX, elements_max
from raftkv.commands.traits import ExecutedCommand, Growth, KeywordKeys, NewOptions
from raftkv.commands.zsets.members import zadd, zset_at
from raftkv.errors import CommandError, LimitError
from raftkv.fast import ZSet, decode_score
from raftkv.fast.plain_numbers import LATITUDES, LONGITUDES, STEPS
from raftkv.geo import geohash
from raftkv.geo.geohash import EXACT, FAST, WHOLE_MAP, Shape, Sphere
from raftkv.geo.polygons import VERTICES_MAX, Polygon
from raftkv.protocol.replies import NIL_ARRAY, Coordinate, Reply
from raftkv.rules import versioned
from raftkv.versions import V8

Location = tuple[float, float]
"""Longitude and latitude."""
DistanceFunction = Callable[[Location], float | None]
"""A function that returns a location's distance from the center of the search, or None if it is outside the area."""

_BASE32: Final = b"0123456789bcdefghjkmnpqrstuvwxyz"
_GEOHASH_LENGTH: Final = 11
_EXACT_DISTANCE_COST: Final = 4
"""In examined members. The cost of a search that stores its result includes this already."""
_FIRST_BATCH: Final = 128
_BATCH_MAX: Final = 2048
_MEMBER_BYTES: Final = 32
"""What a member counts in the budget of a search that may read pages."""
_ESTIMATED_COUNT_MAX: Final = 16_384
"""Up to this COUNT, a search that needs exact distances first narrows its matches down with fast ones."""
_ESTIMATE_MARGIN: Final = 1e-6
"""Far above the error of a fast distance, both relative and in metres."""
_HEAP_SHARE: Final = 256
"""A heap is faster than a sort if fewer than one in this many matches are wanted."""
_SEARCH_AREA: Final = "((FROMMEMBER member | FROMLONLAT longitude latitude) (BYRADIUS radius (M | KM | FT | MI) | BYBOX width height (M | KM | FT | MI)) | BYPOLYGON num-vertices longitude latitude longitude latitude longitude latitude [longitude latitude ...])"
_ORDER: Final = "[ASC | DESC] [COUNT count [ANY]]"
_WITH: Final = "[WITHCOORD] [WITHDIST] [WITHHASH]"
_COMPLEXITY: Final = "O(N + log M) for N members in the cells around the area, of M"


# ------------------------------------------------------------------ argument parsing
def _parse_location(longitude: bytes, latitude: bytes) -> Location:
    location = parse_float(longitude), parse_float(latitude)
    if not (LONGITUDES[0] <= location[0] <= LONGITUDES[1] and LATITUDES[0] <= location[1] <= LATITUDES[1]):
        raise CommandError(f"invalid longitude,latitude pair {location[0]:f},{location[1]:f}")
    return location


def _parse_unit(word: bytes) -> float:
    found = geohash.UNITS.get(word.lower())
    if found is None:
        raise CommandError("unsupported unit provided. please use M, KM, FT, MI")
    return found


def _parse_radius(radius: bytes, unit: bytes) -> tuple[float, float, float]:
    """Parse a radius into the (unit, width, height) of a :class:`Shape`."""
    length = parse_float(radius, "need numeric radius")
    if length < 0:
        raise CommandError("radius cannot be negative")
    return _parse_unit(unit), length, length


def _parse_box(width: bytes, height: bytes, unit: bytes) -> tuple[float, float, float]:
    sides = parse_float(width, "need numeric width"), parse_float(height, "need numeric height")
    if min(sides) < 0:
        raise CommandError("height or width cannot be negative")
    return _parse_unit(unit), *sides


@versioned
def _parse_polygon(_ctx: Context, args: Iterator[bytes]) -> Polygon:
    raw = next(args, None)
    if raw is None:
        raise syntax_error()
    count = parse_int(raw, "invalid number of vertices")
    if count > VERTICES_MAX:
        raise LimitError(f"BYPOLYGON takes at most {VERTICES_MAX} vertices: simplify the polygon")
    words = list(islice(args, 2 * max(count, 0)))
    if count < 3 or len(words) < 2 * count:
        raise CommandError("GEOSEARCH BYPOLYGON must have at least 3 vertices")
    return Polygon(list(map(_parse_location, words[::2], words[1::2])))


def _member_location(zset: ZSet, member: bytes) -> Location:
    score = zset.score(member)
    if score is None:
        raise CommandError("could not decode requested zset member")
    return decode_score(score)


# ------------------------------------------------------------------ members and locations
@command(
    "GEOADD",
    arity=-5,
    flags="write denyoom",
    keys=(1, 1, 1),
    group="geo",
    since="3.2.0",
    version=2,
    syntax="key [NX | XX] [CH] longitude latitude member [longitude latitude member ...]",
    complexity="O(log N) for each member",
    summary="Add members with coordinates to a geospatial index (a sorted set). Returns the number added, or with CH added or moved.",
    key_flags="RW update",
    events=emits(b"zadd"),
    script_cost=costs.fixed(1000, per_arg=500),
)
def geoadd(ctx: Context, argv: Argv) -> Reply:
    at = 2
    while at < len(argv) and argv[at].upper() in (b"NX", b"XX", b"CH"):
        at += 1
    options, args = argv[2:at], argv[at:]
    if len(args) % 3 or {b"NX", b"XX"} <= {word.upper() for word in options}:
        raise syntax_error()
    scores = (geohash.encode_location(_parse_location(*args[i : i + 2])) for i in range(0, len(args), 3))
    added = [word for score, member in zip(scores, args[2::3], strict=True) for word in (b"%d" % score, member)]
    return zadd(ctx, [b"ZADD", argv[1], *options, *added])


@command(
    "GEOPOS",
    arity=-2,
    flags="readonly",
    keys=(1, 1, 1),
    group="geo",
    since="3.2.0",
    version=2,
    syntax="key [member [member ...]]",
    complexity="O(N) for N members",
    summary="Get the longitude and latitude of members.",
    script_cost=costs.fixed(1000, per_arg=500),
)
def geopos(ctx: Context, argv: Argv) -> Reply:
    zset = zset_at(ctx, argv[1]) or ZSet()
    ctx.require_elements(len(argv), 2 * PAIR_BYTES)
    scores = map(zset.score, argv[2:])
    return [NIL_ARRAY if score is None else list(map(Coordinate, decode_score(score))) for score in scores]


@command(
    "GEODIST",
    arity=-4,
    flags="readonly",
    keys=(1, 1, 1),
    group="geo",
    since="3.2.0",
    version=2,
    syntax="key member1 member2 [M | KM | FT | MI]",
    summary="Get the great-circle distance between two members.",
    script_cost=costs.fixed(1000, per_arg=500),
)
def geodist(ctx: Context, argv: Argv) -> Reply:
    if len(argv) > 5:
        raise syntax_error()
    unit = _parse_unit(argv[4]) if len(argv) == 5 else 1.0
    zset = zset_at(ctx, argv[1]) or ZSet()
    one, other = map(zset.score, argv[2:4])
    if one is None or other is None:
        return None
    return _format_distance(_sphere(ctx).distance(decode_score(one), decode_score(other)) / unit)


@versioned
def _sphere(ctx: Context) -> Sphere:
    """Return the arithmetic for a reply. A script may store what it reads, so it gets the same bits on every machine."""
    return EXACT if ctx.in_script else FAST


def _format_distance(distance: float) -> bytes:
    return b"%.4f" % distance


@command(
    "GEOHASH",
    arity=-2,
    flags="readonly",
    keys=(1, 1, 1),
    group="geo",
    since="3.2.0",
    version=2,
    syntax="key [member [member ...]]",
    complexity="O(N) for N members",
    summary="Get the standard 11-character geohash of members.",
    script_cost=costs.fixed(1000, per_arg=500),
)
def geohash_(ctx: Context, argv: Argv) -> Reply:
    zset = zset_at(ctx, argv[1]) or ZSet()
    return [None if score is None else _geohash_string(score) for score in map(zset.score, argv[2:])]


def _geohash_string(score: float) -> bytes:
    """Convert a score to a standard geohash, which covers latitudes -90 to 90.

    Eleven characters need 55 bits and a score has only 52, so like Redis this computes ten characters and appends a 0.
    """
    bits = geohash.encode_location(decode_score(score), latitudes=(-90.0, 90.0))
    found = [_BASE32[bits >> (2 * STEPS - 5 * at) & 31] for at in range(1, _GEOHASH_LENGTH)]
    return bytes([*found, _BASE32[0]])


# ------------------------------------------------------------------ searching
_Match: TypeAlias = tuple[bytes, float, float, int]
"""A member with its score, its distance in metres and its rank. The distance is arbitrary unless the search needs it."""
_MEMBER: Final = itemgetter(0)
_SCORE: Final = itemgetter(1)
_DISTANCE: Final = itemgetter(2)


@dataclass(slots=True)
class _Search:
    """The parsed options of a geospatial search."""

    center: Location | None = None
    area: tuple[float, float, float] | None = None
    circle: bool = True
    polygon: Polygon | None = None
    """The area of BYPOLYGON, which replaces ``center`` and ``area``."""
    with_options: set[bytes] = field(default_factory=set)
    """The WITHDIST, WITHHASH and WITHCOORD options that were given."""
    order: bytes = b""
    count: int = 0
    any: bool = False
    target: bytes | None = None
    stores_distance: bool = False

    @property
    def unit(self) -> float:
        """The unit of distances, in metres."""
        return self.area[0] if self.area else 1.0

    def _shape(self) -> Shape | Polygon:
        if self.polygon is not None:
            return self.polygon
        assert self.center is not None
        assert self.area is not None
        return Shape(self.center, *self.area, self.circle)

    def parse_option(self, option: bytes, args: Iterator[bytes]) -> bool:
        """Parse an option common to all search commands. Return False if ``option`` is not one of those."""
        if option in (b"WITHDIST", b"WITHHASH", b"WITHCOORD"):
            self.with_options.add(option)
        elif option in (b"ASC", b"DESC"):
            self.order = option
        elif option == b"ANY":
            self.any = True
        elif option == b"COUNT":
            number = next(args, None)
            if number is None:
                return False
            self.count = parse_int(number)
            if self.count <= 0:
                raise CommandError("COUNT must be > 0")
        else:
            return False
        return True

    def check(self, name: str) -> None:
        """Raise CommandError if the options conflict."""
        if self.target is not None and self.with_options:
            raise CommandError(f"{name} is not compatible with WITHDIST, WITHHASH and WITHCOORD options")

    def require_area(self, name: bytes) -> None:
        """Raise CommandError if the center or the size of the area is missing."""
        if self.center is None:
            raise CommandError(f"exactly one of FROMMEMBER or FROMLONLAT can be specified for {printable_arg(name)}")
        if self.area is None:
            raise CommandError(f"exactly one of BYRADIUS and BYBOX can be specified for {printable_arg(name)}")

    @property
    def _needs_distances(self) -> bool:
        is_shown = self.target is None and (self.order or b"WITHDIST" in self.with_options)
        return bool(self.stores_distance or (self.count and not self.any) or is_shown)

    def _measure(self, shape: Shape | Polygon, sphere: Sphere) -> DistanceFunction:
        """Return the function that gives a location's distance from the search centre, or None for a location outside
        ``shape``.

        Exact arithmetic is slow, so it is used only near the boundary, and for distances that affect the result.
        """
        if sphere is FAST:
            return shape.distance_to
        if self._needs_distances:
            return lambda location: shape.distance_to(location, EXACT) if shape.contains(location) else None
        return lambda location: 0.0 if shape.contains(location) else None

    def run(self, ctx: Context, zset: ZSet) -> list[_Match]:
        """Return the members inside the search area. They are sorted by distance if ASC, DESC or a COUNT without ANY
        was given. Otherwise they are in the order in which the geohash cells were scanned.
        """
        shape = self._shape()
        sphere = _sphere(ctx) if self.target is None else EXACT
        is_exact = sphere is EXACT and self._needs_distances
        bounds, simple = (shape.score_bounds(), shape) if isinstance(shape, Shape) else (WHOLE_MAP, None)
        is_estimated = is_exact and 0 < self.count <= _ESTIMATED_COUNT_MAX
        area = bounds, simple, is_exact and not is_estimated
        found = _matches_in_cells(ctx, zset, shape.cells(sphere), area, self._measure(shape, sphere))
        if may_be_paged(ctx):
            found = counted(ctx, found, lambda match: len(match[0]))
        if self.any:
            found = islice(found, self.count)
        try:
            members = list(islice(found, UNCHECKED_ELEMENTS_MAX))
            if len(members) == UNCHECKED_ELEMENTS_MAX:
                each = (2 + len(self.with_options)) * PAIR_BYTES
                members += islice(found, elements_max(ctx, each) + 1 - len(members))
                ctx.require_elements(len(members), each)
        finally:  # a script also pays for a search that exceeds the limit
            if self.polygon is not None:
                ctx.examined += self.polygon.edge_tests // 50
        if is_exact and self.target is None:
            ctx.examined += _EXACT_DISTANCE_COST * len(members)
        if is_estimated:
            members = [_with_exact_distance(zset, simple, match) for match in self._contenders(members)]
        is_sorted = (self.order and self._needs_distances) or (self.count and not self.any)
        return self._first_by_distance(members) if is_sorted else members

    def _first_by_distance(self, matches: list[_Match]) -> list[_Match]:
        if 0 < self.count < len(matches) // _HEAP_SHARE:
            return (nlargest if self.order == b"DESC" else nsmallest)(self.count, matches, key=_DISTANCE)
        return sorted(matches, key=_DISTANCE, reverse=self.order == b"DESC")[: self.count or None]

    def _contenders(self, matches: list[_Match]) -> list[_Match]:
        """Return the matches that COUNT may select once their estimated distances are exact."""
        if len(matches) <= self.count:
            return matches
        last = self._first_by_distance(matches)[-1][2]
        margin = (last + 1) * _ESTIMATE_MARGIN
        low, high = (last - margin, inf) if self.order == b"DESC" else (0.0, last + margin)
        return [match for match in matches if low <= match[2] <= high]


def _with_exact_distance(zset: ZSet, shape: Shape | None, match: _Match) -> _Match:
    """Replace an estimate of :func:`members_near`. Where that gave none, the match has its exact distance already."""
    (exact,) = members_near(zset, match[3], match[3] + 1, WHOLE_MAP, shape, True)
    return match if exact[2] is None else exact


@versioned
def _matches_in_cells(
    ctx: Context,
    zset: ZSet,
    cells: Iterable[tuple[int, int]],
    area: tuple[tuple[int, int, int, int], Shape | None, bool],
    measure: DistanceFunction,
) -> Iterator[_Match]:
    """Yield the members in ``area``, the last arguments of :func:`members_near`. ``measure`` decides what that leaves open."""
    size, budget = _FIRST_BATCH, scan_budget(ctx, is_paid=True)
    for low, high in cells:
        start, stop = zset.count_before(low, b""), zset.count_before(high, b"")
        examined = ctx.examined + 1 - start
        while start < stop:  # with ANY, the search stops before it reads most members
            end = min(start + size, stop)
            if budget is not None:
                budget.examine((end - start) * _MEMBER_BYTES)
            if size == _BATCH_MAX:
                ctx.expect(60 * size)
            for match in members_near(zset, start, end, *area):
                ctx.examined = examined + match[3]
                if match[2] is not None:
                    yield match
                elif (distance := measure(decode_score(match[1]))) is not None:
                    yield match[0], match[1], distance, match[3]
            ctx.examined = examined + end - 1
            start, size = end, min(size + end - start, _BATCH_MAX)


def _search_reply(ctx: Context, search: _Search, zset: ZSet | None) -> Reply:
    """Run a geospatial search and return the matching members. If the search has a destination key, store the members
    there and return their count.
    """
    if search.any and not search.count:
        raise CommandError("the ANY argument requires COUNT argument")
    found = [] if zset is None else search.run(ctx, zset)
    if search.target is None:
        return _detailed_reply(found, search) if search.with_options else [*map(_MEMBER, found)]
    if search.stores_distance:
        unit = search.unit
        scores = {hit[0]: hit[2] / unit for hit in found}
        words = (b"%b %a" % (hit[0], hit[2]) for hit in found)
    else:
        scores = {hit[0]: hit[1] for hit in found}
        words = (hit[0] + b" 0" for hit in found)
    ctx.db.store(search.target, ZSet.from_distinct(scores.items()))  # on a tiny grid, a member can match twice
    ctx.keyspace.hash_write(words)
    return len(found)


def _detailed_reply(found: list[_Match], search: _Search) -> Reply:
    columns: list[Iterable[Reply]] = [map(_MEMBER, found)]
    if b"WITHDIST" in search.with_options:
        unit = search.unit
        columns.append([_format_distance(hit[2] / unit) for hit in found])
    if b"WITHHASH" in search.with_options:
        columns.append(map(int, map(_SCORE, found)))
    if b"WITHCOORD" in search.with_options:
        columns.append([[Coordinate(x), Coordinate(y)] for x, y in map(decode_score, map(_SCORE, found))])
    return [[*row] for row in zip(*columns, strict=True)]


# ------------------------------------------------------------------ GEOSEARCH
_AREA_ARGUMENTS: Final = {b"FROMMEMBER": 1, b"FROMLONLAT": 2, b"BYRADIUS": 2, b"BYBOX": 3}


def _by_polygon(options_at: int) -> NewOptions:
    # A polygon excludes FROMMEMBER, whose member could have any name.
    return NewOptions(
        V8, b"BYPOLYGON", lambda argv: takewhile(lambda word: word.upper() != b"FROMMEMBER", argv[options_at:])
    )


def _geosearch(ctx: Context, argv: Argv, source: int) -> Reply:
    zset = zset_at(ctx, argv[source])
    search = _Search(target=argv[1] if source == 2 else None)
    args, member, boxed = iter(argv[source + 1 :]), False, False
    for raw in args:
        word = raw.upper()
        wanted = _AREA_ARGUMENTS.get(word, 0)
        if not wanted and search.parse_option(word, args):
            continue
        if word == b"BYPOLYGON" and not (search.center or search.area or search.polygon):
            search.polygon = _parse_polygon(ctx, args)
            ctx.examined += len(argv) * 4  # for the centroid
            continue
        given = list(islice(args, wanted))
        if len(given) < wanted or (wanted and search.polygon is not None):
            raise syntax_error()
        if word == b"FROMMEMBER" and (member or search.center is None):
            member, search.center = True, (0.0, 0.0) if zset is None else _member_location(zset, *given)
        elif word == b"FROMLONLAT" and not member:
            search.center = _parse_location(*given)
        elif word == b"BYRADIUS" and not boxed:
            search.area = _parse_radius(*given)
        elif word == b"BYBOX" and (boxed or search.area is None):
            boxed, search.circle, search.area = True, False, _parse_box(*given)
        elif word == b"STOREDIST" and search.target is not None:
            search.stores_distance = True
        else:
            raise syntax_error()
    search.check("GEOSEARCHSTORE")
    if search.polygon is None:
        search.require_area(argv[0])
    return _search_reply(ctx, search, zset)


def _search_cost(run: ExecutedCommand) -> int:
    found = run.reply if isinstance(run.reply, int) else costs.reply_length(run.reply)
    return 30_000 + found * 300 + run.examined * (3000 if isinstance(run.reply, int) else 600)


@command(
    "GEOSEARCH",
    arity=-7,
    flags="readonly",
    keys=(1, 1, 1),
    group="geo",
    since="6.2.0",
    version=2,
    new_options=_by_polygon(2),
    syntax=f"key {_SEARCH_AREA} {_ORDER} {_WITH}",
    complexity=_COMPLEXITY,
    summary="Find the members within a polygon, or a circle or box centered on a member or on coordinates.",
    script_cost=_search_cost,
)
def geosearch(ctx: Context, argv: Argv) -> Reply:
    return _geosearch(ctx, argv, 1)


@command(
    "GEOSEARCHSTORE",
    arity=-8,
    flags="write denyoom",
    keys=(1, 2, 1),
    group="geo",
    since="6.2.0",
    version=2,
    new_options=_by_polygon(3),
    syntax=f"destination source {_SEARCH_AREA} {_ORDER} [STOREDIST]",
    complexity=_COMPLEXITY,
    summary="Store the result of GEOSEARCH, scored by location or, with STOREDIST, by distance. Returns the number stored.",
    key_flags=("OW update", "RO access"),
    events=emits_or_deletes(),
    script_cost=_search_cost,
    growth=Growth.AMPLIFYING,
)
def geosearchstore(ctx: Context, argv: Argv) -> Reply:
    return _geosearch(ctx, argv, 2)


# ------------------------------------------------------------------ GEORADIUS
def georadius_keys(argv: Argv) -> list[bytes]:
    """Return the source key of a GEORADIUS command, and its destination key if there is one."""
    start = 6 if argv[0].upper() == b"GEORADIUS" else 5
    args = iter(argv[start:])  # consume the key with its option: the key itself may be named "store"
    targets = [key for word in args if word.upper() in (b"STORE", b"STOREDIST") for key in islice(args, 1)]
    return argv[1:2] + targets[-1:]


def _georadius(ctx: Context, argv: Argv, *, by_member: bool, may_store: bool) -> Reply:
    zset, start = zset_at(ctx, argv[1]), 5 if by_member else 6
    search = _Search()
    if not by_member:
        search.center = _parse_location(*argv[2:4])
    elif zset is not None:
        search.center = _member_location(zset, argv[2])
    if zset is not None or not by_member:
        search.area = _parse_radius(*argv[start - 2 : start])
    args = iter(argv[start:])
    for raw in args:
        word = raw.upper()
        if search.parse_option(word, args):
            continue
        target = next(args, None)
        if word not in (b"STORE", b"STOREDIST") or target is None or not may_store:
            raise syntax_error()
        search.target, search.stores_distance = target, word == b"STOREDIST"
    search.check("STORE option in GEORADIUS")
    return _search_reply(ctx, search, zset)


_STORE: Final = "[STORE key | STOREDIST key]"


def _register_georadius(name: str, center_syntax: str, arity: int, *, by_member: bool, replacement: str) -> None:
    """Register a GEORADIUS command and its read-only ``_RO`` variant."""
    summary = f"Older form of {replacement}."

    @command(
        name,
        arity=arity,
        flags="write denyoom",
        keys=(1, 1, 1),
        key_finder=georadius_keys,
        group="geo",
        since="3.2.0",
        version=2,
        syntax=f"key {center_syntax} {_WITH} [COUNT count [ANY]] [ASC | DESC] {_STORE}",
        complexity=_COMPLEXITY,
        summary=summary,
        key_flags=("RO access", "OW update"),
        keyword_keys=tuple(KeywordKeys("OW update", word, start=-arity) for word in ("STORE", "STOREDIST")),
        events=emits_or_deletes(b"georadiusstore"),
        script_cost=_search_cost,
        growth=Growth.AMPLIFYING,
    )
    def radius(ctx: Context, argv: Argv) -> Reply:
        return _georadius(ctx, argv, by_member=by_member, may_store=True)

    @command(
        f"{name}_RO",
        arity=arity,
        flags="readonly",
        keys=(1, 1, 1),
        group="geo",
        since="3.2.10",
        version=2,
        syntax=f"key {center_syntax} {_WITH} [COUNT count [ANY]] [ASC | DESC]",
        complexity=_COMPLEXITY,
        summary=f"Read-only variant of {name}, without STORE.",
        script_cost=_search_cost,
    )
    def radius_ro(ctx: Context, argv: Argv) -> Reply:
        return _georadius(ctx, argv, by_member=by_member, may_store=False)


_register_georadius(
    "GEORADIUS",
    "longitude latitude radius (M | KM | FT | MI)",
    -6,
    by_member=False,
    replacement="GEOSEARCH with FROMLONLAT and BYRADIUS",
)
_register_georadius(
    "GEORADIUSBYMEMBER",
    "member radius (M | KM | FT | MI)",
    -5,
    by_member=True,
    replacement="GEOSEARCH with FROMMEMBER and BYRADIUS",
)
