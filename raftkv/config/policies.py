"""The values of ``maxmemory_policy``."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final

from raftkv.util.setting_types import Choice

_PREFIX: Final = "function:"


@dataclass(frozen=True, slots=True)
class MemoryPolicy(Choice):
    """A built-in policy, or ``function:NAME[:FALLBACK]``."""

    fallbacks: tuple[str, ...]

    @property
    def allowed(self) -> str:
        return f"one of {', '.join(self.options)}, function:NAME, function:NAME:FALLBACK"

    def read(self, raw: object) -> str:
        if not (isinstance(raw, str) and is_function(raw.lower())):
            return Choice.read(self, raw)
        name, fallback = split_policy(raw.lower())
        if not re.fullmatch(r"[a-z0-9_]{1,128}", name) or fallback not in self.fallbacks:
            raise ValueError(
                "write function:NAME or function:NAME:FALLBACK, with a NAME of up to 128 letters, digits and _, and one "
                f"of these as FALLBACK: {', '.join(self.fallbacks)}"
            )
        return raw.lower()


def is_function(policy: str) -> bool:
    return policy.startswith(_PREFIX)


def split_policy(policy: str) -> tuple[str, str]:
    """Return the name of a policy's function, which may be empty, and the built-in policy that applies without it."""
    if not is_function(policy):
        return "", policy
    name, _, fallback = policy.removeprefix(_PREFIX).partition(":")
    return name, fallback or "noeviction"
