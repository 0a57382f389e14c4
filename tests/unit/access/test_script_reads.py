"""A script reports the keys that it has read if RAFT.AS asks for them, from cluster version 11."""

from __future__ import annotations

import pytest

from raftkv.access.script_reads import Report, report_in
from raftkv.access.scripts import ask_for_reads, mark_proxied
from raftkv.errors import CommandError
from raftkv.protocol.encoder import encode
from raftkv.versions import V10, V11
from tests.unit.scripting.script_replica import Replica

SCRIPT = [b"EVAL", b"redis.call('SET', 'w', 1) redis.call('MGET', 'a', '', 'a') return redis.call('EXISTS', 'w')", b"0"]


@pytest.mark.parametrize("proto", [2, 3])
@pytest.mark.parametrize("mark", [list, mark_proxied, lambda argv: ask_for_reads(argv, V11)])
def test_each_key_that_was_read_is_reported_once(proto, mark):
    reply = Replica(V11).run(*mark(ask_for_reads(SCRIPT, V11)))
    assert report_in(encode(reply, proto)) == Report([b"a", b"", b"w"], b":1\r\n")


def test_an_error_stays_an_error():
    assert isinstance(Replica(V11).run(*ask_for_reads([b"EVAL", b"error('no')", b"0"], V11)), CommandError)


def test_an_older_cluster_neither_asks_nor_reports():
    assert ask_for_reads(SCRIPT, V10) is SCRIPT
    assert Replica(V10).run(*ask_for_reads(SCRIPT, V11)) == 1
