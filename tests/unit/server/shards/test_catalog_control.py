"""The catalog's requests between shards."""

from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock

import msgspec
import pytest

from raftkv.access.scripts import with_creator
from raftkv.machine.catalog import Run
from raftkv.protocol.replies import Raw
from raftkv.server.catalog import CatalogControl
from raftkv.server.shards import Task


def test_a_follower_of_shard_0_can_send_the_reply_that_its_leader_has_encoded():
    async def commit_group(_group):
        return Raw(b"+OK\r\n")

    follower, sent = SimpleNamespace(_commit=commit_group), []
    steps = CatalogControl._serve_run(follower, Run(0, [b"SCRIPT", b"FLUSH"]))
    Task(None, steps, lambda reply, _error: sent.append(msgspec.msgpack.encode(reply)))
    assert msgspec.msgpack.decode(*sent) == b"+OK\r\n"


@pytest.mark.parametrize(("is_upgraded", "user"), [(True, "ada"), (False, "")])
def test_a_hook_names_its_user_only_if_every_shard_can_copy_that(is_upgraded, user):
    control = MagicMock(_can_copy=AsyncMock(return_value=is_upgraded), _commit=AsyncMock(return_value=1))
    argv = b"HOOK.ADD h k AFTER f".split()
    Task(None, CatalogControl._serve_run(control, Run(0, with_creator(argv, "ada"))), lambda *_: None)
    control._commit.assert_awaited_once_with(Run(0, with_creator(argv, user)))
