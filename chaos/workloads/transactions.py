"""Elle's list-append workload: random transactions that read and append to several lists."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from functools import partial
from typing import Any, Final, TypeAlias

from chaos.clients import Arguments, RefusedError
from chaos.workloads.base import FinalRead, Session, Workload
from chaos.workloads.linearizable import READERS
from chaos.workloads.tiering import KEY_SETS

Transaction: TypeAlias = Sequence[Sequence[Any]]
"""Micro-operations: ``["append", list, element]`` and ``["r", list, elements]``, where a list is a number."""
LISTS: Final = 5
"""The number of lists in a group. Few lists make transactions conflict."""
LENGTH_MAX: Final = 40
"""A client that sees a list of this length moves to the next group, so that reads stay short."""
REVISITS: Final = 0.1
"""The fraction of transactions that use an earlier group, which may since have moved to another shard or to disk."""
AGE_MAX: Final = 20
MICRO_OPERATIONS_MAX: Final = 4
SCRIPT: Final = """
local replies = {}
for i, key in ipairs(KEYS) do
  replies[i] = ARGV[i] == '' and redis.call('LRANGE', key, 0, -1) or redis.call('RPUSH', key, ARGV[i])
end
return replies
"""


class Transactions(Workload):
    """Runs each transaction through MULTI, WATCH or a script. The clients move together from one group of lists to the next."""

    name = "txn"
    about = "transactions that read and append to several lists, by MULTI, WATCH and scripts: strictly serializable"
    uses_key_groups = True
    key_sets = KEY_SETS

    def __init__(self, session: Session) -> None:
        super().__init__(session)
        self._appends = 0.0 if session.number % READERS == READERS - 1 else 0.5
        """The fraction of micro-operations that append."""
        self._generations: Counter[str] = Counter()
        """The current group of each key set."""

    def step(self) -> None:
        session, prefix = self.session, self.prefix
        age = self.rng.randint(1, AGE_MAX) if self.rng.random() < REVISITS else 0
        group = session.key_group(f"txn:{max(self._generations[prefix] - age, 0)}")
        transaction = [self._micro_operation() for _ in range(self.rng.randint(1, MICRO_OPERATIONS_MAX))]
        send = partial(self.rng.choice((self._multi, self._watch, self._script)), group, transaction)

        def run() -> Transaction:
            replies = send()
            if not age and max(reply if isinstance(reply, int) else len(reply) for reply in replies) >= LENGTH_MAX:
                self._generations[prefix] += 1
            return _completed(transaction, replies)

        session.perform("txn", "txn" if _writes(transaction) else "read", group, transaction, run)

    def _micro_operation(self) -> list[Any]:
        key = self.rng.randrange(LISTS)
        if self.rng.random() >= self._appends:
            return ["r", key, None]
        self.steps += 1
        return ["append", key, self.steps * self.session.clients + self.session.number]

    def _multi(self, group: str, transaction: Transaction) -> list[Any]:
        commands = _commands(group, transaction)
        if len(commands) == 1:
            return [self.session.client.call(*commands[0])]
        return self.session.client.batch(commands, atomic=True)

    def _script(self, group: str, transaction: Transaction) -> list[Any]:
        return list(self.session.client.call(*_script_call(group, transaction)))

    def _watch(self, group: str, transaction: Transaction) -> list[Any]:
        """Send the reads before MULTI, so that only WATCH makes them part of the transaction. A read that must see the
        transaction's own append stays inside, and so does the last micro-operation.
        """
        commands = _commands(group, transaction)
        early = [
            place
            for place, (function, key, _) in enumerate(transaction[:-1])
            if function == "r" and not _writes([before for before in transaction[:place] if before[1] == key])
        ]
        if not early:
            return self._multi(group, transaction)
        late = [place for place in range(len(commands)) if place not in early]
        replies = self.session.client.watch(
            [commands[place] for place in early], lambda _: [commands[place] for place in late]
        )
        if replies is None:
            raise RefusedError("a watched key has changed")
        return [replies[[*early, *late].index(place)] for place in range(len(commands))]


def _writes(transaction: Transaction) -> bool:
    return any(function == "append" for function, _, _ in transaction)


def _commands(group: str, transaction: Transaction) -> list[Arguments]:
    return [
        ("LRANGE", f"{group}:{key}", "0", "-1") if function == "r" else ("RPUSH", f"{group}:{key}", str(element))
        for function, key, element in transaction
    ]


def _script_call(group: str, transaction: Transaction) -> Arguments:
    keys = [f"{group}:{key}" for _, key, _ in transaction]
    elements = ["" if element is None else str(element) for _, _, element in transaction]
    return ("EVAL" if _writes(transaction) else "EVAL_RO", SCRIPT, str(len(keys)), *keys, *elements)


def _completed(transaction: Transaction, replies: Sequence[Any]) -> Transaction:
    return [
        [function, key, list(map(int, reply)) if function == "r" else element]
        for (function, key, element), reply in zip(transaction, replies, strict=True)
    ]


_READ_ALL: Final = [["r", key, None] for key in range(LISTS)]
FINAL_READ: Final = FinalRead(
    lambda group: _script_call(group, _READ_ALL),
    partial(_completed, _READ_ALL),
    keys=lambda group: [f"{group}:{key}" for key in range(LISTS)],
)
