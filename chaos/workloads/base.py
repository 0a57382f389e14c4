"""What every workload is made of: a client at its work, and how each kind of data is read at the end."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from typing import Any, ClassVar, Final, NamedTuple

from chaos.clients import Client, DoubtError, RefusedError, Words, text_of
from chaos.history import Action, Call, Model, Recorder

EVENTUAL_DATABASE: Final = 1
"""Where the workloads for eventual databases work."""


@dataclass(slots=True)
class Session:
    """One client at its work. All that it asks is recorded."""

    number: int
    clients: int
    """How many there are."""
    client: Client
    rng: Random
    recorder: Recorder
    findings: list[str]
    """Errors that no client should ever see."""
    count: Callable[[], None]
    """To be called for each acknowledged write."""
    prefix: str = ""
    """Of all keys, where others use the cluster, too."""
    expiring: float = 0.1
    """Share of what is done to keys that expire, where one workload does several things."""

    def do(self, model: Model, action: Action, key: str, argument: Any, run: Callable[[], Any]) -> Any:
        """Run it, and record what came of it. The result; None if it was not acknowledged."""
        call = self.recorder.invoke(self.number, model, action, key, argument)
        return self.end(call, action, key, run)

    def end(self, call: Call, action: Action, key: str, run: Callable[[], Any]) -> Any:
        """:meth:`do` for what was noted as begun."""
        try:
            result = run()
        except RefusedError as error:
            call.fail(error)
        except DoubtError as error:
            call.info(error)
        except Exception as error:  # noqa: BLE001 -- whatever it is, the report must show it and no thread be lost
            call.info(error)
            self.findings.append(f"client {self.number}, {action} {key}: {error!r}")
        else:
            call.ok(result)
            if action not in {"read", "observe"}:
                self.count()
            return result
        return None

    def ask(
        self, model: Model, action: Action, key: str, argument: Any, words: Words, shape: Callable[[Any], Any]
    ) -> Any:
        """:meth:`do` for one command, whose reply is recorded in another ``shape``."""
        return self.do(model, action, key, argument, lambda: shape(self.client.call(*words)))


class Workload:
    """What one client does again and again. What must be true of it stands in :mod:`chaos.judges`, by model."""

    name: ClassVar[str]
    about: ClassVar[str]
    eventual: ClassVar[bool] = False
    """It is for databases that every node may write to."""
    plain_only: ClassVar[bool] = False
    """It is about single attempts: raftkv's own client, which repeats them, takes no part."""
    own_only: ClassVar[bool] = False
    """It is about repeated attempts: only raftkv's own client takes part."""

    def __init__(self, session: Session) -> None:
        self.session = session
        self.rng = session.rng
        self.prefix = session.prefix
        self.steps = 0

    @classmethod
    def prepare(cls, session: Session) -> None:
        """Runs before all clients. It is repeated if it fails, so it must be idempotent."""

    def step(self) -> None:
        """One thing, or a few that belong together."""
        raise NotImplementedError

    def fresh(self) -> str:
        """A value that nobody else writes."""
        self.steps += 1
        return f"{self.session.number}.{self.steps}"


class Reading(NamedTuple):
    """How a kind of data is read when all is over."""

    words: Callable[[str], Words]
    shape: Callable[[Any], Any]
    eventual: bool = False
    transient: tuple[Any, ...] = ()
    """Results that change without a write, as of a key about to expire. The final reads wait until they are gone."""

    def read(self, session: Session, model: Model, key: str) -> bool:
        """Record it as a read. Returns False if it was refused or got no reply, so that a retry may help."""
        failures = []

        def run() -> Any:
            try:
                return self.shape(session.client.call(*self.words(key)))
            except (RefusedError, DoubtError) as error:
                failures.append(error)
                raise

        session.do(model, "read", key, None, run)
        return not failures


def texts(reply: Any) -> list[str | None]:
    """An array of strings."""
    return [text_of(one) for one in reply]


def members(reply: Any) -> list[str | None]:
    """The elements of a set, which have no order."""
    return sorted(texts(reply), key=str)


def number(reply: Any) -> int:
    """A counter, which may not be there yet."""
    return int(reply or 0)


def done(_reply: Any) -> None:
    """Of a write whose reply says nothing."""
