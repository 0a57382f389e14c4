# mypy: disable-error-code="no-any-return"
# Reason: the protocol decides the type of a reply. Integration tests check each method's declared type.
"""Geospatial commands. Locations are stored in sorted sets."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from raftkv.client.commands.caller import Caller, T, flags, option, optional
from raftkv.client.conversion import Word, coordinates, number


class GeoCommands(Caller[T]):
    """Geospatial commands. A location is a longitude and a latitude in degrees; units are m, km, ft and mi."""

    def geoadd(self, key: Word, values: Sequence[Word], nx: bool = False, xx: bool = False, ch: bool = False) -> int:
        """Add (longitude, latitude, member) triples and return how many are new: ``geoadd("k", (13.3, 38.1, "a"))``."""
        return self._call("GEOADD", key, *flags(nx=nx, xx=xx, ch=ch), *values)

    def geopos(self, key: Word, *members: Word) -> list[tuple[float, float] | None]:
        """Return the longitude and latitude of each member."""
        return self._call("GEOPOS", key, *members, shape=coordinates)

    def geodist(self, key: Word, one: Word, other: Word, unit: str | None = None) -> float | None:
        """Return the distance between two members, in metres or in ``unit``."""
        return self._call("GEODIST", key, one, other, *optional(unit), shape=number)

    def geohash(self, key: Word, *members: Word) -> list[T | None]:
        """Return the standard geohash string of each member."""
        return self._call("GEOHASH", key, *members)

    def geosearch(
        self,
        key: Word,
        member: Word | None = None,
        longitude: float | None = None,
        latitude: float | None = None,
        unit: str = "m",
        radius: float | None = None,
        width: float | None = None,
        height: float | None = None,
        sort: str | None = None,
        count: int | None = None,
        any: bool = False,  # noqa: A002 -- redis-py's name
        withcoord: bool = False,
        withdist: bool = False,
        withhash: bool = False,
    ) -> list[Any]:
        """Return the members within a radius or a box around a member or location. With ``withcoord``, ``withdist`` or
        ``withhash``, each result is a list of the member and the requested values.
        """
        area = _area(member, longitude, latitude, unit, radius, width, height, sort, count, any=any)
        return self._call("GEOSEARCH", key, *area, *flags(withdist=withdist, withcoord=withcoord, withhash=withhash))

    def geosearchstore(
        self,
        destination: Word,
        key: Word,
        member: Word | None = None,
        longitude: float | None = None,
        latitude: float | None = None,
        unit: str = "m",
        radius: float | None = None,
        width: float | None = None,
        height: float | None = None,
        sort: str | None = None,
        count: int | None = None,
        any: bool = False,  # noqa: A002 -- redis-py's name
        storedist: bool = False,
    ) -> int:
        """Store the result of :meth:`geosearch`, scored by distance with ``storedist``, and return its size."""
        area = _area(member, longitude, latitude, unit, radius, width, height, sort, count, any=any)
        return self._call("GEOSEARCHSTORE", destination, key, *area, *flags(storedist=storedist))

    def georadius(
        self,
        name: Word,
        longitude: float,
        latitude: float,
        radius: float,
        unit: str | None = None,
        withdist: bool = False,
        withcoord: bool = False,
        withhash: bool = False,
        count: int | None = None,
        sort: str | None = None,
        store: Word | None = None,
        store_dist: Word | None = None,
        any: bool = False,  # noqa: A002 -- redis-py's name
    ) -> Any:
        """Return the members within ``radius`` of a location, or store them and return their number."""
        words = [
            name,
            longitude,
            latitude,
            radius,
            unit or "m",
            *flags(withdist=withdist, withcoord=withcoord, withhash=withhash),
        ]
        words += [*option("COUNT", count), *flags(any=any), *optional(sort)]
        if store is None and store_dist is None:
            return self._call("GEORADIUS_RO", *words)
        return self._call("GEORADIUS", *words, *option("STORE", store), *option("STOREDIST", store_dist))

    def georadiusbymember(
        self,
        name: Word,
        member: Word,
        radius: float,
        unit: str | None = None,
        withdist: bool = False,
        withcoord: bool = False,
        withhash: bool = False,
        count: int | None = None,
        sort: str | None = None,
        store: Word | None = None,
        store_dist: Word | None = None,
        any: bool = False,  # noqa: A002 -- redis-py's name
    ) -> Any:
        """Like :meth:`georadius`, around a member."""
        words = [name, member, radius, unit or "m", *flags(withdist=withdist, withcoord=withcoord, withhash=withhash)]
        words += [*option("COUNT", count), *flags(any=any), *optional(sort)]
        if store is None and store_dist is None:
            return self._call("GEORADIUSBYMEMBER_RO", *words)
        return self._call("GEORADIUSBYMEMBER", *words, *option("STORE", store), *option("STOREDIST", store_dist))


def _area(
    member: Word | None,
    longitude: float | None,
    latitude: float | None,
    unit: str,
    radius: float | None,
    width: float | None,
    height: float | None,
    sort: str | None,
    count: int | None,
    *,
    any: bool,  # noqa: A002 -- redis-py's name
) -> list[Word]:
    return [
        *option("FROMMEMBER", member),
        *option("FROMLONLAT", longitude, latitude),
        *option("BYRADIUS", radius, unit),
        *(option("BYBOX", width, height, unit)),
        *([] if sort is None else [sort.upper()]),
        *option("COUNT", count),
        *flags(any=any),
    ]
