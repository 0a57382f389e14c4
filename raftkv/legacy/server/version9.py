"""A shard before requests could span shards, and before the proxy had sessions."""

from __future__ import annotations

from raftkv.commands.registry import Argv
from raftkv.commands.routing import Routing
from raftkv.commands.search.pipeline.execution import PARTIAL
from raftkv.errors import CommandError
from raftkv.legacy import replaces
from raftkv.machine.batch import TICK, Group
from raftkv.machine.shards.directory import Directory
from raftkv.protocol.replies import Reply
from raftkv.server.catalog.control import CatalogControl
from raftkv.server.catalog.scripts import ScriptSharing
from raftkv.server.proxy import receiver, spanning
from raftkv.server.proxy.connection import ProxyDispatcher
from raftkv.server.proxy.context import Sender
from raftkv.server.proxy.router import Router
from raftkv.server.shards.coordinator import Coordinator
from raftkv.server.shards.transactions.messages import too_old
from raftkv.server.shards.transactions.participant import Participant
from raftkv.versions import V10


@replaces(Participant._check_version)
async def _check_version(participant: Participant, _version: int) -> None:
    replica = participant._replica
    await replica.commit_group(Group(TICK, 0, 0, b""))  # an entry raises the version if the members allow
    if replica.machine.cluster_version < V10:
        raise too_old(replica.state.number or 0)


@replaces(Coordinator._with_incarnations)
def _without_incarnations(_coordinator: Coordinator, directory: Directory, _version: int) -> Directory:
    return directory


@replaces(CatalogControl._may_keep_history)
async def _no_history(*_args: object) -> bool:
    return False


@replaces(ScriptSharing._log_script)
async def _refuse_script(*_args: object) -> None:
    raise CommandError("copying a script needs cluster version 10; upgrade the nodes of this shard")


@replaces(receiver.UpstreamReceiver._start_upkeep, receiver._mark_scripts)
def _ignore(*_args: object, **_options: object) -> bool:
    """These parts of the proxy's context had no effect."""
    return False


@replaces(ProxyDispatcher._are_watches_coordinated)
def _are_watches_coordinated(dispatcher: ProxyDispatcher, _version: int) -> bool:
    """The coordinator could not check the keys that were watched before the cluster was sharded."""
    return bool(dispatcher.client.watch_shards)


@replaces(spanning._search)
async def _search(_routing: Routing, router: Router, sender: Sender, argv: Argv, _version: int) -> Reply:
    from raftkv.legacy.version9.search import request, results  # takes a while to import

    query, options = request.parse_request(argv)
    parts = await spanning._read_all_slots(router, sender, [*argv, PARTIAL])
    return results.merge([*parts.values()], query, options)
