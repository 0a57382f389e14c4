"""Regular expressions in JSONPath filters. RE2 does not backtrack, so the worst-case cost of a match is known in
advance.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Any, Final

from raftkv.work import JSON_COMMAND, WorkBudget

PATTERN_CHARS_MAX: Final = 512
INSTRUCTIONS_MAX: Final = 5000
_MEMORY_BYTES: Final = 512 * 1024
"""RE2's memory limit. It is far above what INSTRUCTIONS_MAX needs on any platform, so only the instruction count
rejects a pattern.
"""
COMPILE_STEPS: Final = 20_000
_TRANSITIONS_PER_STEP: Final = 64


def try_compile(pattern: str) -> Any:
    """Compile a pattern. Return None if it is invalid or too large."""
    return _compile(pattern) if len(pattern) <= PATTERN_CHARS_MAX else None


@lru_cache(maxsize=JSON_COMMAND.units // COMPILE_STEPS)  # as many as one command's budget can compile
def _compile(pattern: str) -> Any:
    import re2

    options = re2.Options()
    options.log_errors, options.never_capture, options.max_mem = False, True, _MEMORY_BYTES
    try:
        program = re2.compile(pattern.encode(), options)
    except re2.error:
        return None
    return program if program.programsize <= INSTRUCTIONS_MAX else None


def matches(value: Any, pattern: Any, work: WorkBudget, *, whole: bool) -> bool:
    """Return whether ``value`` matches ``pattern``, or False unless both are strings.

    Raises CommandError if the worst-case cost exceeds the work budget.
    """
    if type(value) is not str or type(pattern) is not str or len(pattern) > PATTERN_CHARS_MAX:
        return False
    if pattern not in work.patterns:
        work.spend(COMPILE_STEPS)
        work.patterns |= {pattern}
    program = _compile(pattern)
    if program is None:
        return False
    subject = value.encode()
    work.spend(4 + len(subject) * program.programsize // _TRANSITIONS_PER_STEP)
    return (program.fullmatch if whole else program.search)(subject) is not None
