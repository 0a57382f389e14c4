"""Implements ``raftkv chaos check``: reads a saved history in any format, and checks it with the given options."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from typing import Final

from chaos import edn, history, jepsen, json_stream, report
from chaos.checkers.bank import BankRules
from chaos.checkers.models import VERDICT_LABELS, Validity, check_history, overall_validity
from chaos.checkers.signatures import excerpt
from chaos.checkers.transactions import DEFAULT_LEVEL, LEVELS
from chaos.history import Operation
from chaos.run.results import checks_of, violations_of
from chaos.run.verdict import print_result

_EDN_START: Final = re.compile(r"[\s\[(]*+(?:;|#|\{\s*:)")
"""Matches the start of an EDN file. No JSON text begins like this."""
_LEVEL_ALIASES: Final = {
    "strong-serializable": "strict-serializable",
    "pl-ss": "strict-serializable",
    "conflict-serializable": "serializable",
    "pl-3": "serializable",
    "pl-2.99": "repeatable-read",
    "pl-si": "snapshot-isolation",
    "pl-2": "read-committed",
}
"""Elle's other names of the levels."""
_MEANINGS: Final = {
    "ok": "the history is valid",
    "refuted": "the history is invalid",
    "unknown": "the history could not be checked completely",
}


@dataclass(frozen=True, slots=True)
class CheckOptions:
    """The options of ``raftkv chaos check``. None stands for one that was not given."""

    within_s: float = 600.0
    model: str | None = None
    consistency: str | None = None
    total: int | None = None
    accounts: str | None = None
    negative_balances: bool = False
    report: Path | None = None


def check_file(path: Path, options: CheckOptions) -> Validity:
    """Check a saved history and print the result.

    Raise OSError or ValueError if the file is unreadable, or if an option does not apply to it.
    """
    level = DEFAULT_LEVEL if options.consistency is None else _level_named(options.consistency)
    accounts = None if options.accounts is None else _account_names(options.accounts)
    if options.report is not None:
        _require_writable(options.report, path)
    operations = _read(path, None if options.model is None else jepsen.model_named(options.model))
    _require_applicable(options, operations)
    if LEVELS[level].realtime and _lacks_real_time(operations):
        print("The transactions have no invocations, so they all count as concurrent.")
    bank = BankRules(options.total, accounts, options.negative_balances)
    results = check_history(operations, options.within_s, level, bank)
    for result in results:
        print_result(result)
    if any(violation.anomaly == "negative-value" for result in results for violation in result.violations):
        print("  If the test allows overdrafts, add --allow-negative-balances.")
    validity = overall_validity(results)
    if options.report is not None:
        found = {"id": path.name, "verdict": validity, "checks": checks_of(results)}
        report.write_check(options.report, found | {"violations": violations_of(results, operations)}, operations)
    outcomes = Counter(operation.outcome for operation in operations)
    print(
        f"{VERDICT_LABELS[validity]}: {len(operations):,} operations ({outcomes['fail']:,} failed, "
        f"{outcomes['info']:,} indeterminate); {_MEANINGS[validity]}"
    )
    return validity


def _level_named(name: str) -> str:
    plain = name.lower().removeprefix(":")
    if (level := _LEVEL_ALIASES.get(plain, plain)) not in LEVELS:
        raise ValueError(f"--consistency {excerpt(name)} is not supported; expected one of {', '.join(LEVELS)}")
    return level


def _account_names(text: str) -> list[str]:
    names = [name.strip().removeprefix(":") for name in text.split(",")]
    if not all(names):
        raise ValueError(f"--accounts {excerpt(text)} has an empty name; expected a list such as 0,1,2")
    return names


def _require_writable(target: Path, source: Path) -> None:
    """Reject a mistaken ``--report`` before the check, which may take minutes."""
    if target.exists() and target.samefile(source):
        raise ValueError("--report would overwrite the history; name another file")
    if target.is_dir() or not target.parent.is_dir():
        raise ValueError(f"--report {target} must name a file in an existing directory")


def _read(path: Path, model: str | None) -> list[Operation]:
    """Return the operations of a file, whose content shows its format."""
    text = history.read_text(path)
    is_edn = path.suffix.lower() == ".edn" or _EDN_START.match(text)
    entries = edn.entries(text) if is_edn else json_stream.entries(text)
    first = next(entries, None)
    if first is None:
        raise ValueError("the file has no events")
    _, event = first
    if is_edn or not isinstance(event, dict) or "f" in event or event.keys().isdisjoint({"model", "action"}):
        return jepsen.operations(chain([first], entries), model)
    if model is not None:
        raise ValueError("--model applies only to Jepsen's histories; the events of this one name their models")
    return history.parse(text, strict=True)


def _require_applicable(options: CheckOptions, operations: Sequence[Operation]) -> None:
    models = {operation.model for operation in operations}
    for option, given, model, subject in (
        ("--consistency", options.consistency is not None, "txn", "list-append transactions with unique elements"),
        ("--total", options.total is not None, "jepsen-bank", "Jepsen's bank histories"),
        ("--accounts", options.accounts is not None, "jepsen-bank", "Jepsen's bank histories"),
        ("--allow-negative-balances", options.negative_balances, "jepsen-bank", "Jepsen's bank histories"),
    ):
        if given and model not in models:
            raise ValueError(f"{option} applies only to {subject}, but this history has {', '.join(sorted(models))}")


def _lacks_real_time(operations: Sequence[Operation]) -> bool:
    return len(operations) > 1 and all(
        one.model == "txn" and one.invoked == operations[0].invoked for one in operations
    )
