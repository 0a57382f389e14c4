"""Backups, exports and points in time of a cluster in which money moves between shards."""

import threading
import time
from contextlib import contextmanager
from random import Random

import pytest

from chaos.cluster import wait_until
from chaos.patches import Patch
from chaos.shards import ShardedCluster, slot_of
from raftkv.errors import RaftKVError
from raftkv.migration.file_source import ImportSource
from raftkv.offline.manifest import MANIFEST, read_manifest
from raftkv.offline.restore_shard import load_part, new_directory, settle
from raftkv.store.rdb.rebuild import Piece, commands
from tests.forks import FORKS
from tests.injected import faults
from tests.integration.shards.test_shard_backup import restore, run
from tests.ports import free_ports

ACCOUNTS = [f"account{number}" for number in range(12)]
TOTAL = 100 * len(ACCOUNTS)
SCRIPT = "redis.call('DECRBY', KEYS[1], ARGV[1]) return redis.call('INCRBY', KEYS[2], ARGV[1])"
SKEW_MS = 300


class Bank:
    """Clients that transfer money through the proxy ports, in one round with MULTI and in two with a script."""

    def __init__(self, sharded):
        self.sharded, self.transfers, self.stopped = sharded, 0, threading.Event()

    def work(self, seed):
        rng, ports = Random(seed), self.sharded.proxy_ports
        while not self.stopped.is_set():
            shard = rng.randrange(len(ports))
            try:
                with self.sharded.connect_proxy(shard, rng.randrange(len(ports[shard]))) as connection:
                    for _ in range(20):
                        self.transfer(connection, *rng.sample(ACCOUNTS, 2), rng.randint(1, 1000))
            except (RaftKVError, OSError):  # the node is down
                self.stopped.wait(0.05)

    def transfer(self, connection, payer, payee, amount):
        if amount % 2:
            connection.request("EVAL", SCRIPT, 2, payer, payee, amount)
        else:
            for words in (["MULTI"], ["DECRBY", payer, amount], ["INCRBY", payee, amount], ["EXEC"]):
                connection.request(*words)
        self.transfers += 1

    def wait_for_transfers(self, count=20):
        wanted = self.transfers + count
        wait_until(lambda: self.transfers >= wanted, "transfers go on")


@contextmanager
def banking(sharded):
    bank = Bank(sharded)
    with sharded.connect_proxy() as connection:
        for account in ACCOUNTS:
            connection.request("SET", account, 100)
    threads = [threading.Thread(target=bank.work, args=(seed,)) for seed in range(4)]
    for thread in threads:
        thread.start()
    try:
        bank.wait_for_transfers()
        yield bank
    finally:
        bank.stopped.set()
        for thread in threads:
            thread.join()


def restored_balances(backup):
    """Return the balances that a restore gives the nodes of a new cluster."""
    manifest, balances = read_manifest(backup / MANIFEST), []
    directory = new_directory(
        manifest, {at.number: {f"n{at.number}": f"h:{at.number}"} for at in manifest.shards}, "new"
    )
    for part in manifest.shards:
        point = load_part(backup, part)
        settle(point, manifest, part, directory)
        balances += [int(value) for _, value in point.machine.keyspace[0].items()]
    assert len(balances) == len(ACCOUNTS)
    return balances


def total_of_new_cluster(backup, folder, shards):
    new = ShardedCluster(folder, ports=free_ports, proxy=True)
    for _ in range(shards):
        new.prepare()
    restore(backup, new)
    try:
        new.heal()
        with new.connect_proxy() as connection:
            for account in ACCOUNTS:  # no lock is left
                Bank(new).transfer(connection, account, ACCOUNTS[0], 2)
            return sum(map(int, connection.request("MGET", *ACCOUNTS)))
    finally:
        new.close()


def test_backups_exports_and_points_in_time_hold_the_total_although_clocks_differ(tmp_path):
    sharded = ShardedCluster(tmp_path / "old", ports=free_ports, proxy=True, archive_file_s=1, fsync="no")
    archives, moments = [tmp_path / f"archive{number}" for number in range(2)], []
    for archive in archives:
        sharded.prepare().extra_env[0]["RAFTKV_ARCHIVE_DIR"] = str(archive)
    sharded[1].patches[0] = Patch.of(faults.skew_clock, SKEW_MS)
    try:
        sharded.start(2)
        with banking(sharded) as bank:
            opened = time.time() + SKEW_MS / 1000
            run("backup", "-p", sharded[1].ports[0], "-o", tmp_path / "backup")
            run("export", tmp_path / "dump.rdb", "--from", sharded[0].addresses[0])
            wait_until(lambda: time.time() > opened, "both clocks have passed the opening of the accounts")
            for account in ACCOUNTS[:2]:
                bank.wait_for_transfers()
                moments.append(time.time())
                sharded.move_key(account, 1 - sharded.owner(account))
                moments.append(time.time())
            bank.wait_for_transfers()
        for shard in sharded.shards:
            shard.stop(0)
    finally:
        sharded.close()

    assert sum(restored_balances(tmp_path / "backup")) == TOTAL
    pieces = [event for event in ImportSource((tmp_path / "dump.rdb",)) if isinstance(event, Piece)]
    assert sum(int(argv[2]) for piece in pieces for argv in commands(piece) if argv[0] == b"SET") == TOTAL
    warnings, states = "", set()
    for at, moment in enumerate(moments):
        done = FORKS.run("backup", "combine", "-o", str(tmp_path / f"at{at}"), *(f"{a}@{moment:.3f}" for a in archives))
        assert done.returncode == 0, done.stderr
        warnings += done.stderr
        states.add(balances := tuple(restored_balances(tmp_path / f"at{at}")))
        assert sum(balances) == TOTAL
    assert "shard 0 goes back" in warnings
    assert len(states) > 1
    assert "verified" in run("backup", "verify", tmp_path / "at0")
    assert total_of_new_cluster(tmp_path / "at0", tmp_path / "new", 2) == TOTAL

    mixed = [
        "backup",
        "combine",
        "-o",
        tmp_path / "mixed",
        sharded[0].members[0].data,
        *tmp_path.glob("backup/*.backup"),
    ]
    assert "transaction(s) that shard 1 lacks" in run(*mixed, code=1)
    run(*mixed, "--accept-partial-transactions")


def test_a_pause_holds_back_transactions_until_it_ends_or_a_snapshot_begins(make_sharded):
    sharded = make_sharded(2, proxy=True, fsync="no")
    keys = sharded.key_in(0), sharded.key_in(1)
    with sharded.connect(0) as holder, sharded.connect_proxy(1) as client, sharded.connect(1) as reader:
        assert "0 to 10000" in holder.call("RAFT.BACKUP", "PAUSE", 10_001)
        for count, ending in enumerate([("PAUSE", 0), ("BEGIN", "SHARD")]):
            assert holder.request("RAFT.BACKUP", "PAUSE", 10_000) == count
            client.send(b"MSET %b 1 %b 1\r\n" % (keys[0].encode(), keys[1].encode()))
            holder.request("SET", keys[0], "goes on")
            reader.request("DEL", "{" + keys[1] + "}other")
            assert holder.request("RAFT.BACKUP", "PAUSE", 10_000) == count
            holder.request("RAFT.BACKUP", *ending)
            assert client.read() == "OK"
        holder.request("RAFT.BACKUP", "PAUSE", 100)
        client.request("MSET", keys[0], 2, keys[1], 2)


@pytest.mark.soak
def test_every_backup_holds_the_total_while_leaders_are_killed_and_slots_move(make_sharded, tmp_path):
    sharded, rng, taken = make_sharded(2, nodes=3, proxy=True, fsync="no"), Random(1), []
    with banking(sharded) as bank:
        for at in range(12):
            victim, slot = sharded[at % 2], slot_of(account := rng.choice(ACCOUNTS))
            leader, port = victim.leader(), sharded[1 - at % 2].ports[0]
            sharded.move(slot, slot, 1 - sharded.owner(account), wait=False)
            killer = threading.Timer(rng.uniform(0, 0.6), victim.kill, (leader,))
            killer.start()
            for name in (f"during{at}", f"after{at}"):  # one that loses its node fails, and leaves nothing
                if FORKS.run("backup", "-p", str(port), "-o", str(tmp_path / name)).returncode == 0:
                    taken.append(tmp_path / name)
                else:
                    assert not (tmp_path / name).exists()
                killer.join()
                bank.wait_for_transfers()
            sharded.heal()
            sharded.wait_idle()
        for shard in sharded.shards:
            shard.kill(*shard.running)
    print(f"{len(taken)} backups during {bank.transfers} transfers")
    assert len(taken) >= 8
    assert [sum(restored_balances(backup)) for backup in taken] == [TOTAL] * len(taken)
    assert total_of_new_cluster(taken[-1], tmp_path / "new", 2) == TOTAL
