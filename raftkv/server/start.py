"""The lifecycle of a server process, from settings to shutdown.

The HTTP and client ports start listening first, because recovery can be slow and clients need to see its progress. The
log and snapshot are then loaded on a thread (:mod:`raftkv.server.disk.startup`), the node is built from them, and the
ports are handed over to it.
"""

from __future__ import annotations

import asyncio
import gc
import secrets
import signal
import socket
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

import uvloop

from persistence.directory import DataDirectory, to_directory_error
from persistence.errors import PersistenceError
from raftkv.config import Settings
from raftkv.consensus.membership.incarnation import dated_disk_id
from raftkv.consensus.transport.loading import announce_loading
from raftkv.errors import ConfigError, RaftKVError
from raftkv.fast import use_slabs
from raftkv.server.access import AccessControl, load_bootstrap_users
from raftkv.server.client_state import ClientRegistry
from raftkv.server.connections import ClientListener
from raftkv.server.context import has_database
from raftkv.server.disk import EXIT_DISK, REPLY_GRACE_S, RecoveredDisk, exit_if_exhausted, is_disk_error, open_disk
from raftkv.server.memory import GC_GENERATIONS, map_large_blocks, memory_available, use_one_arena, window_bytes
from raftkv.server.monitoring import HttpServer, make_starting_app
from raftkv.server.node import ServerNode
from raftkv.server.process import configure_logs
from raftkv.server.telemetry import AbandonedError, LogFile, Metrics, Progress, logs, report_progress
from raftkv.server.tls import NodeTls
from raftkv.util.clock import Clock, SystemClock
from raftkv.util.paths import exists
from raftkv.util.setting_types import listening_hosts, split_address

if TYPE_CHECKING:
    from raftkv.server.eventual import EventualStorage
    from raftkv.server.grpc import GrpcServer
    from raftkv.server.http_api import Api

EXIT_STOPPED: Final = 0
EXIT_REFUSED: Final = 2


def run(settings: Settings) -> int:
    """Run a node until SIGTERM, SIGINT or a disk failure.

    Return the exit code. If the node cannot start, the reason is written to standard error.
    """
    use_one_arena()
    map_large_blocks(window_bytes(memory_available()))
    use_slabs(True)
    _open_logfile(settings)
    logs.configure(settings.loglevel, settings.logformat)
    gc.set_threshold(*GC_GENERATIONS)
    sys.setswitchinterval(0.0001)  # the log thread must not wait 5 ms for the GIL after its fsync
    try:
        directory = DataDirectory.open(
            str(settings.data_dir),
            node_id=settings.node_id,
            cluster_id=settings.cluster_id,
            new_disk_id=dated_disk_id(secrets.token_hex(8), SystemClock().wall_ms(), joins=settings.join),
        )
    except PersistenceError as error:
        return _refuse(str(error), error)
    try:
        return uvloop.run(_serve(settings, directory))
    except RaftKVError as error:
        return _refuse(error.message, error)
    except PersistenceError as error:
        return _refuse(str(error), error)
    except MemoryError as error:
        return _refuse("out of memory", error)
    except OSError as error:
        return _refuse(_explain(settings, error), error)
    finally:
        directory.close()


def _open_logfile(settings: Settings) -> None:
    if settings.logfile is None:
        return
    try:
        file = LogFile(settings.logfile, settings.logfile_rotation, settings.logfile_bytes, settings.logfile_keep)
    except OSError as error:
        raise ConfigError(
            f"logfile {settings.logfile} cannot be opened: {error.strerror}; name a file that this user may write, or "
            "none for standard error"
        ) from None
    logs.write_to(file)


async def _serve(settings: Settings, directory: DataDirectory) -> int:
    stop = asyncio.Event()
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stop.set)
    clock = SystemClock()
    progress, metrics, clients = Progress(clock.monotonic), Metrics(), ClientRegistry()
    access, bootstrap_users = AccessControl(settings, clock, clients, metrics), load_bootstrap_users(settings)
    configure_logs(settings, access.secrets)
    access.replace_users(bootstrap_users.cached.users | bootstrap_users.initial_users)
    tls = NodeTls(settings, logs.get_logger("raftkv.tls"), clock.monotonic)
    listener = ClientListener(settings, clients, metrics, progress, access, tls.port("clients"))
    proxy_listener = ClientListener(settings, clients, metrics, progress, access, tls.port("clients"), standalone=True)
    http = HttpServer(settings.http_listen, tls.port("http"))
    # The API shares the client port's TLS settings, so it cannot be used to bypass client certificates.
    api_server = HttpServer(
        settings.api_listen, tls.port("clients"), name="api", connections_max=settings.api_max_connections
    )
    grpc = _make_grpc(settings, tls, metrics)
    watchers = [asyncio.create_task(files.watch()) for files in (tls, access.secrets)]
    terminal = sys.stderr if sys.stderr.isatty() else None
    reporter = asyncio.create_task(report_progress(progress, logs.get_logger("raftkv.server"), terminal))
    try:
        await listener.listen()
        if settings.proxy_listen:
            await proxy_listener.listen(settings.proxy_listen)
        await http.start(make_starting_app(settings.node_id, progress))
        api = await _start_api(settings, api_server)
        if grpc is not None:
            await grpc.start()
        peer_address = split_address(settings.peer_listen)
        async with nullcontext() if directory.created else announce_loading(tls.peer_connector(), *peer_address):
            found = await _recover(settings, directory, clock, metrics, progress, stop)
        if found is None:
            return EXIT_STOPPED
        return await _run_node(
            ServerNode(settings, directory, clock, metrics, clients, *found, progress, access, bootstrap_users, tls),
            listener,
            proxy_listener,
            http,
            [front for front in (api, grpc) if front is not None],
            stop,
        )
    finally:
        reporter.cancel()
        for watcher in watchers:
            watcher.cancel()
        listener.close()
        proxy_listener.close()
        await http.stop()
        await api_server.stop()
        if grpc is not None:
            await grpc.stop()


async def _start_api(settings: Settings, server: HttpServer) -> Api | None:
    if not settings.api_listen:
        return None
    from raftkv.server.http_api import Api

    api = Api(settings)
    await server.start(api)
    return api


def _make_grpc(settings: Settings, tls: NodeTls, metrics: Metrics) -> GrpcServer | None:
    if not settings.grpc_listen:
        return None
    try:
        from raftkv.server.grpc import GrpcServer
    except ModuleNotFoundError as error:
        raise ConfigError(
            f"grpc_listen needs the extra grpc ({error}); install it with pip install '.[grpc]' in a clone, or unset grpc_listen"
        ) from None
    return GrpcServer(settings, tls.port("grpc"), metrics)


def _open(
    settings: Settings, directory: DataDirectory, clock: Clock, metrics: Metrics, progress: Progress
) -> tuple[RecoveredDisk, EventualStorage | None]:
    """Load the stored state of the linearizable and the eventual databases."""
    disk = open_disk(settings, directory, clock, metrics, progress)
    if not (settings.eventual or disk.machine.eventual or exists(Path(directory.path, "eventual-log"))):
        return disk, None
    try:
        from raftkv.server.eventual import open_storage

        return disk, open_storage(settings, directory.path, clock.wall_ms)
    except BaseException:
        disk.log.close()
        disk.tier.close()
        raise


async def _recover(
    settings: Settings,
    directory: DataDirectory,
    clock: Clock,
    metrics: Metrics,
    progress: Progress,
    stop: asyncio.Event,
) -> tuple[RecoveredDisk, EventualStorage | None] | None:
    """Run :func:`_open` on a thread. Return None if ``stop`` is set first."""
    loop = asyncio.get_running_loop()
    stopped = asyncio.create_task(stop.wait())
    with ThreadPoolExecutor(1, "recovery") as thread:
        opening = loop.run_in_executor(thread, _open, settings, directory, clock, metrics, progress)
        await asyncio.wait((opening, stopped), return_when=asyncio.FIRST_COMPLETED)
        if stopped.done():
            progress.abandon()
        stopped.cancel()
        try:
            disk, eventual = await opening
        except AbandonedError:
            return None
    if stop.is_set():
        disk.log.close()
        disk.tier.close()
        if eventual is not None:
            eventual.log.close()
        return None
    return disk, eventual


async def _run_node(
    node: ServerNode,
    listener: ClientListener,
    proxy_listener: ClientListener,
    http: HttpServer,
    apis: list[Api | GrpcServer],
    stop: asyncio.Event,
) -> int:
    """Serve until ``stop`` is set or the disk fails, and return the exit code."""
    asyncio.get_running_loop().set_exception_handler(node.supervisor.on_loop_error)
    try:
        await node.start(listener, http)
        proxy_listener.clients_max = listener.clients_max
        proxy_listener.open(node.proxy.accept, partial(has_database, node))
        for api in apis:
            api.node = node
        gc.collect()
        gc.freeze()
        ends = [asyncio.ensure_future(item.wait()) for item in (stop, node.disk_failed)]
        await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
        for end in ends:
            end.cancel()
        if node.disk_failed.is_set():
            await asyncio.sleep(REPLY_GRACE_S)
    finally:
        listener.close()
        proxy_listener.close()
        for api in apis:
            api.node = None
        await node.stop()
    return EXIT_DISK if node.disk_failed.is_set() else EXIT_STOPPED


def _explain(settings: Settings, error: OSError) -> str:
    taken = [
        f"{name} {address}"
        for name, address in (
            ("listen", settings.listen),
            ("peer_listen", settings.peer_listen),
            ("http_listen", settings.http_listen),
            ("proxy_listen", settings.proxy_listen),
        )
        if address and not _can_bind(address)
    ]
    if taken:
        return f"cannot listen on {', '.join(taken)}: in use by another process or not an address of this machine"
    if is_disk_error(error):
        return str(to_directory_error(error, str(settings.data_dir)))
    return f"cannot start: {error}"


def _can_bind(address: str) -> bool:
    host, port = split_address(address)
    try:
        for item in listening_hosts(host):
            with socket.create_server((item, port), family=socket.AF_INET6 if ":" in item else socket.AF_INET):
                pass
    except OSError:
        return False
    return True


def _refuse(message: str, error: BaseException) -> int:
    exit_if_exhausted(error)
    sys.stderr.write(f"raftkv: {message}\n")
    return EXIT_DISK if is_disk_error(error) else EXIT_REFUSED
