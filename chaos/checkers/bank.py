"""Checks the reads of a bank, in which transfers move money between accounts.

The anomalies have the names of ``jepsen.tests.bank``. As there, a read may omit an empty account. Jepsen takes the total
and the accounts from the test, but a history does not record them. If they are not given, they are inferred from it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from typing import Any, Final, NamedTuple

from chaos.checkers.linearizability import UndecidedError, Violation
from chaos.checkers.signatures import excerpt
from chaos.history import Operation


class BankRules(NamedTuple):
    """What every read of a bank must show."""

    total: int | None = None
    """The sum of the balances. By default it is the most common one, so that any two different sums are an anomaly."""
    accounts: Collection[str] | None = None
    """The names of the accounts. By default, those in the first read with the right total or in any transfer, and
    any empty one.
    """
    negative_balances: bool = False
    """Whether an account may be overdrawn."""

    @property
    def promise(self) -> str:
        """The rules as a sentence."""
        total = "the total never changes" if self.total is None else f"the total is always {self.total}"
        return total if self.negative_balances else f"{total}, and no balance is negative"


DEFAULT_RULES: Final = BankRules()


def check_bank(key: str, history: Sequence[Operation], rules: BankRules = DEFAULT_RULES) -> Iterator[Violation]:
    """Yield one violation for each read that breaks ``rules``. Raise UndecidedError if the total cannot be checked."""
    reads = [(one, _balances(one.result)) for one in history if one.action == "read" and one.outcome == "ok"]
    # A read without any account says nothing about how the bank was set up.
    complete = [(sum(found.values()), read, found) for read, found in reads if found and None not in found.values()]
    total = rules.total
    if total is None and complete:
        total = Counter(found for found, _, _ in complete).most_common(1)[0][0]
    reference = next(((read, balances) for found, read, balances in complete if found == total), None)
    if rules.accounts is not None:
        accounts = set(rules.accounts)
    else:
        accounts = {str(name) for one in history if one.action == "transfer" for name in one.argument[:2]}
        accounts.update(*([reference[1]] if reference else (balances for _, balances in reads)))
    for read, balances in reads:
        # The read from which the accounts were inferred may have omitted the empty ones.
        listed = [name for name in balances if rules.accounts is not None or balances[name] != 0]
        if unexpected := [name for name in listed if name not in accounts]:
            yield Violation(key, f"a read has the unknown account {excerpt(unexpected[0])}", (read,), "unexpected-key")
        elif nil := [name for name, balance in balances.items() if balance is None]:
            yield Violation(key, f"account {excerpt(nil[0])} has no balance", (read,), "nil-balance")
        elif total is not None and (found := sum(balances.values())) != total:
            witnesses = (reference[0], read) if reference and rules.total is None else (read,)
            yield Violation(key, f"the accounts sum to {found}, not {total}", witnesses, "wrong-total")
        elif not rules.negative_balances and (negative := [name for name in balances if balances[name] < 0]):
            reason = f"account {excerpt(negative[0])} has the balance {balances[negative[0]]}"
            yield Violation(key, reason, (read,), "negative-value")
    if rules.total is None and len(reads) == 1:
        raise UndecidedError("a single read cannot show that the total has changed; give --total")
    if total is None and reads:
        raise UndecidedError("no read shows the total; give --total")


def _balances(result: Any) -> dict[str, Any]:
    """Return the balance of each account. Names are text, because JSON turns the keys of a map into strings."""
    return {str(name): balance for name, balance in (result.items() if isinstance(result, dict) else enumerate(result))}
