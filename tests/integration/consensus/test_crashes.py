"""Kills, pauses and restarts nodes under the load of twenty clients.

Failure classes covered (see chaos/): total loss on failover, duplicate execution on retry, error returned but
committed, acked before fsync, term or vote lost over a restart, empty reads on restart, stale reads after an election.
"""

from __future__ import annotations

import statistics
import time
from random import Random
from typing import Any

import pytest

from chaos.checkers.availability import first_acknowledged_s, longest_gap_s
from chaos.checkers.linearizability import check
from chaos.load import Load
from chaos.patches import NO_PATCH, Patch
from raftkv.protocol.typed import ErrorText
from tests.injected import bugs
from tests.integration.load_checks import both_paces, check_load, describe
from tests.repetition import in_soak, scaled

DEFAULT_TIMING = {"election_timeout_ms": 400, "heartbeat_ms": 50}
"""The default settings, so that the printed measurements reflect what users get."""


# ---------------------------------------------------------------------- kill -9
def kill_leader_repeatedly(cluster: Any, load: Load, kills: int) -> list[float]:
    """Kill and restart the leader repeatedly, and return the time of each kill on the history's clock."""
    moments = []
    for _ in range(kills):
        victim = cluster.leader()
        load.wait_acknowledged(50)
        cluster.kill(victim)
        moments.append(load.now())
        load.wait_acknowledged(50)
        cluster.start(victim)
        cluster.wait_ready()
    load.wait_acknowledged(50)
    return moments


@pytest.mark.parametrize("kills", [3, in_soak(max(3, scaled(20)))])
def test_leader_killed_repeatedly(make_cluster, load_on, kills):
    cluster = make_cluster(**DEFAULT_TIMING)
    load = load_on(cluster)
    moments = kill_leader_repeatedly(cluster, load, kills)
    operations = check_load(cluster, load)
    times = sorted(first_acknowledged_s(operations, moment) for moment in moments)
    print(f"\n{describe(operations)}")
    print(
        f"leader killed {len(times)} times, first acknowledged write again after (s): median "
        f"{statistics.median(times):.2f}, all {' '.join(f'{time:.2f}' for time in times)}"
    )
    assert statistics.median(times) < 3.0


@pytest.mark.parametrize(("rounds", "writes"), [(2, 100), pytest.param(scaled(3), 600, marks=pytest.mark.soak)])
def test_all_killed_at_once(make_cluster, load_on, rounds, writes):
    cluster = make_cluster(**DEFAULT_TIMING)
    load = load_on(cluster)
    for _ in range(rounds):
        cluster.kill(0, 1, 2)
        moment = load.now()
        cluster.start_all()
        cluster.wait_ready()
        load.wait_acknowledged(writes)
        print(f"\nall killed, first write {first_acknowledged_s(load.recorder.operations(), moment):.2f} s later")
    print(describe(check_load(cluster, load)))


@both_paces
def test_follower_killed(make_cluster, load_on):
    cluster = make_cluster()
    load = load_on(cluster)
    victim = cluster.follower()
    term = cluster.status(cluster.leader())["term"]
    begin = load.now()
    load.wait_acknowledged(20)
    cluster.kill(victim)
    load.wait_acknowledged(100)
    cluster.start(victim)
    cluster.wait_ready()
    load.wait_acknowledged(50)
    end = load.now()
    assert cluster.status(cluster.leader())["term"] == term, "the death of a follower must not cost an election"
    gap = longest_gap_s(check_load(cluster, load), begin, end)
    print(f"\nfollower killed and restarted: longest time without an acknowledged write {gap * 1000:.0f} ms")


# ---------------------------------------------------------------- stop, terminate
@both_paces
def test_paused_leader_serves_no_stale_read_and_no_false_acknowledgement(make_cluster, load_on):
    cluster = make_cluster(**DEFAULT_TIMING)
    load = load_on(cluster)
    old = cluster.leader()
    with cluster.connect(old) as reader, cluster.connect(old) as writer:
        assert reader.request("SET", "seen", "old") is not None
        load.wait_acknowledged(20)
        cluster.pause(old)
        moment = load.now()
        new = cluster.leader()
        with cluster.connect(new) as other:
            other.request("SET", "seen", "new")
        load.wait_acknowledged(100)
        reader.send(b"GET seen\r\n")
        writer.send(b"RPUSH late value\r\n")
        cluster.wait_until(lambda: load.now() - moment > 3.0, "three seconds")
        cluster.resume(old)
        load.wait_acknowledged(50)
        seen = reader.read()
        assert isinstance(seen, ErrorText) or seen == b"new"
        pushed = writer.read()
        cluster.wait_ready()
        with cluster.connect(new) as other:
            late = other.request("LRANGE", "late", 0, -1)
        if isinstance(pushed, ErrorText):
            assert pushed.startswith("UNKNOWN") or late == [], f"{pushed}, but it is there"
        else:
            assert (pushed, late) == (1, [b"value"])
    operations = check_load(cluster, load)
    print(
        f"\nleader stopped for 3 s: first write after {first_acknowledged_s(operations, moment):.2f} s; {seen!r}, {pushed!r}"
    )


@both_paces
def test_stopped_leader_transfers_leadership(make_cluster, load_on):
    cluster = make_cluster(**DEFAULT_TIMING)
    load = load_on(cluster)
    gaps = []
    for _ in range(3):
        leader = cluster.leader()
        with load.full_speed():
            load.wait_acknowledged(20)
            begin = load.now()
            code = cluster.stop(leader)
            assert code == 0, cluster.log(leader)
            load.wait_acknowledged(50)
        gaps.append((begin, load.now()))
        cluster.start(leader)
        cluster.wait_ready()
    operations = check_load(cluster, load)
    measured = [longest_gap_s(operations, begin, end) for begin, end in gaps]
    print(
        f"\nleader stopped: longest time without an acknowledged write (ms): {[round(item * 1000) for item in measured]}"
    )
    assert min(measured) < 0.4, "leadership was not handed over: it took an election timeout"


# ----------------------------------------------------------- the checker detects injected bugs


def start_with(cluster: Any, patch: Patch) -> None:
    for place in range(3):
        cluster.start_patched(place, patch)
    cluster.wait_ready()


def test_injected_stale_reads_are_detected(make_cluster, load_on):
    cluster = make_cluster(start=False)
    start_with(cluster, Patch.of(bugs.skip_read_barrier))
    load = load_on(cluster)
    while load.acknowledged < 5000 and not check(load.recorder.operations()).violations:
        load.wait_acknowledged(200)
    load.stop()
    verdict = check(load.recorder.operations())
    assert verdict.violations, "followers served stale reads, and the checker missed it"
    assert {violation.operations[0].action for violation in verdict.violations} == {"read"}


@pytest.mark.parametrize("forgets", [False, True], ids=["sessions", "no sessions"])
@pytest.mark.parametrize("writes", [400, in_soak(1500)])
def test_lost_replies_are_retried(make_cluster, load_on, forgets, writes):
    """Retries apply exactly once with sessions. With the injected bug they apply twice, and the checker detects it."""
    cluster = make_cluster(start=False)
    start_with(cluster, Patch.of(bugs.lose_replies) + (Patch.of(bugs.ignore_stored_replies) if forgets else NO_PATCH))
    load = load_on(cluster)
    load.wait_acknowledged(writes)
    assert sum(member.log.read_text().count(bugs.LOST_REPLY) for member in cluster.members) >= 10
    if not forgets:
        check_load(cluster, load)
        return

    def finds_repetition(operations):
        return any("was applied twice" in violation.reason for violation in check(operations).violations)

    while load.acknowledged < 5000 and not finds_repetition(load.recorder.operations()):
        load.wait_acknowledged(200)
    load.stop()
    operations = load.read_all(cluster.addresses[cluster.leader()])
    assert finds_repetition(operations), "writes were applied twice, and the checker missed it"


# ------------------------------------------------------------------------- soak
@pytest.mark.soak
@pytest.mark.parametrize("seed", range(scaled(1)))
def test_any_nodes_killed_and_stopped_at_any_time(make_cluster, load_on, seed):
    cluster = make_cluster(**DEFAULT_TIMING, segment_bytes="1mb", snapshot_log_bytes="1mb", log_retain_bytes=0)
    load = load_on(cluster, pause_s=0.02, seed=seed)
    rng = Random(seed)
    for _ in range(25):
        places = rng.sample(range(3), rng.choice([1, 1, 2, 3]))
        if rng.random() < 0.3:
            for place in places:
                cluster.pause(place)
            time.sleep(rng.uniform(0.1, 3))  # the pause is the fault itself, not a wait for a condition
            for place in places:
                cluster.resume(place)
        else:
            cluster.kill(*places)
            for place in places:
                cluster.start(place)
        if rng.random() < 0.7:
            cluster.wait_ready()
            load.wait_acknowledged(rng.randrange(300))
    print(describe(check_load(cluster, load)))
