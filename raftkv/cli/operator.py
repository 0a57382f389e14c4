"""``raftkv operator``: run the Kubernetes operator, or print the manifest that installs it."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Annotated

import typer

from raftkv import __version__
from raftkv.errors import ConfigError

app = typer.Typer(invoke_without_command=True)

Watched = Annotated[
    str, typer.Option("--namespace", help="Manage only this namespace. Default: all.", show_default=False)
]


@contextmanager
def _extra() -> Iterator[None]:
    try:
        yield
    except ModuleNotFoundError as error:
        raise ConfigError(
            f"the operator needs the extra operator ({error}); install it with pip install '.[operator]' in a clone"
        ) from None


@app.callback()
def operator(
    invocation: typer.Context,
    namespace: Watched = "",
    context: Annotated[
        str, typer.Option("--context", help="Outside a pod: the context of the kubeconfig to use.", show_default=False)
    ] = "",
    interval_s: Annotated[float, typer.Option("--interval", min=0.5, max=5, help="Seconds between passes.")] = 2.0,
    metrics_port: Annotated[
        int, typer.Option("--metrics-port", min=0, max=65535, help="Port of /metrics; 0: off.")
    ] = 0,
) -> None:
    """Run the Kubernetes operator, which manages RaftkvCluster and RaftkvBackup resources.

    It must be able to reach pod IPs. See docs/operations/operator.md.
    """
    if invocation.invoked_subcommand:
        return
    with _extra():
        from raftkv.operator.controller import run
    logging.basicConfig(format="%(asctime)s %(levelname)s %(message)s")
    logging.getLogger("raftkv.operator").setLevel(logging.INFO)
    run(context, namespace, interval_s, metrics_port)


@app.command()
def manifest(
    image: Annotated[str, typer.Option("--image", help="The operator's image.")] = f"raftkv:{__version__}",
    install_in: Annotated[str, typer.Option("--install-in", help="The operator's own namespace.")] = "raftkv-operator",
    namespace: Watched = "",
) -> None:
    """Print the manifest that installs the operator."""
    with _extra():
        from raftkv.operator.manifest import render
    print(render(image, install_in, namespace), end="")
