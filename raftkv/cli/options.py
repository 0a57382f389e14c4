"""Connection options shared by several commands: the node's address and the credentials."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from enum import StrEnum
from typing import Annotated, Any, Final, NoReturn

import typer

from raftkv.admin import tls_options
from raftkv.admin.endpoint import START_S, TIMEOUT_S, ConnectError, Endpoint
from raftkv.cli.failures import fail
from raftkv.errors import AuthError
from raftkv.util.setting_types import PORT_MAX, Integer, split_address

DEFAULT_PORT: Final = 7379
TIMEOUT_S_MAX: Final = 86_400.0


class OutputFormat(StrEnum):
    """The values of ``--format``."""

    RAW = "raw"
    JSON = "json"
    TABLE = "table"
    PRETTY = "pretty"


def _port(given: str | int) -> int:
    if str(given).startswith("tcp://"):  # ignore the RAFTKV_PORT that Kubernetes sets for a Service named raftkv
        return DEFAULT_PORT
    try:
        return Integer(1, PORT_MAX).read(given)
    except ValueError:
        raise typer.BadParameter(f"'{given}' is not a number from 1 to {PORT_MAX}") from None


Database = Annotated[str, typer.Option("--db", "-n", help="Number or name of a database.")]


def _parameter(name: str, kind: Any, default: object, *flags: str, **details: Any) -> inspect.Parameter:
    option = typer.Option(*flags, rich_help_panel="Connection", show_default=bool(default), **details)
    return inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=default, annotation=Annotated[kind, option])


def _parameters(alias: str, *, retries: bool) -> list[inspect.Parameter]:
    waits = "Seconds to wait for the node" + (" to start, and for a leader." if retries else ".")
    addresses = filter(None, ["--address", alias])
    passwords = ["REDISCLI_AUTH", "RAFTKV_PASSWORD"]
    return [
        _parameter("node_address", str, "", *addresses, metavar="HOST:PORT", help="Any node; overrides -h and -p."),
        _parameter(
            "node_host",
            str,
            "127.0.0.1",
            "--host",
            "-h",
            envvar="RAFTKV_HOST",
            metavar="HOST[:PORT]",
            help="Host of any node.",
        ),
        _parameter(
            "node_port",
            int,
            DEFAULT_PORT,
            "--port",
            "-p",
            envvar="RAFTKV_PORT",
            parser=_port,
            metavar="PORT",
            help="Port of that node.",
        ),
        _parameter("node_user", str, "", "--user", envvar="RAFTKV_USER", help="User, if not the default one."),
        _parameter("node_password", str, "", "--pass", "--password", "-a", envvar=passwords, help="Password."),
        _parameter("node_timeout", float, START_S if retries else TIMEOUT_S, "--timeout", help=waits),
    ]


def is_flag(context: typer.Context, name: str) -> bool:
    """Return whether the parameter was given on the command line."""
    source = context.get_parameter_source(name)
    return source is not None and source.name == "COMMANDLINE"


def _fail(context: typer.Context, message: str) -> NoReturn:
    fail(str(context.find_root().invoked_subcommand), message)


def _host_and_port(context: typer.Context, alias: str, address: str, host: str, port: int) -> tuple[str, int]:
    """Resolve the host and port from the options. A flag takes precedence over an environment variable."""
    try:
        if address:
            return split_address(address)
        if host.count(":") != 1 and "]:" not in host:
            return host.removeprefix("[").removesuffix("]"), port
        host, own_port = split_address(host)
    except ValueError as error:
        if address and alias:  # a malformed --to or --from has always had exit code 1
            _fail(context, str(error))
        raise typer.BadParameter(str(error), param_hint="--address" if address else "--host") from None
    if not is_flag(context, "node_port"):
        return host, own_port
    if is_flag(context, "node_host") and own_port != port:
        raise typer.BadParameter(f"--host specifies port {own_port}, not {port}", param_hint="--port")
    return host, port


def connects(command: Callable[..., None], *, alias: str = "", retries: bool = False) -> Callable[..., None]:
    """Add the connection options, such as ``--address``, to the CLI function ``command``. The function receives their
    values in one ``endpoint`` argument. A connection or authentication error from the function is printed as a message.

    ``alias`` is another name for ``--address``. With ``retries``, the command waits for a node that is starting.
    """
    own = inspect.signature(command, eval_str=True).parameters

    def call(**given: Any) -> None:
        context = given["context"] if "context" in own else given.pop("context")
        host, port = _host_and_port(
            context, alias, *(given.pop(f"node_{name}") for name in ("address", "host", "port"))
        )
        if not (timeout := min(given.pop("node_timeout"), TIMEOUT_S_MAX)) > 0:
            raise typer.BadParameter("must be more than 0 seconds", param_hint="--timeout")
        endpoint = Endpoint(host, port, given.pop("node_user"), given.pop("node_password"), timeout, retries)
        try:
            command(endpoint=endpoint, **given)
        except (ConnectError, AuthError) as error:
            _fail(context, str(getattr(error, "message", error)))

    parameters = [
        inspect.Parameter("context", inspect.Parameter.KEYWORD_ONLY, annotation=typer.Context),
        *(item.replace(kind=item.KEYWORD_ONLY) for name, item in own.items() if name not in {"context", "endpoint"}),
        *_parameters(alias, retries=retries),
    ]
    call.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]  # what inspect.signature reads
    call.__annotations__ = {parameter.name: parameter.annotation for parameter in parameters}
    call.__doc__ = command.__doc__
    return tls_options.connects(call)
