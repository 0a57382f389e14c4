"""A group without numbers was reduced to 0, and some repeated options of queries were read unlike in Redis. Each shard
scored by its own statistics.
"""

from raftkv.commands.registry import Argv, Context
from raftkv.commands.search import hybrid, request
from raftkv.commands.search.pipeline import execution, plan, reducers
from raftkv.commands.search.pipeline.steps import Page
from raftkv.commands.search.request import Arguments, Options, QueryOptions
from raftkv.errors import module_error
from raftkv.legacy import amends, replaces
from raftkv.rules import Rule


@replaces(execution._take_tally)
def _no_tally(_ctx: Context, argv: Argv) -> tuple[Argv, None]:
    return argv, None


@replaces(reducers._without_numbers)
def _without_numbers(_name: bytes, _version: int) -> float:
    return 0.0


@amends(QueryOptions.read)
def _read(newer: Rule, options: QueryOptions, option: bytes, words: Arguments, version: int) -> bool:
    """The last PARAMS counted."""
    if option == b"PARAMS":
        options.params = {}
    is_known: bool = newer(options, option, words, version)
    return is_known


def _returned(words: list[bytes]) -> dict[bytes, bytes]:
    returned, at = {}, 0
    while at < len(words):
        renamed = at + 1 < len(words) and words[at + 1].upper() == b"AS"
        if renamed and at + 2 == len(words):
            raise module_error("RETURN path AS name - must be accompanied with NAME")
        returned[words[at + 2 * renamed]] = words[at]
        at += 3 if renamed else 1
    return returned


@replaces(request._read_output)
def _read_output(options: Options, option: bytes, words: Arguments, _version: int) -> None:
    """Several RETURN options added up, and of the others the last counted."""
    if option == b"LIMIT":
        options.offset, options.count = words.limit()
    elif option == b"RETURN":
        options.returned = options.returned or {}
        options.returned |= _returned(words.counted(option, request.RETURNED_MAX))
    else:
        fields = request._fields(option, words)
        if option == b"HIGHLIGHT":
            tags = request.Highlight(*(words.take(option, 2) if words.skip(b"TAGS") else ()))
            options.highlights = dict.fromkeys(fields or (None,), tags)
        else:
            options.summaries = dict.fromkeys(fields or (None,), request._summary(words))
        options.leading += fields if options.returned is None else ()


@replaces(plan._merged_page)
def _merged_page(_earlier: Page, later: Page, _version: int) -> Page:
    return later


@replaces(hybrid._refuse_repetition)
def _allow_repetition(_option: bytes, _seen: set[bytes], _version: int) -> None:
    """FT.HYBRID took the last of a repeated option."""
