"""Blocked pops of a proxy that stops without closing its connections."""

from __future__ import annotations

import pytest

from chaos.cluster import wait_until
from raftkv.admin.resp import encode


def wait_blocked(connection, count):
    wait_until(lambda: f"blocked_clients:{count}" in str(connection.request("INFO", "clients")), f"{count} are blocked")


@pytest.mark.parametrize("proto", [2, 3])
def test_a_hung_proxy_gets_no_element_until_it_resumes(sharded, proxy, other, proto):
    queue = sharded.key_in(1).encode()
    proxy.request("HELLO", proto)
    proxy.send(encode(("BLPOP", queue, 0)))
    wait_blocked(other, 1)
    sharded[0].pause(0)
    try:
        wait_blocked(other, 0)
        other.request("RPUSH", queue, "job")
        assert other.request("LLEN", queue) == 1
    finally:
        sharded[0].resume(0)
    assert proxy.read() == [queue, b"job"]


def test_the_client_of_a_healthy_proxy_keeps_its_place(sharded, proxy, other):
    queue = sharded.key_in(1).encode()
    proxy.send(encode(("BLPOP", queue, 0)))
    wait_blocked(other, 1)
    with sharded.connect(1) as second:
        second.send(encode(("BLPOP", queue, 0)))
        wait_blocked(other, 2)
        assert other.request("BLPOP", sharded.key_in(1, "idle"), "1.5") is None  # longer than the limit of silence
        other.request("RPUSH", queue, "first", "second")
        assert (proxy.read()[1], second.read()[1]) == (b"first", b"second")
