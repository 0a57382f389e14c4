"""The key counts and error counts on which the console's views rely."""

from __future__ import annotations

import re

import pytest

from tests.integration.web import ask


@pytest.mark.parametrize("mode", ["LOCAL", "LINEARIZABLE"])
def test_reads_return_to_raft_after_an_eventual_database(served, mode):
    cluster, _ = served
    ask(cluster, "SET", "a", "1")
    with cluster.connect(0) as connection:
        connection.request("GET", "a")
        connection.request("READ", mode)
        for db, size in ((1, 0), (2, 0), (1, 0), (0, 1)):
            connection.request("SELECT", str(db))
            assert connection.request("DBSIZE") == size


@pytest.mark.parametrize("at", range(3))
def test_a_failed_write_is_counted_once_by_the_node_of_its_client(served, at):
    cluster, webs = served

    def counts():
        found = (
            re.search(rb"errorstat_WRONGTYPE:count=(\d+)", ask(cluster, "INFO", "errorstats", at=n)) for n in range(3)
        )
        return [int(match[1]) if match else 0 for match in found]

    expected = counts()
    commands = [["SET", "a", "\r\n-WRONGTYPE no"], ["LPOP", "a"], ["GETSET", "a", "1"], ["SADD", "a", "b"]]
    assert webs[at]("POST /commands", {"commands": commands}).ok["replies"][2] == "\r\n-WRONGTYPE no"
    with cluster.connect(at) as connection:
        for _ in range(3):  # the later ones join a shared batch
            with pytest.raises(Exception, match="WRONGTYPE"):
                connection.request("LPOP", "a")
    expected[at] += 5
    assert counts() == expected
