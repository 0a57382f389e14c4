"""Multi-megabyte values cause no election, no wait for a slow follower, and no unbounded memory growth."""

from __future__ import annotations

import secrets
import threading
import time
from pathlib import Path

import pytest

from chaos.cluster import Cluster, wait_until
from chaos.patches import Patch
from raftkv.admin.connection import ReplyError
from tests.injected import limits
from tests.repetition import in_soak

MIB = 1024 * 1024
LONG_TIMEOUTS = {"election_timeout_ms": 2000, "heartbeat_ms": 100, "request_timeout_ms": 60_000}
"""Long timeouts, because three nodes on two cores copy and write hundreds of megabytes per second."""
SOCKET_S = 90.0
LINK_BYTES = 64 * MIB
"""Unsent bytes on one link (``BUFFER_BYTES_MAX``)."""
PACE_S = 0.05


def blob(size: int) -> bytes:
    """Return incompressible data."""
    return secrets.token_bytes(MIB) * (size // MIB)


def leadership(cluster: Cluster, place: int) -> tuple[str, str, str]:
    """Return (role, term, number of leader changes)."""
    status = cluster.status(place) or {}
    return status["role"], status["term"], status["leader_changes"]


def resident_bytes(cluster: Cluster, place: int) -> int:
    text = Path(f"/proc/{cluster.pids[place]}/status").read_text(encoding="ascii")
    (line,) = [line for line in text.splitlines() if line.startswith("VmRSS:")]
    return int(line.split()[1]) * 1024


class SmallCommands(threading.Thread):
    """Sends small writes in a loop and records their latencies."""

    def __init__(self, cluster: Cluster, place: int) -> None:
        super().__init__(name="small commands")
        self._connection = cluster.connect(place, timeout_s=SOCKET_S)
        self.seconds: list[float] = []
        self.failure: BaseException | None = None
        self.stopped = threading.Event()

    def run(self) -> None:
        try:
            while not self.stopped.wait(PACE_S):
                begun = time.perf_counter()
                assert self._connection.request("SET", "small", len(self.seconds)) == "OK"
                self.seconds.append(time.perf_counter() - begun)
        except BaseException as error:  # noqa: BLE001 -- shown by the test
            self.failure = error
        finally:
            self._connection.close()

    def finish(self) -> list[float]:
        self.stopped.set()
        self.join()
        if self.failure is not None:
            raise self.failure
        return sorted(self.seconds)


@pytest.mark.parametrize(
    ("through", "writes"),
    [("follower", 2), *(pytest.param(through, 4, marks=pytest.mark.soak) for through in ("leader", "follower"))],
)
def test_values_of_64_mib_do_not_trigger_an_election(make_cluster, record_property, through, writes):
    """The values add up to ``snapshot_log_bytes``, so the nodes also take a snapshot."""
    cluster = make_cluster(**LONG_TIMEOUTS, snapshot_log_bytes=writes * 64 * MIB)
    leader = cluster.leader()
    place = leader if through == "leader" else cluster.follower()
    before = leadership(cluster, leader)
    small = SmallCommands(cluster, leader)
    small.start()
    value = blob(64 * MIB)
    with cluster.connect(place, timeout_s=SOCKET_S) as connection:
        for turn in range(writes):
            assert connection.request("SET", f"large{turn % 2}", value) == "OK"
        assert connection.request("STRLEN", "large1") == len(value)
    seconds = small.finish()
    record_property("small_commands_ms", [round(seconds[int(len(seconds) * share)] * 1000) for share in (0.5, 0.99)])
    assert leadership(cluster, leader) == before
    cluster.wait_converged(60)


@pytest.mark.parametrize("divisor", [4, in_soak(1)])
def test_a_paused_follower_blocks_no_writes_and_costs_the_leader_little_memory(make_cluster, record_property, divisor):
    """The values, the leader's buffers and the allowed growth are all divided by ``divisor``."""
    cluster = make_cluster(
        start=False, **LONG_TIMEOUTS, log_retain_bytes=1024 * MIB, snapshot_log_bytes=256 * MIB // divisor
    )
    cluster.patches = dict.fromkeys(range(3), Patch.of(limits.shrink_buffers, divisor))
    cluster.heal()
    leader, stopped = cluster.leader(), cluster.follower()
    value = blob(8 * MIB // divisor)
    with cluster.connect(leader, timeout_s=SOCKET_S) as connection:
        for _ in range(4):
            connection.request("SET", "warm", value)
        cluster.wait_converged(60)
        before, leadership_before = resident_bytes(cluster, leader), leadership(cluster, leader)
        cluster.pause(stopped)
        for turn in range(48):
            assert connection.request("SET", f"key{turn % 2}", value) == "OK"
        assert connection.request("SET", "key0", blob(64 * MIB // divisor)) == "OK"
        connection.request("SET", "small", 1)  # the large write's copies are freed only after its reply
        grown = resident_bytes(cluster, leader) - before
    record_property("leader_grew_mib", grown // MIB)
    state = 64 * MIB + 8 * MIB
    # Allow for the follower's send buffer and the newest entries. Buffering everything would take 448 MiB.
    assert grown < (state + LINK_BYTES + 64 * MIB) // divisor, f"{grown / MIB:.0f} MiB"
    assert leadership(cluster, leader) == leadership_before
    cluster.resume(stopped)
    cluster.wait_converged(90)
    assert leadership(cluster, leader)[0] == "leader"


def test_writes_beyond_the_pending_limit_are_rejected_and_not_applied(make_cluster):
    cluster = make_cluster(
        election_timeout_ms=3000,
        heartbeat_ms=100,
        request_timeout_ms=60_000,
        max_batch_bytes="64kb",
        max_pending_bytes="1mb",
    )
    leader = cluster.leader()
    value, replies = blob(MIB)[: MIB // 2], {}

    def write(number: int) -> None:
        with cluster.connect(leader, timeout_s=SOCKET_S) as connection:
            try:
                replies[number] = connection.request("SET", f"key{number}", value)
            except ReplyError as error:
                replies[number] = str(error)

    others = [place for place in range(3) if place != leader]
    for place in others:
        cluster.pause(place)
    writers = [threading.Thread(target=write, args=(number,)) for number in range(8)]
    for writer in writers:
        writer.start()
    wait_until(lambda: replies, "a refusal")
    for place in others:
        cluster.resume(place)
    for writer in writers:
        writer.join()
    refused = {number for number, reply in replies.items() if reply != "OK"}
    assert 1 <= len(refused) < len(writers)
    assert all(replies[number].startswith("TRYAGAIN ") and "max_pending_bytes" in replies[number] for number in refused)
    with cluster.connect(leader) as connection:
        assert {number for number in range(8) if not connection.request("EXISTS", f"key{number}")} == refused
        assert connection.request("SET", "later", "x") == "OK"
