"""CLIENT TRACKING, CACHING, GETREDIR, TRACKINGINFO: client-side caching (:mod:`raftkv.server.tracking`)."""

from __future__ import annotations

from functools import partial
from typing import Final

from raftkv.commands.args import parse_int
from raftkv.commands.registry import Argv, command
from raftkv.errors import CommandError
from raftkv.protocol.replies import OK, Reply, SetReply
from raftkv.server.client_state import ClientRegistry, TrackingOptions
from raftkv.server.commands.common import on_off
from raftkv.server.context import ServerContext

_WORDS: Final = {b"BCAST": "broadcast", b"OPTIN": "opt_in", b"OPTOUT": "opt_out", b"NOLOOP": "no_loop"}
_tracking_command = partial(command, flags="noscript loading stale", group="connection", scope="server")


def _options(words: Argv, clients: ClientRegistry) -> TrackingOptions:
    options = TrackingOptions()
    at = 0
    while at < len(words):
        word, more = words[at].upper(), at + 1 < len(words)
        if word == b"REDIRECT" and more:
            if options.redirect:
                raise CommandError("A client can only redirect to a single other client")
            options.redirect = parse_int(words[at + 1])
            if clients.get(options.redirect) is None:
                raise CommandError("The client ID you want redirect to does not exist")
            at += 1
        elif word == b"PREFIX" and more:
            options.prefixes.append(words[at + 1])
            at += 1
        elif word in _WORDS:
            setattr(options, _WORDS[word], True)
        else:
            raise CommandError("syntax error")
        at += 1
    return options


def _check(options: TrackingOptions, known: list[bytes]) -> None:
    if options.prefixes and not options.broadcast:
        raise CommandError("PREFIX option requires BCAST mode to be enabled")
    if options.opt_in and options.opt_out:
        raise CommandError("You can't specify both OPTIN mode and OPTOUT mode")
    if options.broadcast and (options.opt_in or options.opt_out):
        raise CommandError("OPTIN and OPTOUT are not compatible with BCAST")
    for position, prefix in enumerate(options.prefixes):
        for others, what in ((known, "an existing"), (options.prefixes[position + 1 :], "another provided")):
            for other in others:
                if prefix.startswith(other) or other.startswith(prefix):
                    one, two = (text.decode("utf-8", "replace") for text in (prefix, other))
                    raise CommandError(
                        f"Prefix '{one}' overlaps with {what} prefix '{two}'. Prefixes for a single client must not overlap."
                    )


@_tracking_command(
    "CLIENT TRACKING",
    arity=-3,
    since="6.0.0",
    syntax="<ON | OFF> [REDIRECT client-id] [PREFIX prefix [PREFIX prefix ...]] [BCAST] [OPTIN] [OPTOUT] [NOLOOP]",
    summary="Send invalidations when keys that this connection has read change. NOLOOP leaves out its own changes.",
)
def client_tracking(context: ServerContext, argv: Argv) -> Reply:
    client = context.client
    options = _options(argv[3:], context.node.clients)
    if on_off(argv[2]):
        _check(options, [] if client.tracking is None else client.tracking.prefixes)
        context.node.tracking.start(client, options)
    else:
        context.node.tracking.stop(client)
    return OK


@_tracking_command(
    "CLIENT CACHING",
    arity=3,
    since="6.0.0",
    syntax="<YES | NO>",
    summary="In OPTIN or OPTOUT mode, choose whether the keys that the next command reads are tracked.",
)
def client_caching(context: ServerContext, argv: Argv) -> Reply:
    options, word = context.client.tracking, argv[2].upper()
    if options is None or not (options.opt_in or options.opt_out):
        raise CommandError(
            "CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or OPTOUT mode enabled"
        )
    if word not in {b"YES", b"NO"}:
        raise CommandError("syntax error")
    if word == b"YES" and not options.opt_in:
        raise CommandError("CLIENT CACHING YES is only valid when tracking is enabled in OPTIN mode.")
    if word == b"NO" and not options.opt_out:
        raise CommandError("CLIENT CACHING NO is only valid when tracking is enabled in OPTOUT mode.")
    options.caching = word == b"YES"
    return OK


@_tracking_command(
    "CLIENT GETREDIR",
    arity=2,
    since="6.0.0",
    summary="Return the id of the connection that receives invalidations: 0 for this one, -1 if tracking is off.",
)
def client_getredir(context: ServerContext, _argv: Argv) -> Reply:
    options = context.client.tracking
    return -1 if options is None else options.redirect


@_tracking_command(
    "CLIENT TRACKINGINFO",
    arity=2,
    since="6.2.0",
    summary="Return this connection's client-side caching options.",
)
def client_trackinginfo(context: ServerContext, _argv: Argv) -> Reply:
    options = context.client.tracking
    if options is None:
        return {b"flags": SetReply([b"off"]), b"redirect": -1, b"prefixes": []}
    flags = {
        b"on": True,
        b"bcast": options.broadcast,
        b"optin": options.opt_in,
        b"caching-yes": options.caching is True,
        b"optout": options.opt_out,
        b"caching-no": options.caching is False,
        b"noloop": options.no_loop,
        b"broken_redirect": bool(options.redirect) and context.node.clients.get(options.redirect) is None,
    }
    return {
        b"flags": SetReply([name for name, holds in flags.items() if holds]),
        b"redirect": options.redirect,
        b"prefixes": options.prefixes,
    }
