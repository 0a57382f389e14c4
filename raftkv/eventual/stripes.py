"""Stripes: ranges of hash slots. Each stripe has its own version vector and digest, and is the unit of a full sync."""

from __future__ import annotations

from typing import Annotated, Final, TypeAlias

import msgspec

from raftkv.store.slots import SLOTS, key_slot

STRIPE_BITS: Final = 6
STRIPES: Final = SLOTS >> STRIPE_BITS
StripeNumber: TypeAlias = Annotated[int, msgspec.Meta(ge=0, lt=STRIPES)]
"""A stripe number that is range-checked when it is decoded."""


def stripe_of(key: bytes) -> int:
    return key_slot(key) >> STRIPE_BITS
