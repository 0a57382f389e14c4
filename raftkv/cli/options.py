"""Options that several commands have: where a node is, and as whom to ask it."""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated

import typer

from raftkv.config_values import PORT_MAX, Integer


class OutputFormat(StrEnum):
    """What ``--format`` takes."""

    RAW = "raw"
    JSON = "json"
    TABLE = "table"
    PRETTY = "pretty"


def _port(given: str | int) -> int:
    if str(given).startswith("tcp://"):  # RAFTKV_PORT as Kubernetes sets it for a Service called raftkv: not for us
        return 7379
    try:
        return Integer(1, PORT_MAX).read(given)
    except ValueError:
        raise typer.BadParameter(f"'{given}' is not a number from 1 to {PORT_MAX}") from None


Port = Annotated[
    int, typer.Option("--port", "-p", envvar="RAFTKV_PORT", parser=_port, metavar="PORT", help="Port of any node.")
]
Database = Annotated[str, typer.Option("--db", "-n", help="Number or name of a database.")]
Host = Annotated[str, typer.Option("--host", "-h", envvar="RAFTKV_HOST", help="Host of any node.")]
Password = Annotated[
    str, typer.Option("--pass", "-a", envvar=["REDISCLI_AUTH", "RAFTKV_PASSWORD"], help="Password.", show_default=False)
]
User = Annotated[
    str, typer.Option("--user", envvar="RAFTKV_USER", help="User, if not the default one.", show_default=False)
]
