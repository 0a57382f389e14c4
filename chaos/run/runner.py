"""Runs one test: starts the clients, injects faults, heals the cluster, reads all keys from every node and checks the
history.
"""

from __future__ import annotations

import json
import math
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from random import Random
from subprocess import TimeoutExpired
from typing import Any, Final

from chaos.checkers.availability import longest_gap_between
from chaos.checkers.models import CheckResult, Validity, check_history, overall_validity
from chaos.clients import IndeterminateError, RefusedError
from chaos.cluster import DeadlineError, wait_until
from chaos.history import Operation
from chaos.load import PAUSE_S, Load
from chaos.run import failover, results
from chaos.run.features import feature_checks
from chaos.run.nemeses import Nemesis
from chaos.run.observer import Observer
from chaos.run.results import Fault
from chaos.run.targets import CONVERGED_WITHIN_S, LocalCluster, Target
from chaos.run.tier_probe import tier_check, total_counts
from chaos.run.upgrade import RollingUpgrade
from chaos.workloads import FINAL_READS, Workload
from raftkv.errors import ConfigError, RaftKVError

QUIET_S: Final = (1.0, 3.0)
"""The range of the pause between two faults, in seconds."""
FAULT_S: Final = (2.0, 5.0)
"""The range of the duration of a fault, in seconds."""
WRITES_WITHIN_S: Final = 60.0
COLD_READS_WITHIN_S: Final = 20.0
STEADY_READS: Final = 10
"""Replicas that differ have stopped converging once this many reads in a row, over half the time limit, show no change."""
PROGRESS_S: Final = 1.0
CHECK_WITHIN_S: Final = 600.0

ProgressCallback = Callable[[str], None]
CLUSTER_ERRORS: Final = (AssertionError, RaftKVError, OSError, TimeoutExpired, RefusedError, IndeterminateError)
"""The exceptions that indicate a misbehaving cluster. They are recorded in the results and do not abort the run."""


def is_inconclusive(error: Exception) -> bool:
    """Return whether one of :data:`CLUSTER_ERRORS` may be due to a slow machine or to the run's own tools.

    No time limit can tell a stuck cluster from a slow one, so a timeout never makes a run invalid.
    """
    if isinstance(error, RaftKVError):
        return isinstance(error, ConfigError) or error.code in {"TRYAGAIN", "CLUSTERDOWN", "UNKNOWN", "LOADING"}
    return isinstance(error, DeadlineError) or not isinstance(error, AssertionError | ConnectionError)


class StartError(RaftKVError):
    """The cluster did not serve before the first fault, so there is no verdict."""

    def __init__(self, reason: str) -> None:
        super().__init__(f"the run could not start: {reason}")


@contextmanager
def starting() -> Iterator[None]:
    """Turn an error of the cluster into StartError."""
    try:
        yield
    except ConfigError:
        raise
    except CLUSTER_ERRORS as error:
        raise StartError(str(error)) from error


@dataclass(frozen=True, slots=True)
class Plan:
    """The parameters of a run."""

    workloads: Sequence[type[Workload]]
    nemeses: Sequence[Nemesis]
    seconds: float
    clients: int
    seed: int
    directory: Path
    """The directory for the run's output files."""
    command: str
    """The command line that repeats the run."""
    pause_s: float = PAUSE_S
    converged_within_s: float = CONVERGED_WITHIN_S
    """How long eventual databases may take to converge after the load has stopped."""
    writes_between: int = 20
    """The minimum number of acknowledged writes before each fault and after the last. A fault during an outage tests
    nothing.
    """
    on_fault: Callable[[str, str, str], None] | None = None
    """A hook that receives the phase (``begin`` or ``end``), the name of the fault and its target."""
    plain: bool = False
    """Use only redis-py clients. If all faults kill a single node, the run also checks that failovers are invisible to
    them.
    """
    features: frozenset[str] = frozenset()
    """The names from :data:`chaos.run.features.FEATURES`. For ``tier``, the target must have tiers."""
    hash_tags: bool = False
    """Whether the keys of each operation share a slot."""


@dataclass(slots=True)
class Run:
    """A test run and the state that it has accumulated."""

    plan: Plan
    target: Target
    progress: ProgressCallback
    load: Load = field(init=False)
    faults: list[Fault] = field(init=False, default_factory=list)
    failures: list[str] = field(init=False, default_factory=list)
    """The failures outside the history, such as a crash or replicas that differ."""
    inconclusive: list[str] = field(init=False, default_factory=list)
    """The deadlines that were missed, which a busy machine can cause too, and failures of the run's tools."""
    _tier_counts: dict[str, int] = field(init=False, default_factory=dict)
    _has_settled: bool = field(init=False, default=False)
    _rng: Random = field(init=False)
    _upgrade_step: Nemesis | None = field(init=False)
    _upgrade: RollingUpgrade = field(init=False)

    def __post_init__(self) -> None:
        plan = self.plan
        self._rng = Random(plan.seed)  # noqa: S311 -- reproducible, no secret
        self._upgrade_step = next((nemesis for nemesis in plan.nemeses if nemesis.needs == "upgrade"), None)
        self._upgrade = RollingUpgrade(self._local_clusters() if self._upgrade_step else ())
        self.load = Load(
            self.target.addresses,
            plan.clients,
            plan.seed,
            plan.directory / "history.jsonl",
            plan.pause_s,
            workloads=plan.workloads,
            user=self.target.user,
            password=self.target.password,
            prefix="" if self.target.kind == "dev" else f"chaos:{plan.directory.name}:",
            plain=plan.plain,
            features=plan.features,
            hash_tags=plan.hash_tags,
            ballast=1 if self.target.tiers else 0,
        )

    def _local_clusters(self) -> Sequence[LocalCluster]:
        assert isinstance(self.target, LocalCluster)
        return [self.target]

    def execute(self) -> Validity:
        """Execute the run, write ``results.json`` and return the verdict. Raise StartError if no write succeeds."""
        started, load = datetime.now(UTC), self.load
        with closing(load.recorder), Observer(self.target, load.now) as observer:
            with starting():
                load.start()
            begun = load.now()
            try:
                self._await_writes()
                if self.inconclusive and not load.acknowledged:
                    raise StartError("; ".join([*self.inconclusive, *load.unexpected_errors[:1]]))
                self._inject_faults(load.now() + self.plan.seconds, observer)
            except KeyboardInterrupt:
                self.progress("interrupted: checking the history so far")
            finally:  # after any other error, the clients would keep the process alive
                ended = load.now()
                self._attempt("answer the clients' last requests", load.stop)
            self._tier_counts = total_counts(self.target.tiers)  # the final reads would load cold values in any run
            self.progress("healing")
            self._attempt("serve again after the last fault", self.target.heal)
            healed = load.now()
            self._has_settled = self._attempt("converge to the same state", self.target.settle)
            self._final_reads()
        self.progress("checking the history")
        operations = load.recorder.operations()
        check_results = check_history(operations, CHECK_WITHIN_S)
        found = self._results(check_results, started, (begun, ended), healed)
        found["roles"] = observer.roles
        (self.plan.directory / "results.json").write_text(json.dumps(found, indent=1) + "\n", encoding="utf-8")
        validity: Validity = found["verdict"]
        return validity

    # ------------------------------------------------------------ faults
    def _inject_faults(self, until: float, observer: Observer) -> None:
        """Inject faults one at a time until ``until``, using each nemesis equally often. Inject at least one, however
        short the run. A rolling upgrade extends the run until it is complete, with another fault between its steps.
        """
        begun, step = self.load.now(), self._upgrade_step
        others = [nemesis for nemesis in self.plan.nemeses if nemesis is not step]
        left: list[Nemesis] = []
        while True:
            end = math.inf if self._upgrade.remaining else until
            now = self._wait(min(end, self.load.now() + self._rng.uniform(*QUIET_S)), "no fault", observer)
            if now >= end and (self.faults or not others):
                return
            owes_fault = bool(step and others and self.faults and self.faults[-1].name == step.name)
            if step and not owes_fault and self._upgrade.is_due(now - begun, self.plan.seconds):
                nemesis = step
            elif others:
                left = left or self._rng.sample(others, len(others))
                nemesis = left.pop()
            else:
                continue
            recovered = self._inject_fault(nemesis, end, observer)
            self._await_writes()
            if not recovered:
                return  # a further fault could remove the majority, and would be blamed for this outage

    @property
    def _checks_failover(self) -> bool:
        return self.plan.plain and failover.applies(self.plan.nemeses, len(self.target.present))

    def _await_writes(self) -> None:
        try:
            self.load.wait_acknowledged(self.plan.writes_between, WRITES_WITHIN_S)
        except TimeoutError as error:
            self._record("the cluster did not accept writes", error)
        if self.target.tiers:
            self._await_cold_reads()

    def _await_cold_reads(self) -> None:
        """Wait until the workloads read from the tier's files again, so that the next fault strikes a tier in use."""

        def loaded() -> int:
            return total_counts(self.target.tiers)["loaded_from_files"]

        before = loaded()
        with suppress(AssertionError):  # some workloads have no cold values, which the check "tier" reports
            wait_until(lambda: loaded() > before, "a value is read from the tier's files", COLD_READS_WITHIN_S)

    def _inject_fault(self, nemesis: Nemesis, until: float, observer: Observer) -> bool:
        """Inject a fault, heal it, and wait until every member has caught up. Return whether the cluster recovered in
        time.
        """
        begin, what = self.load.now(), ""
        lasts_s = self._rng.uniform(*FAULT_S)
        undone, recovered = None, None
        try:
            try:
                with ExitStack() as fault:
                    with self.load.paused() if nemesis.loses_writes else nullcontext():
                        what = fault.enter_context(nemesis.begin(self.target, self._rng))
                    self._call_hook("begin", nemesis.name, what)
                    self._wait(min(until, self.load.now() + lasts_s), f"{nemesis.name}: {what}", observer)
                self._call_hook("end", nemesis.name, what)
            except CLUSTER_ERRORS as error:
                self._record(f"during {nemesis.name} ({what or 'at its start'})", error)
            undone = self.load.now()
            self.progress(f"{undone:5.0f} s  recovering from {nemesis.name}: {what}")
            recovered = self._attempt(f"recover from {nemesis.name} ({what})", self.target.heal)
        finally:  # Ctrl-C must not drop the fault from the report
            self.faults.append(Fault(nemesis.name, what, begin, self.load.now(), undone, recovered))
        return recovered

    def _call_hook(self, phase: str, name: str, what: str) -> None:
        if self.plan.on_fault is not None:
            self.plan.on_fault(phase, name, what)

    def _wait(self, until: float, fault: str, observer: Observer) -> float:
        """Report progress until the history's clock reaches ``until``, and return the current time."""
        load = self.load
        before = load.acknowledged
        while (left := until - load.now()) > 0:
            time.sleep(min(PROGRESS_S, left))
            now = load.acknowledged
            self.progress(f"{load.now():5.0f} s  {now - before:6,} writes  leader {observer.leader}  {fault}")
            before = now
        return load.now()

    def _attempt(self, what: str, step: Callable[[], object]) -> bool:
        try:
            step()
        except CLUSTER_ERRORS as error:
            self._record(f"the cluster did not {what}", error)
            return False
        return True

    def _record(self, what: str, error: Exception) -> None:
        (self.inconclusive if is_inconclusive(error) else self.failures).append(f"{what}: {error}")

    # ------------------------------------------------------------ final reads and results
    def _final_reads(self) -> None:
        """Perform the final reads on every node, after waiting for eventual databases to converge."""
        self.progress("final reads on every node")
        kinds = self._readable_kinds([self.target.addresses[node] for node in self.target.present])
        for node in self.target.present:
            process = self.plan.clients + 1 + node
            for kind in kinds:
                self._attempt(
                    "answer a final read",
                    lambda node=node, process=process, kind=kind: self.load.read_all(  # type: ignore[misc]  # default arguments bind the loop variables
                        self.target.addresses[node], eventual=kind, process=process
                    ),
                )
            self._final_observations(self.target.addresses[node], node)

    def _readable_kinds(self, addresses: Sequence[str], holds: Callable[[str], bool] = lambda _key: True) -> set[bool]:
        """Wait for the eventual keys that some nodes hold to converge. Return the workloads' values of ``eventual``."""
        kinds, doubts = {workload.eventual for workload in self.plan.workloads}, len(self.inconclusive)
        if True in kinds:
            self._attempt("converge in the eventual databases", lambda: self._await_convergence(addresses, holds))
            if len(self.inconclusive) > doubts:
                kinds.remove(True)  # the checkers would take writes that are still on their way as lost
        return kinds

    def _final_observations(self, address: str, node: int) -> None:
        if self.plan.features - {"tier"}:
            self._attempt("answer a final read", lambda: self.load.observe_all(address, self.plan.clients + 1 + node))

    def _await_convergence(self, addresses: Sequence[str], holds: Callable[[str], bool]) -> None:
        keys = sorted(
            {
                (operation.model, operation.key)
                for operation in self.load.recorder.operations()
                if FINAL_READS[operation.model].eventual and holds(operation.key)
            }
        )

        last: list[list[Any]] = []
        steady: list[float] = []  # the times of the latest reads that all returned ``last``

        def same() -> bool:
            try:
                first, *others = (self.load.peek(address, keys) for address in addresses)
            except (RefusedError, IndeterminateError):
                steady.clear()
                return False
            if last != [first, *others]:
                last[:] = first, *others
                steady.clear()
            steady.append(self.load.now())
            settled = not any(
                item in FINAL_READS[model].transient for (model, _), item in zip(keys, first, strict=True)
            )
            return settled and all(other == first for other in others)

        try:
            wait_until(same, "all nodes hold the same data", self.plan.converged_within_s)
        except DeadlineError as error:
            if len(steady) >= STEADY_READS and steady[-1] - steady[0] >= self.plan.converged_within_s / 2:
                raise AssertionError(f"{error}; they all answer, and their data no longer changes") from None
            raise

    def _results(
        self, check_results: list[CheckResult], started: datetime, load: tuple[float, float], healed: float
    ) -> dict[str, Any]:
        plan, target = self.plan, self.target
        operations = self.load.recorder.operations()
        checks = results.checks_of(check_results)
        checks.append(self._recovery_check())
        checks.append(named_check("errors", "clients receive no unexpected errors", self.load.unexpected_errors))
        failover_errors: list[str] = []
        if self._checks_failover:
            failover_errors = failover.violations(
                self.load.indeterminate, self.faults, dict(zip(target.addresses, target.names, strict=True))
            )
            wrong = [text for text in failover_errors if not failover.is_timeout(text)]
            checks.append(named_check("failover", failover.PROPERTY, wrong, failover_errors))
        if self._upgrade_step:
            about = "every member was upgraded, and the cluster has this release's highest version"
            checks.append(named_check("upgrade", about, []) | self._upgrade.check())
        more = self._more_results(operations, load[1])
        checks += more.pop("checks", ())
        checks += feature_checks(plan.features, operations, load[1])
        if target.tiers:
            checks.append(tier_check(self._tier_counts))
            more["tier"] = self._tier_counts
        acked = results.served_writes(operations)
        verdicts = {overall_validity(check_results), *(check["verdict"] for check in checks)}
        verdict = next(worst for worst in ("refuted", "unknown", "ok") if worst in verdicts)
        return {
            "format": results.FORMAT,
            "id": plan.directory.name,
            "started": f"{started:%Y-%m-%dT%H:%M:%SZ}",
            "seed": plan.seed,
            "command": plan.command,
            "versions": results.versions(),
            "cluster": {"kind": target.kind, "nodes": list(target.names)},
            "clients": plan.clients,
            "workloads": [workload.name for workload in plan.workloads],
            "nemeses": [nemesis.name for nemesis in plan.nemeses],
            "features": sorted(plan.features),
            "load": load,
            "healed": healed,
            "verdict": verdict,
            "counts": results.counts_of(operations),
            "checks": checks,
            "violations": results.violations_of(check_results, operations),
            "faults": [fault._asdict() for fault in self.faults],
            "availability": results.availability_of(self.faults, operations),
            "longest_gap_s": round(longest_gap_between(acked, *load), 3),
            "logs": self._keep_logs(),
            "findings": [*self.failures, *self.inconclusive, *self.load.unexpected_errors, *failover_errors],
        } | more

    def _recovery_check(self) -> dict[str, Any]:
        about = "the cluster serves again after each fault, and all nodes hold the same data"
        return named_check("recovery", about, self.failures, self.inconclusive)

    def _more_results(self, _operations: Sequence[Operation], _ended: float) -> dict[str, Any]:
        """Return further ``checks`` and other fields of the results. The load was stopped at the given time."""
        return {}

    def _keep_logs(self) -> dict[str, str]:
        folder = self.plan.directory / "logs"
        folder.mkdir(exist_ok=True)
        return {name: f"logs/{name}.log" for name in self.target.save_logs(folder)}


def named_check(name: str, about: str, found: Sequence[str], doubts: Sequence[str] = ()) -> dict[str, Any]:
    """Return an entry of ``checks`` that is refuted if any problems were ``found``, or else unknown with ``doubts``."""
    return {
        "name": name,
        "about": about,
        "verdict": "refuted" if found else "unknown" if doubts else "ok",
        "judged": None,
        "seconds": 0.0,
        "note": "; ".join((found or doubts)[:3]),
    }
