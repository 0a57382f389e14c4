"""The TLS options shared by all commands that connect to a node, named as in redis-cli."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Annotated, Any, Final

import typer

from raftkv.admin import tls

_OPTIONS: Final[dict[str, tuple[bool | str, str]]] = {
    "tls": (False, "Connect with TLS; implied by each of the options below."),
    "cacert": ("", "CA certificates to trust instead of the system's."),
    "cert": ("", "Certificate of this client."),
    "key": ("", "Private key for --cert."),
    "insecure": (False, "Do not verify the node's certificate."),
}


def connects(command: Callable[..., None]) -> Callable[..., None]:
    """Add the TLS options to ``command``. They apply to every connection that the command makes."""

    def call(**given: Any) -> None:
        with tls.override(**{name: value for name in _OPTIONS if (value := given.pop(f"tls_{name}"))}):
            tls.context()  # report an unusable file once, before the command starts
            command(**given)

    parameters = [*inspect.signature(command, eval_str=True).parameters.values(), *map(_parameter, _OPTIONS)]
    call.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]  # what inspect.signature reads
    call.__annotations__ = {parameter.name: parameter.annotation for parameter in parameters}
    call.__doc__ = command.__doc__
    return call


def _parameter(name: str) -> inspect.Parameter:
    default, meaning = _OPTIONS[name]
    kind: Any = type(default)
    option = typer.Option(
        f"--{name}",
        help=meaning,
        envvar=tls.PREFIX + name.upper(),
        rich_help_panel="TLS",
        show_default=False,
        metavar="FILE" if kind is str else None,
    )
    return inspect.Parameter(
        f"tls_{name}", inspect.Parameter.KEYWORD_ONLY, default=default, annotation=Annotated[kind, option]
    )
