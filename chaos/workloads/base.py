"""The building blocks of workloads: a recording client session, the workload base class, and final reads."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from typing import Any, ClassVar, Final, NamedTuple

from chaos.clients import Arguments, Client, IndeterminateError, RefusedError, text_of
from chaos.history import Action, Call, Model, Recorder

EVENTUAL_DATABASE: Final = 1
"""The database number that the eventual workloads use."""


@dataclass(slots=True)
class Session:
    """The context of one client. Every operation that runs through the session is recorded in the history."""

    number: int
    clients: int
    """The total number of clients."""
    client: Client
    rng: Random
    recorder: Recorder
    unexpected_errors: list[str]
    """Errors that no client should ever see."""
    on_acknowledged: Callable[[], None]
    """Called for each acknowledged write."""
    prefix: str = ""
    """The prefix of all keys, for clusters that are shared with other users."""
    expiring: float = 0.1
    """The fraction of operations on keys with a TTL, in the mixed workload."""
    hash_tags: bool = False
    key_sets: int = 1
    """The number of key sets through which ``prefix`` rotates (see :mod:`chaos.workloads.tiering`)."""

    def key_group(self, name: str) -> str:
        """Return the prefix for keys that are used together. With ``hash_tags``, it puts them in one slot."""
        return f"{self.prefix}{{{name}}}" if self.hash_tags else f"{self.prefix}{name}"

    def perform(self, model: Model, action: Action, key: str, argument: Any, run: Callable[[], Any]) -> Any:
        """Record an invocation, call ``run`` and record the completion. Return the result, or None if it was not
        acknowledged.
        """
        call = self.recorder.invoke(self.number, model, action, key, argument)
        return self.complete(call, action, key, run)

    def complete(self, call: Call, action: Action, key: str, run: Callable[[], Any]) -> Any:
        """Call ``run`` and record the completion of an operation whose invocation is already recorded."""
        try:
            result = run()
        except RefusedError as error:
            call.fail(error)
        except IndeterminateError as error:
            call.info(error)
        except Exception as error:  # noqa: BLE001 -- any error must reach the report and must not kill the thread
            call.info(error)
            self.unexpected_errors.append(f"client {self.number}, {action} {key}: {type(error).__name__}: {error}")
        else:
            call.ok(result)
            if action not in {"read", "observe"}:
                self.on_acknowledged()
            return result
        return None

    def send(
        self, model: Model, action: Action, key: str, argument: Any, args: Arguments, convert: Callable[[Any], Any]
    ) -> Any:
        """Send one command as a recorded operation. ``convert`` turns the reply into the recorded result."""
        return self.perform(model, action, key, argument, lambda: convert(self.client.call(*args)))


class Workload:
    """Generates the operations of one test client.

    Each operation names a data model, such as a list. :mod:`chaos.checkers.models` defines the guarantees that are
    checked for each model.
    """

    name: ClassVar[str]
    about: ClassVar[str]
    eventual: ClassVar[bool] = False
    """Whether the workload runs on an eventual database."""
    redis_py_only: ClassVar[bool] = False
    """Whether the workload tests single attempts, and so excludes raftkv's own client, which retries."""
    raftkv_client_only: ClassVar[bool] = False
    """Whether the workload tests retries, and so uses only raftkv's own client."""
    uses_key_groups: ClassVar[bool] = False
    """Whether an operation may have several keys, which a Redis Cluster client can send only with hash tags."""
    key_sets: ClassVar[int] = 1
    """The number of key sets that the workload rotates through in a run with tiering."""

    def __init__(self, session: Session) -> None:
        self.session = session
        self.rng = session.rng
        self.steps = 0

    @property
    def prefix(self) -> str:
        return self.session.prefix

    def generation(self, steps_per_key: int) -> int:
        """Return a number that increases whenever the client has spent ``steps_per_key`` steps on each set of keys."""
        return self.steps // (steps_per_key * self.session.key_sets)

    @classmethod
    def prepare(cls, session: Session) -> None:
        """Set up the data before the clients start. This is retried on failure, so it must be idempotent."""

    def step(self) -> None:
        """Run one operation, or a few related operations."""
        raise NotImplementedError

    def unique_value(self) -> str:
        """Return a value that is unique across all clients."""
        self.steps += 1
        return f"{self.session.number}.{self.steps}"


class FinalRead(NamedTuple):
    """How to read a key's final value at the end of a test: the command to send, and the function that converts its
    reply for the checker.
    """

    command: Callable[[str], Arguments]
    convert: Callable[[Any], Any]
    eventual: bool = False
    transient: tuple[Any, ...] = ()
    """Results that change without a write, such as a key that is about to expire. The final reads wait until they are
    gone.
    """
    keys: Callable[[str], list[str]] = lambda key: [key]
    """Returns the keys of the store that a key of the history stands for."""

    def read(self, session: Session, model: Model, key: str) -> bool:
        """Read a key and record the operation. Return False if the read failed or was indeterminate, so that a retry
        may help.
        """
        failures = []

        def run() -> Any:
            try:
                return self.convert(session.client.call(*self.command(key)))
            except (RefusedError, IndeterminateError) as error:
                failures.append(error)
                raise

        session.perform(model, "read", key, None, run)
        return not failures


def texts(reply: Any) -> list[str | None]:
    """Decode an array reply to a list of strings."""
    return [text_of(item) for item in reply]


def members(reply: Any) -> list[str | None]:
    """Decode a set reply to a sorted list of strings."""
    return sorted(texts(reply), key=str)


def number(reply: Any) -> int:
    """Decode a counter. A missing key counts as 0."""
    return int(reply or 0)


def ignore_reply(_reply: Any) -> None:
    """Discard a reply that tells the checker nothing about the data, such as ``OK``."""
