"""The handshake of tunnels, over loopback."""

from __future__ import annotations

import asyncio
from functools import partial
from types import SimpleNamespace

import pytest

from raftkv.access.users import User
from raftkv.consensus.transport.addresses import AddressBook
from raftkv.consensus.transport.handshake import HandshakeError, pack_message
from raftkv.consensus.transport.proofs import Proofs
from raftkv.consensus.transport.tunnels import TUNNEL_MAGIC, TunnelError, Tunnels, TunnelTarget
from raftkv.server.connections import relay_of
from raftkv.util.secret_files import RotatingSecret


@pytest.mark.parametrize(
    ("secret", "node", "says"),
    [("other", "n2", "peer secret differs"), ("s", "n3", "belongs to node 'n2'"), ("s", "n2", "know this user")],
)
def test_refusals(secret, node, says):
    acceptor = Tunnels("c", "n2", Proofs(RotatingSecret(("s",))), AddressBook())
    acceptor.serve = partial(relay_of, SimpleNamespace(access=SimpleNamespace(effective_user=lambda _: User())))

    async def accept(reader, writer):
        try:
            assert await reader.readexactly(len(TUNNEL_MAGIC)) == TUNNEL_MAGIC
            await acceptor.accept(reader, writer)
        except HandshakeError as error:
            writer.write(pack_message({"error": error.message}))
        except asyncio.IncompleteReadError:
            pass
        finally:
            writer.close()

    async def play():
        async with await asyncio.start_server(accept, "127.0.0.1", 0) as server:
            target = TunnelTarget("c", node, f"127.0.0.1:{server.sockets[0].getsockname()[1]}")
            with pytest.raises(TunnelError, match=says):
                await Tunnels("c", "n1", Proofs(RotatingSecret((secret,))), AddressBook()).open(
                    target, {"user": "nobody"}
                )

    asyncio.run(play())
