"""The parameters of a simulation run: the seed and profile, and which parts of the run are left out.

A plan corresponds to exactly one ``raftkv sim`` command line.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Final

from chaos.sim.faults.guards import GUARDS
from chaos.sim.profiles import PROFILES, Profile
from chaos.sim.shards.guards import SHARD_GUARDS
from chaos.sim.shards.transactions import matrix
from chaos.sim.shards.transactions.guards import TRANSACTION_GUARDS
from chaos.sim.variants.mistakes import MISTAKE_GUARDS
from raftkv.errors import ConfigError

NODES: Final = (3, 5)
SHARD_NODES: Final = (1, *NODES)
SHARDS_MAX: Final = 64
ALL_GUARDS: Final = GUARDS | SHARD_GUARDS | TRANSACTION_GUARDS | MISTAKE_GUARDS
CLIENTS_MAX: Final = 100
STORM_MAX_S: Final = 10_000.0
JOBS_MAX: Final = 256
SHRINK_RUNS_MAX: Final = 100_000
TRACE_LINES_MAX: Final = 100_000
NO_FAULTS: Final = "none"
RAFTKV: Final = "raftkv"
STOCK: Final = "stock"
"""Unmodified pysyncobj (:mod:`chaos.sim.variants.stock`)."""
EVENTUAL: Final = "eventual"
"""Eventual databases, which use no Raft engine (:mod:`chaos.sim.variants.eventual`)."""
MISTAKES: Final = "mistakes"
"""raftkv under an operator's mistakes (:mod:`chaos.sim.variants.mistakes`)."""
ROLLBACKS: Final = "rollbacks"
"""raftkv on disks that go back in time (:mod:`chaos.sim.variants.rollbacks`)."""
TRANSACTIONS: Final = "transactions"
"""The crash matrix of transactions across shards (:mod:`chaos.sim.shards.transactions.matrix`)."""
ENGINES: Final = (RAFTKV, STOCK, EVENTUAL, MISTAKES, ROLLBACKS, TRANSACTIONS)


@dataclass(frozen=True, slots=True)
class Plan:
    """The parameters of one run of :func:`chaos.sim.simulation.simulate`.

    The run's random faults are numbered from 1 in the order in which they are generated. Omitting a fault does not
    change the kind, time or random choices of the others. A failing run can therefore be shrunk by omitting faults.
    """

    seed: int
    profile: str
    nodes: int = 3
    off: tuple[str, ...] = ()
    """Guards that are switched off (:mod:`chaos.sim.faults.guards`)."""
    clients: int | None = None
    """How many of the profile's clients take part; None: all."""
    storm_s: float | None = None
    """The duration of the fault phase in virtual seconds; None for the profile's default."""
    faults: frozenset[int] | None = None
    """The numbers of the faults to inject; None for all."""
    engine: str = RAFTKV
    shards: int = 1
    """The number of Raft groups, each of ``nodes`` nodes (:mod:`chaos.sim.shards`)."""

    def effective_profile(self) -> Profile:
        """Return the plan's simulation profile, with the client count and the fault phase's duration replaced if the
        plan sets them.
        """
        profile = PROFILES[self.profile]
        return replace(
            profile,
            clients=profile.clients if self.clients is None else self.clients,
            storm_s=profile.storm_s if self.storm_s is None else self.storm_s,
        )

    def command(self) -> str:
        """Return the command line that replays this plan."""
        parts = ["raftkv sim", f"--seeds {self.seed}", f"--profile {self.profile}", f"--nodes {self.nodes}"]
        parts += [f"--engine {self.engine}"] if self.engine != RAFTKV else []
        parts += [f"--shards {self.shards}"] if self.shards > 1 else []
        parts += [f"--off {name}" for name in self.off]
        if self.clients is not None:
            parts.append(f"--clients {self.clients}")
        if self.storm_s is not None:
            parts.append(f"--storm {self.storm_s:g}")
        if self.faults is not None:
            parts.append(f"--faults {ranges_text(self.faults)}")
        return " ".join(parts)


@dataclass(frozen=True, slots=True)
class PlanSet:
    """The simulation runs to perform: one :class:`Plan` for each combination of seed and profile.

    An invalid field raises a ConfigError that lists the allowed values.
    """

    seeds: range
    profiles: tuple[str, ...]
    nodes: int = 3
    off: tuple[str, ...] = ()
    clients: int | None = None
    storm_s: float | None = None
    faults: frozenset[int] | None = None
    engine: str = RAFTKV
    shards: int = 1

    def __post_init__(self) -> None:
        for name in self.profiles:
            _one_of("--profile", name, ["all", *PROFILES])
        check_range("--shards", self.shards, 1, SHARDS_MAX)
        is_sharded = self.shards > 1
        _one_of("--nodes", self.nodes, SHARD_NODES if is_sharded else NODES)
        for name in self.off:
            if name in SHARD_GUARDS and not is_sharded:
                raise ConfigError(f"--off is {name}, which guards slot migration: add --shards 2 or more")
            if name in TRANSACTION_GUARDS and not is_sharded:
                raise ConfigError(f"--off is {name}, which guards transactions across shards: add --shards 2 or more")
            if name in MISTAKE_GUARDS and self.engine != MISTAKES:
                raise ConfigError(
                    f"--off is {name}, which guards against an operator's mistakes: add --engine mistakes"
                )
            more = (
                SHARD_GUARDS | TRANSACTION_GUARDS if is_sharded else MISTAKE_GUARDS if self.engine == MISTAKES else {}
            )
            _one_of("--off", name, sorted(GUARDS | more))
        _one_of("--engine", self.engine, ENGINES)
        if self.off and self.engine in {STOCK, EVENTUAL}:
            raise ConfigError(
                f"--off is {self.off[0]}; --engine {self.engine} has no guards: omit one of the two options"
            )
        if self.engine == TRANSACTIONS and (self.shards, self.profiles) != (matrix.SHARDS, ("calm",)):
            raise ConfigError(f"--engine {TRANSACTIONS} injects its own faults: add --shards 3 --profile calm")
        if is_sharded and self.engine not in {RAFTKV, TRANSACTIONS}:
            raise ConfigError(
                f"--shards is {self.shards}; --engine {self.engine} has no shards: omit one of the two options"
            )
        check_range("--clients", self.clients, 1, CLIENTS_MAX)
        check_range("--storm", self.storm_s, 0, STORM_MAX_S)

    def plans(self, profile: str) -> Iterator[Plan]:
        """Yield the parameters of one simulation run for each seed, in seed order, using the profile named
        ``profile``.
        """
        for seed in self.seeds:
            yield Plan(
                seed, profile, self.nodes, self.off, self.clients, self.storm_s, self.faults, self.engine, self.shards
            )


def ranges_text(numbers: frozenset[int]) -> str:
    """Format numbers as in ``1-3,7``. The inverse of :func:`parse_faults`."""
    parts: list[list[int]] = []
    for number in sorted(numbers):
        if parts and parts[-1][1] == number - 1:
            parts[-1][1] = number
        else:
            parts.append([number, number])
    return ",".join(f"{a}" if a == b else f"{a}-{b}" for a, b in parts) or NO_FAULTS


# -- command-line parsing; errors are ConfigErrors that list the allowed values
def parse_seeds(text: str) -> range:
    """Parse ``7`` or ``1..200``."""
    first, dots, last = text.partition("..")
    with _as_config_error(f"--seeds is {text!r}; allowed: one number as 7, or a range as 1..200"):
        seeds = range(int(first), int(last if dots else first) + 1)
        if not seeds or seeds.start < 0:
            raise ValueError
    return seeds


def parse_faults(text: str, option: str = "--faults") -> frozenset[int]:
    """Parse ``1-3,7`` or ``none``."""
    numbers: set[int] = set()
    if text != NO_FAULTS:
        with _as_config_error(f"{option} is {text!r}; allowed: numbers from 1, such as 1-3,7, or {NO_FAULTS}"):
            for part in text.split(","):
                first, dash, last = part.partition("-")
                span = range(int(first), int(last if dash else first) + 1)
                if not span or span.start < 1:
                    raise ValueError
                numbers.update(span)
    return frozenset(numbers)


def parse_profiles(text: str) -> list[str]:
    """Parse comma-separated profile names, or ``all``."""
    return list(PROFILES) if text == "all" else text.split(",")


@contextmanager
def _as_config_error(message: str) -> Iterator[None]:
    try:
        yield
    except ValueError:
        raise ConfigError(message) from None


def _one_of(option: str, value: str | int, allowed: Iterable[str | int]) -> None:
    choices = list(allowed)
    if value not in choices:
        raise ConfigError(f"{option} is {value}; allowed: {', '.join(map(str, choices))}")


def check_range(option: str, value: float | None, low: float, high: float) -> None:
    """Raise ConfigError, with the limits, unless ``value`` is None or between them."""
    if value is not None and not low <= value <= high:
        raise ConfigError(f"{option} is {value:g}; allowed: {low:g} to {high:g}")
