"""Declares the command-line options of ``raftkv toxiproxy``.

This is a separate module so that ``raftkv --help`` does not have to import the proxy server.
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer


def toxiproxy(
    host: Annotated[
        str, typer.Option("--host", help="Address of the API. Anyone who can reach it can open ports on this machine.")
    ] = ("localhost"),
    port: Annotated[int, typer.Option("--port", min=0, max=65535, help="Port of the API; 0 picks a free port.")] = 8474,
    config: Annotated[
        Path | None, typer.Option("--config", metavar="FILE", help="JSON list of proxies to create at startup.")
    ] = None,
    seed: Annotated[
        int | None,
        typer.Option("--seed", help="Random seed for toxicity and jitter. By default a seed is chosen and printed."),
    ] = None,
) -> None:
    """Run TCP proxies that inject network faults: latency, bandwidth limits, partitions and broken connections.

    The server implements the HTTP API of Shopify's toxiproxy, so existing toxiproxy clients work with it.
    """
    from secrets import randbelow

    from chaos.toxiproxy.server import run

    run(host, port, config, randbelow(2**31) if seed is None else seed)
