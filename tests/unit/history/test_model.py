"""History agrees with a simple model: a second state machine without history, of which every state is copied.

The model reverts keys with DEL and RESTORE, so it shares none of the history's code.
"""

from __future__ import annotations

import pytest
from hypothesis import Phase, given, seed, settings
from hypothesis import strategies as st

from raftkv.errors import CommandError
from raftkv.history import revert
from raftkv.history.rule import Rule
from tests.repetition import soak_after
from tests.unit.history.command_node import Node, error_of

KEPT = ["h:a", "h:ab", "h:b"]
KEYS = [*KEPT, "other"]
CREATES = """
    SET {key} {n}; SET {key} {n} PX {ttl}; APPEND {key} {n}; RPUSH {key} {n}; HSET {key} f{n} v; SADD {key} m{n};
    ZADD {key} {n} m{n}; XADD {key} * f {n}; JSON.SET {key} $ [{n}]; TS.ADD {key} * {n}; VADD {key} VALUES 2 1 {n} e{n};
    HSETEX {key} PX {ttl} FIELDS 1 f{n} v; MSET {key} {n} {other} {n}
"""
CHANGES = """
    DEL {key}; PEXPIRE {key} {ttl}; PERSIST {key}; LPOP {key}; HDEL {key} f{n}; JSON.ARRAPPEND {key} $ {n};
    XGROUP CREATE {key} g{n} 0; RENAME {key} {other}; COPY {key} {other} REPLACE; MOVE {key} 1; SWAPDB 0 1; FLUSHDB;
    FLUSHALL; EVAL "return redis.call('SET', KEYS[1], {n})" 1 {key}
"""


def commands_of(templates):
    keys = st.sampled_from(KEYS)
    template = st.sampled_from([text.strip() for text in templates.split(";")])
    return st.builds(
        str.format, template, key=keys, other=keys, n=st.integers(1, 3), ttl=st.sampled_from([5, 400, 2500])
    )


CREATE, CHANGE = commands_of(CREATES), commands_of(CHANGES)
DELAYS = st.sampled_from([0, 1, 5, 300, 1100])
STEPS = st.one_of(
    st.tuples(st.just("write"), DELAYS, st.lists(CREATE | CHANGE, min_size=1, max_size=3)),
    st.tuples(st.just("overwrite"), DELAYS, st.sampled_from(KEPT), CREATE),
    st.tuples(
        st.just("revert"),
        DELAYS,
        st.integers(0, 5),
        st.sampled_from(["KEY h:a", "PREFIX h:a", "PREFIX h:"]),
        st.lists(CREATE | CHANGE, max_size=1),
    ),
    st.tuples(st.just("restart")),
)
LIMITS = st.sampled_from([(86_400, 1 << 26), (2, 1 << 26), (86_400, 4096)])


def observe(read, probes=("TYPE", "PEXPIRETIME", "DUMP")):
    return {key: [read(f"{probe} {key}") for probe in probes] for key in KEPT}


class Comparison:
    def __init__(self, existing, age_s, max_bytes):
        self.real, self.model = Node(), Node()
        self.age_ms, self.may_run_out_of_bytes = 1000 * age_s, max_bytes < 1 << 20
        self.by_index, self.by_time, self.times = {}, {}, {}
        self.real.apply(*existing, f"HISTORY.KEEP h: AGE {age_s} BYTES {max_bytes}")
        self.model.apply(*existing, "DBSIZE")
        self.copy_state()

    def copy_state(self):
        state = self.by_index[self.real.index] = observe(self.model.read)
        self.times[self.real.index] = self.real.now_ms
        assert observe(self.real.read) == state

    def wait(self, delay_ms):
        """Copy the state at the first and the last millisecond before the next entry."""
        for ahead in {0, delay_ms - 1} if delay_ms else ():
            self.by_time[self.model.now_ms + ahead] = observe(
                lambda command, ahead=ahead: self.model.read(command, ahead_ms=ahead), ("PTTL", "DUMP")
            )
        self.real.now_ms = self.model.now_ms = self.model.now_ms + delay_ms

    def write(self, delay_ms, commands):
        self.wait(delay_ms)
        self.real.apply(*commands, after_ms=0)
        self.model.apply(*commands, after_ms=0)
        self.copy_state()

    def overwrite(self, delay_ms, key, command):
        self.write(delay_ms, [f"DEL {key}", command])

    def revert(self, delay_ms, back, target, before):
        self.wait(delay_ms)
        index, (kind, name) = max(self.real.index - back, 1), target.split()
        reply = self.real.apply(*before, f"HISTORY.REVERT INDEX {index} {target}", after_ms=0)[-1]
        commands = []
        if isinstance(reply, CommandError):
            self.check_refusal(reply, "index", index)
        else:
            for key, (_, deadline, payload) in self.by_index[index].items():
                if key == name or (kind == "PREFIX" and key.startswith(name)):
                    commands.append(["DEL", key])
                    commands += [["RESTORE", key, max(deadline, 0), payload, "ABSTTL"]] if payload else []
        self.model.apply(*before, *commands, "DBSIZE", after_ms=0)
        self.copy_state()

    def restart(self):
        self.real.restart()

    def check_refusal(self, reply, unit, point):
        """A point may be refused only if HISTORY.INFO says so, and only because of the rule's limits."""
        assert error_of(reply).startswith("TOOOLD")
        (rule,) = self.real.read("HISTORY.INFO")
        oldest = rule[f"oldest_{unit}".encode()]
        assert oldest is None or point < oldest
        time_ms = self.times[point] if unit == "index" else point
        assert self.may_run_out_of_bytes or time_ms <= self.real.now_ms - self.age_ms

    def check_past(self):
        for unit, states, probes in (
            ("index", self.by_index, ("TYPE", "PEXPIRETIME", "DUMP")),
            ("time", self.by_time, ("PTTL", "DUMP")),
        ):
            for point, expected in states.items():
                found = observe(
                    lambda command, at=f"{unit} {point}": self.real.read(f"HISTORY.AT {at} {command}"), probes
                )
                for key, replies in found.items():
                    if isinstance(replies[0], CommandError):
                        self.check_refusal(replies[0], unit, point)
                    else:
                        assert replies == expected[key], (unit, point, key)
        (rule,) = self.real.read("HISTORY.INFO")
        assert rule[b"bytes"] <= rule[b"max_bytes"]


def compare(number, examples, phases=(Phase.generate, Phase.shrink)):
    @seed(number)
    @settings(max_examples=examples, deadline=None, database=None, phases=phases, report_multiple_bugs=False)
    @given(st.lists(CREATE, max_size=3), LIMITS, st.lists(STEPS, min_size=10, max_size=30))
    def run(existing, limits, steps):
        comparison = Comparison(existing, *limits)
        for name, *args in steps:
            getattr(comparison, name)(*args)
        comparison.check_past()

    run()


@pytest.mark.extended
@pytest.mark.parametrize("number", soak_after(1, range(40)))
def test_history_agrees_with_the_model(number):
    compare(number, 30)


@pytest.mark.extended
def test_the_model_catches_a_revert_that_drops_deadlines(monkeypatch):
    restored = revert._restored
    monkeypatch.setattr(revert, "_restored", lambda *args: restored(*args)._replace(expire_at_ms=None))
    with pytest.raises(AssertionError):
        compare(0, 500, [Phase.generate])


def test_the_model_catches_a_read_of_trimmed_history(monkeypatch):
    monkeypatch.setattr(Rule, "check", lambda *_: None)
    with pytest.raises(AssertionError):
        compare(0, 500, [Phase.generate])
