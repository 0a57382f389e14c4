"""A permission that is withdrawn while the proxy waits for a shard does not leave a client with a stream of messages."""

from __future__ import annotations

from contextlib import suppress

import pytest

from chaos.cluster import wait_until
from raftkv.admin.resp import encode


@pytest.mark.parametrize("command", ["SSUBSCRIBE {far}", "PSUBSCRIBE __key*", "CLIENT TRACKING ON BCAST"])
def test_the_command_is_checked_again_after_the_wait(make_sharded, command):
    sharded = make_sharded(2, proxy=True, fsync="no", request_timeout_ms=20_000)
    words = command.format(far=sharded.key_in(1)).split()
    with sharded.connect_proxy() as client, sharded.connect() as admin, sharded.connect(1) as far:
        admin.request("ACL", "SETUSER", "app", "on", "nopass", "+@all", "&*")
        client.request("AUTH", "app", "any")
        far.request("CLIENT", "PAUSE", 60_000)
        client.send(encode(words))
        wait_until(lambda: b"user=app" in far.request("CLIENT", "LIST"), "the proxy waits for shard 1")
        admin.request("ACL", "SETUSER", "app", "resetchannels", "-@all")
        far.request("CLIENT", "UNPAUSE")
        with suppress(ConnectionError):  # tracking may have begun before the change, which then closes the connection
            assert str(client.read()).startswith("NOPERM")
