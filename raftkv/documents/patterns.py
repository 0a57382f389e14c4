"""Regular expressions in filters, by RE2: it does not backtrack, so what a match can cost is known before it begins."""

from __future__ import annotations

from functools import lru_cache
from typing import Any, Final

from raftkv.documents.work import STEPS_MAX, Work

LETTERS_MAX: Final = 512
INSTRUCTIONS_MAX: Final = 5000
_MEMORY_BYTES: Final = 512 * 1024
"""Far more than so many instructions take on any machine: the count decides, not this."""
COMPILE_STEPS: Final = 20_000
_MOVES_A_STEP: Final = 64


def compiled(pattern: str) -> Any:
    """None if it is no regular expression, or too large a one."""
    return _compile(pattern) if len(pattern) <= LETTERS_MAX else None


@lru_cache(maxsize=STEPS_MAX // COMPILE_STEPS)  # all that one command can pay for
def _compile(pattern: str) -> Any:
    import re2

    options = re2.Options()
    options.log_errors, options.never_capture, options.max_mem = False, True, _MEMORY_BYTES
    try:
        program = re2.compile(pattern.encode(), options)
    except re2.error:
        return None
    return program if program.programsize <= INSTRUCTIONS_MAX else None


def matches(value: Any, pattern: Any, work: Work, *, whole: bool) -> bool:
    """False also unless both are strings. Raises CommandError when it may be too much work."""
    if type(value) is not str or type(pattern) is not str or len(pattern) > LETTERS_MAX:
        return False
    if pattern not in work.patterns:
        work.spend(COMPILE_STEPS)
        work.patterns.add(pattern)
    program = _compile(pattern)
    if program is None:
        return False
    subject = value.encode()
    work.spend(4 + len(subject) * program.programsize // _MOVES_A_STEP)
    return (program.fullmatch if whole else program.search)(subject) is not None
