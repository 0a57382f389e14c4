"""The searches whose failing inputs can be stored (:mod:`tests.simulation.stored`)."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from pathlib import Path

from chaos.fuzz.arguments import START_MS
from chaos.fuzz.cases import KIND_NAMES, Step, select, size_of
from chaos.fuzz.modes import Case
from chaos.fuzz.shrink import shrink
from chaos.sim.explore.plan import ALL_GUARDS
from chaos.sim.profiles import Profile, ScheduledFault
from chaos.sim.script import Block, play, played, prepared
from chaos.sim.scripted.verbs import ScriptError
from chaos.sim.scripted.walk import walk
from chaos.sim.simulation import Result, simulate
from raftkv.machine.batch import Group, SessionRequest, WatchedKey, commands_in
from raftkv.protocol.encoder import encode_command
from tests.simulation.stored import Engine, Line, line

KINDS = {name: kind for kind, name in KIND_NAMES.items()}


def switch_off(monkeypatch, guard: str) -> None:
    """Inject the bug of ``raftkv sim --off guard``."""
    for owner, name, replacement in ALL_GUARDS[guard].replacements:
        monkeypatch.setattr(owner, name, replacement)


def _given(**options):
    return {name: value for name, value in options.items() if value}


@dataclass
class Simulator(Engine):
    """An input is the time and kind of each fault, so it survives changes to a profile's fault mix.

    It also has a seed, which determines the latencies, the clients' requests and each fault's victim. A change to those,
    or to the messages that nodes send, can make it stale.
    """

    profile: Profile
    seeds: Iterable[int] = range(1, 31)
    nodes: int = 3
    simulate: Callable[[int, Profile, int], Result] = simulate
    shrink_runs = 6
    is_cheap = False

    def attempt(self, seed):
        result = self.simulate(seed, self.profile, self.nodes)
        faults = [
            line("fault", fault.number, round(fault.at_s, 6), fault.kind, **_given(waits=fault.waits))
            for fault in sorted(result.schedule, key=lambda fault: fault.at_s)
            if fault.number in result.done
        ]
        return result.violation, [line("run", seed=seed, storm_s=self.profile.storm_s), *faults]

    def failure(self, lines):
        run, *faults = lines
        schedule = tuple(ScheduledFault(*fault.args, **fault.options) for fault in faults)
        profile = replace(self.profile, storm_s=run.options["storm_s"], schedule=schedule)
        return self.simulate(run.options["seed"], profile, self.nodes).violation

    def shrink(self, lines, fails):
        run, *faults = lines[:1] if lines[1:] and fails(lines[:1]) else super().shrink(lines, fails)
        last_s = max((fault.args[1] for fault in faults), default=0.0)
        for storm_s in (round(last_s + 0.5, 1), round(last_s + 1.5, 1)):
            shorter = [line("run", **run.options | {"storm_s": storm_s}), *faults]
            if storm_s < run.options["storm_s"] and fails(shorter):
                return shorter
        return [run, *faults]


@dataclass
class Fuzzer(Engine):
    """An input is a list of log entries with their requests and commands."""

    mode: str
    seeds: Iterable[int] = range(1, 31)
    length: int = 500
    release: Path | None = None

    @property
    def is_cheap(self):
        return self.mode not in {"process", "release"}  # these start an interpreter

    def attempt(self, seed):
        steps = Case(self.mode, seed, self.length, self.release).steps()
        return self._failure(steps), lines_of(steps)

    def failure(self, lines):
        return self._failure(steps_of(lines))

    def _failure(self, steps):
        failure = Case(self.mode, 0, self.length, self.release).failure(steps)
        return "" if failure is None else f"{failure.kind}: {failure.report}"

    def shrink(self, lines, fails):
        steps = steps_of(lines)

        def only(numbers):
            return lines_of(select(steps, set(numbers)))

        return only(shrink(size_of(steps), lambda numbers: fails(only(numbers)), self.shrink_runs))


def lines_of(steps: Iterable[Step]) -> list[Line]:
    lines = []
    for step in steps:
        marks = _given(fault=step.fault, forwarded=step.forwarded, abort=step.abort)
        lines.append(line("entry", step.position, at_ms=step.timestamp_ms - START_MS, version=step.version, **marks))
        for group in step.groups:
            run = group.run and (group.run.session, group.run.sequence, group.run.acknowledged)
            watches = [(watched.database, watched.key, watched.index) for watched in group.watches]
            options = _given(database=group.database, watches=watches, run=run, numbers=group.numbers)
            lines.append(line("request", KIND_NAMES[group.kind], **options))
            lines += [line("command", *map(bytes, argv)) for argv in commands_in(group)]
        lines += [line("read", *argv) for argv in step.reads]
    return lines


def steps_of(lines: Iterable[Line]) -> list[Step]:
    steps = []
    for name, args, options in lines:
        if name == "entry":
            marks = dict(options)
            steps.append(Step(*args, START_MS + marks.pop("at_ms"), groups=[], reads=[], **marks))
        elif name == "request":
            steps[-1].groups.append(_empty_group(*args, **options))
        elif name == "command":
            group = steps[-1].groups[-1]
            steps[-1].groups[-1] = group._replace(commands=group.commands + 1, data=group.data + encode_command(args))
        else:
            assert name == "read", name
            steps[-1].reads.append(list(args))
    return steps


def _empty_group(kind, database=0, watches=(), run=None, numbers=()):
    watched = tuple(WatchedKey(*fields) for fields in watches)
    return Group(KINDS[kind], database, 0, b"", watched, run and SessionRequest(*run), numbers)


@dataclass
class Oracle(Engine):
    """An input is a history of an eventual database. ``check`` raises AssertionError at the first difference."""

    generate: Callable[[int], list[Line]]
    check: Callable[[list[Line]], None]
    seeds: Iterable[int] = range(1, 253)

    def attempt(self, seed):
        lines = self.generate(seed)
        return self.failure(lines), lines

    def failure(self, lines):
        try:
            self.check(lines)
        except AssertionError as error:
            return str(error)
        return ""


@dataclass
class Walks(Engine):
    """An input is the commands of a script (:mod:`chaos.sim.script`), which runs with ``guard`` switched off."""

    guard: str
    steps: int
    seeds: Iterable[int]
    disks: bool = False
    shrink_runs = 400

    def attempt(self, seed):
        walked = walk(seed, self.steps, self.guard, disks=self.disks)
        lines = [line("do", command) for command in walked.commands[1:]]
        if not walked.violations:
            return "", lines
        assert walked.violations[0] in played("\n\n".join(walked.commands)), "the walk does not replay as a script"
        return _violation(walked.violations), lines

    def failure(self, lines):
        return _violation(played("\n\n".join([f"off {self.guard}", *(item.args[0] for item in lines)])).splitlines())

    def failure_without_bug(self, lines):
        return _play_possible(lines)[0]

    def shrink(self, lines, fails):
        def possible(candidate):
            return _play_possible([line("do", f"off {self.guard}"), *candidate])

        def still_fails(candidate):
            failure, ran = possible(candidate)
            return bool(failure) and fails(ran[1:])

        return possible(super().shrink(lines, still_fails))[1][1:]


def _play_possible(lines: list[Line]) -> tuple[str, list[Line]]:
    """Play commands up to the first violation, skipping the impossible ones. Return it and the commands that ran."""
    ran = []
    with ExitStack() as stack:
        script = prepared(stack)
        for item in lines:
            with suppress(ScriptError):
                failure = _violation(play(script, Block([], [*item.args], [], 0)))
                ran.append(item)
                if failure:
                    return failure, ran
    return "", ran


def _violation(output: Iterable[str]) -> str:
    return next((text.partition("VIOLATION")[2].lstrip(": ") for text in output if "VIOLATION" in text), "")
