"""The ``raftkv toxiproxy`` process: creates the proxies of a config file, serves the API and shuts down cleanly."""

from __future__ import annotations

import asyncio
import logging
import signal
from pathlib import Path

import uvloop
from aiohttp import web

from chaos.toxiproxy.api import Api, ApiError, ProxyBody, decode_body
from raftkv.errors import ConfigError
from raftkv.util.setting_types import join_address
from raftkv.util.text_encoding import read_text


def run(host: str, port: int, config: Path | None, seed: int) -> None:
    """Serve until SIGTERM or Ctrl-C. Raise ConfigError if the server cannot start."""
    logging.basicConfig(format="%(asctime)s %(levelname)s %(message)s")
    bodies = [] if config is None else _read(config)
    try:
        uvloop.run(_serve(host, port, bodies, seed))
    except ApiError as error:
        msg = f"{config}: {error.message}"
        raise ConfigError(msg) from None


def _read(config: Path) -> list[ProxyBody]:
    try:
        return decode_body(read_text(config), list[ProxyBody])
    except OSError as error:
        msg = f"cannot read {config}: {error.strerror or error}"
        raise ConfigError(msg) from None
    except ValueError as error:
        msg = f'{config} is not a JSON list of proxies, such as [{{"name": "db", "listen": "127.0.0.1:7000", "upstream": "127.0.0.1:7379"}}]: {error}'
        raise ConfigError(msg) from None


async def _serve(host: str, port: int, bodies: list[ProxyBody], seed: int) -> None:
    ended = asyncio.Event()
    for item in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(item, ended.set)
    api = Api(seed)
    await api.populate(bodies)
    runner = web.AppRunner(api.application(), access_log=None)
    await runner.setup()
    try:
        await web.TCPSite(runner, host, port).start()
    except OSError as error:
        msg = f"cannot listen on {join_address(host, port)}: {error.strerror or error}; try another --port or --host"
        raise ConfigError(msg) from None
    where = join_address(*runner.addresses[0][:2])
    print(f"toxiproxy listens on http://{where}, seed {seed}, {len(api.proxies)} proxies", flush=True)
    await ended.wait()
    for proxy in api.proxies.values():
        proxy.stop()
    await runner.cleanup()
