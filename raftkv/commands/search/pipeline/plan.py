"""Parses the steps of a pipeline, and decides when each value is loaded.

A plan does not depend on the index, so the proxy and the shards arrive at the same one.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from raftkv.commands.args import printable_arg
from raftkv.commands.search.content import Column, Content
from raftkv.commands.search.pipeline.reducers import Reducer, parse_reducer
from raftkv.commands.search.pipeline.steps import Apply, Filter, Group, Page, Step
from raftkv.commands.search.request import LIMIT_MAX, RETURNED_MAX, Arguments
from raftkv.errors import LimitError, module_error
from raftkv.indexes.expressions.parser import EXPRESSION_BYTES_MAX, Expression, parse_expression
from raftkv.rules import versioned
from raftkv.work import BYTES_PER_UNIT, WorkBudget

PAGE_SIZE: Final = 10
"""The number of rows that SORTBY keeps without MAX or LIMIT."""
SORT_KEYS_MAX: Final = 8
STEPS_MAX: Final = 1024
GROUPINGS_MAX: Final = 16
"""Each GROUPBY can nest arrays one level deeper."""
_NOT_IN_PIPELINE: Final = "Property `{}` not loaded nor in pipeline"


@versioned
def _merged_page(earlier: Page, later: Page, _version: int) -> Page:
    """Return the page after a further LIMIT or SORTBY. As in Redis, none of them undoes LIMIT 0 0."""
    return later if earlier.size else later._replace(start=0, size=0)


class Plan:
    """The steps of a command, and what they and the reply need from the documents. Methods raise CommandError."""

    def __init__(self, work: WorkBudget, computable: Collection[bytes] = ()) -> None:
        """``computable`` has the properties that the command provides itself."""
        self.steps: list[Step] = []
        self.columns: dict[bytes, None] = {}
        """The names that exist after the last step, in the order of the reply."""
        self.inputs: dict[bytes, Column] = {}
        """What is loaded before the first step, by name."""
        self.content = Content()
        """What is loaded after the last step."""
        self.computed: dict[bytes, bytes] = {}
        """The property that the command must put into each row, by name."""
        self.has_load = False
        self._computable, self._work = computable, work
        self._groupings = 0
        self._page_at: int | None = None
        """The position of the page step, if there is one after the last GROUPBY."""

    @property
    def is_grouped(self) -> bool:
        """Whether the resulting rows are groups rather than documents."""
        return self._groupings > 0

    @property
    def rows_needed(self) -> int | None:
        """How many leading rows decide the result, or None for all."""
        step = next((step for step in self.steps if not isinstance(step, Apply)), None)
        return step.start + step.size if isinstance(step, Page) and not (step.order and step.size) else None

    @property
    def computing_steps(self) -> int:
        """The cost of putting the computed properties into one row."""
        return len(self.computed) + sum(map(len, self.computed)) // BYTES_PER_UNIT

    def load(self, name: bytes, source: bytes) -> None:
        """Give the rows a property under ``name``, unless that name is taken."""
        if name not in self.columns:
            self.columns[name] = None
            if source in self._computable:
                self.computed[name] = source
            else:
                self.content.columns[name] = Column(source)

    def limit_by_default(self) -> None:
        """Keep one page of the results, unless the command has said how many."""
        if self._page_at is None:
            self._set_page(Page((), 0, PAGE_SIZE))

    def read(self, option: bytes, words: Arguments) -> bool:
        """Take the arguments of ``option``, which is in upper case. Return False if it is no step."""
        match option:
            case b"LOAD":
                self._read_load(words)
            case b"APPLY":
                (text,) = words.take(option)
                expression = self._expression(text)
                name = words.take(b"AS")[0] if words.skip(b"AS") else text
                self.columns[name] = None
                self.content.columns.pop(name, None)
                self.steps.append(Apply(name, expression))
            case b"FILTER":
                self.steps.append(Filter(self._expression(words.take(option)[0])))
            case b"GROUPBY":
                self._read_group(words)
            case b"SORTBY":
                self._read_order(words)
            case b"LIMIT":
                offset, count = words.limit()
                if offset and not count:
                    raise module_error("The `offset` of the LIMIT must be 0 when `num` is 0")
                self._set_page(_merged_page(self._page, Page(self._page.order, offset, count), self._work.version))
            case _:
                return False
        if max(len(self.steps), len(self.columns)) > STEPS_MAX or self._groupings > GROUPINGS_MAX:
            raise LimitError(f"a pipeline has at most {STEPS_MAX} steps and properties, and {GROUPINGS_MAX} GROUPBYs")
        return True

    def _require(self, name: bytes, error: str) -> None:
        """Make a property available to the next step. An attribute of the index needs no LOAD."""
        error = error.format(printable_arg(name))
        if name in self.content.columns:
            self.inputs[name] = self.content.columns.pop(name)
        elif name not in self.columns:
            if self.is_grouped:
                raise module_error(error)
            self.load(name, name)
            if self.content.columns.pop(name, None) is not None:
                self.inputs[name] = Column(name, None if self.content.is_whole else error)

    def _expression(self, text: bytes) -> Expression:
        self._work.spend(2 * min(len(text), EXPRESSION_BYTES_MAX))
        expression = parse_expression(text)
        for name in expression.properties:
            self._require(name, _NOT_IN_PIPELINE)
        return expression

    def _read_load(self, words: Arguments) -> None:
        if self.is_grouped:
            raise module_error("LOAD cannot be applied after projectors or reducers")
        self.has_load = True
        if words.skip(b"*"):
            self.content.is_whole = True
            return
        names = Arguments(words.counted(b"LOAD", 3 * RETURNED_MAX))
        while names:
            source = names.take(b"LOAD")[0].removeprefix(b"@")
            is_renamed = names.skip(b"AS")
            if is_renamed and not names:
                raise module_error("LOAD path AS name - must be accompanied with NAME")
            self.load(names.take(b"AS")[0] if is_renamed else source, source)

    def _read_group(self, words: Arguments) -> None:
        properties = []
        for word in words.counted(b"GROUPBY", RETURNED_MAX):
            if not word.startswith(b"@"):
                shown = printable_arg(word)
                raise module_error(f"Bad arguments for GROUPBY: Unknown property `{shown}`. Did you mean `@{shown}`?")
            self._require(word[1:], "No such property `{}`")
            properties.append(word[1:])
        reducers: dict[bytes, Reducer] = {}
        while words.skip(b"REDUCE"):
            (function,), args = words.take(b"REDUCE"), words.counted(b"REDUCE")
            reducer = parse_reducer(function, args)
            for name in reducer.properties:
                self._require(name, "Property `{}` not present in document or pipeline")
            generated = b"__generated_alias" + function + b",".join([arg.lstrip(b"@") for arg in args])
            name = words.take(b"AS")[0] if words.skip(b"AS") else generated.lower()
            if name in reducers or name in properties:
                raise module_error(f"Property `{printable_arg(name)}` specified more than once")
            reducers[name] = reducer
        self.steps.append(Group(tuple(properties), reducers))
        self.columns, self.content = dict.fromkeys([*properties, *reducers]), Content()
        self._groupings, self._page_at = self._groupings + 1, None

    @property
    def _page(self) -> Page:
        step = None if self._page_at is None else self.steps[self._page_at]
        return step if isinstance(step, Page) else Page((), 0, PAGE_SIZE)

    def _set_page(self, page: Page) -> None:
        if self._page_at is None:
            self._page_at = len(self.steps)
        self.steps[self._page_at : self._page_at + 1] = [page]

    def _read_order(self, words: Arguments) -> None:
        page = self._page
        if page.order:
            raise module_error("Multiple SORTBY steps are not allowed. Sort multiple fields in a single step")
        order: list[tuple[bytes, bool]] = []
        for word in words.counted(b"SORTBY"):
            if word.startswith(b"@"):
                if len(order) == SORT_KEYS_MAX:
                    raise module_error(f"Cannot sort by more than {SORT_KEYS_MAX} fields")
                self._require(word[1:], "Property `{}` not loaded nor in schema")
                order.append((word[1:], False))
            elif order and word.upper() in (b"ASC", b"DESC"):
                order[-1] = order[-1][0], word.upper() == b"DESC"
            else:
                raise module_error(f"MISSING ASC or DESC after sort field ({printable_arg(word)})")
        size = words.integer(b"MAX", 0, LIMIT_MAX) if words.skip(b"MAX") else 0
        if self._page_at is not None:  # an earlier LIMIT moves here, where the sort keys exist
            del self.steps[self._page_at]
            self._page_at = None
        self._set_page(_merged_page(page, Page(tuple(order), page.start, size or page.size), self._work.version))
