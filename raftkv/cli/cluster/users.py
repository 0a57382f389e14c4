"""``raftkv user``: manage users with a role and a password. Finer rules need ACL SETUSER."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Annotated, Any

import typer

from raftkv.admin.connection import Connection
from raftkv.admin.endpoint import Endpoint
from raftkv.cli.failures import fail
from raftkv.cli.options import connects
from raftkv.errors import RaftKVError

app = typer.Typer(help="Add, remove and list the users of a cluster, and change their passwords.", no_args_is_help=True)

Name = Annotated[str, typer.Argument(metavar="NAME", help="Name of the user.", show_default=False)]
Generate = Annotated[bool, typer.Option("--generate", help="Generate a random password and print it.")]


# ------------------------------------------------------------------ operations
def add_user(connection: Connection, name: str | bytes, password: str | bytes, role: str | bytes) -> None:
    """Create a user. Raises RaftKVError on failure, including if the user already exists."""
    if connection.request("ACL", "GETUSER", os.fsencode(name)) is not None:
        raise RaftKVError(f"user {os.fsdecode(name)} already exists: change the password, or remove the user first")
    connection.request(
        "ACL", "SETUSER", os.fsencode(name), "reset", "on", _rule(password), b"role:" + os.fsencode(role)
    )


def delete_user(connection: Connection, name: str | bytes) -> None:
    """Delete a user. Raises RaftKVError on failure, including if the user does not exist."""
    if not connection.request("ACL", "DELUSER", os.fsencode(name)):
        raise _no_such_user(name)


def set_password(connection: Connection, name: str | bytes, password: str | bytes) -> None:
    """Replace all of a user's passwords with ``password``. Raises RaftKVError."""
    if connection.request("ACL", "GETUSER", os.fsencode(name)) is None:
        raise _no_such_user(name)
    connection.request("ACL", "SETUSER", os.fsencode(name), "resetpass", _rule(password))


def list_users(connection: Connection) -> list[dict[str, str]]:
    """Return each user's ``name``, ``state`` (on, off), ``passwords`` (a count, or "any") and ``role`` (or rules)."""
    from raftkv.access.roles import ROLES
    from raftkv.access.rules import format_selector

    roles = {format_selector(selector): name for name, selector in ROLES.items()}
    lines: Any = connection.request("ACL", "LIST")
    found = []
    for line in lines:
        _, name, state, *words = line.split(b" ")
        rules = b" ".join(word for word in words if word != b"nopass" and not word.startswith(b"#"))
        passwords = "any" if b"nopass" in words else str(sum(word.startswith(b"#") for word in words))
        role = roles.get(rules) or rules.decode(errors="backslashreplace")
        found.append({"name": name.decode(), "state": state.decode(), "passwords": passwords, "role": role})
    return found


def _rule(password: str | bytes) -> bytes:
    if not password:
        raise RaftKVError("the password is empty: type one, pass it on standard input, or use --generate")
    return b">" + os.fsencode(password)


def _no_such_user(name: str | bytes) -> RaftKVError:
    return RaftKVError(f"there is no user {os.fsdecode(name)}; raftkv user ls lists the users")


# ------------------------------------------------------------------ the command line
@contextmanager
def _connected(endpoint: Endpoint) -> Iterator[Connection]:
    connection = endpoint.connect()
    try:
        with connection:
            yield connection
    except RaftKVError as error:
        fail("user", error)
    except OSError as error:
        fail("user", f"{endpoint.address}: {error.strerror or error}")


def _new_password(connection: Connection, *, generate: bool) -> bytes:
    """Generate a password, prompt for one, or read one from standard input.

    Passwords are never taken from the command line, which other users of the machine can see.
    """
    from raftkv.util.text_encoding import Utf8Stream

    if generate:
        generated: Any = connection.request("ACL", "GENPASS")
        print(generated.decode())  # print first: the change takes effect even if it fails with PARTIAL
        return bytes(generated)
    if sys.stdin.isatty():
        return os.fsencode(typer.prompt("New password", hide_input=True, confirmation_prompt=True, err=True))
    stream = Utf8Stream()
    return (stream.feed(sys.stdin.buffer.read()) + stream.feed(b"")).removesuffix(b"\n").removesuffix(b"\r")


@app.command("add")
@connects
def _add(
    endpoint: Endpoint,
    name: Name,
    role: Annotated[str, typer.Option("--role", help="admin, readwrite or readonly.")] = "readwrite",
    generate: Generate = False,
) -> None:
    """Add a user. The password is prompted for, or read from standard input."""
    with _connected(endpoint) as connection:
        add_user(connection, name, _new_password(connection, generate=generate), role)
        print(f"added the user {name} with the role {role}", file=sys.stderr)
        if not endpoint.password and connection.call("ACL", "WHOAMI") == b"default":
            print(
                "clients without a password are still accepted; to stop that: ACL SETUSER default off", file=sys.stderr
            )


@app.command("del")
@connects
def _del(endpoint: Endpoint, name: Name) -> None:
    """Remove a user and close the user's connections on all nodes."""
    with _connected(endpoint) as connection:
        delete_user(connection, name)
    print(f"{name} is removed", file=sys.stderr)


@app.command("passwd")
@connects
def _passwd(
    endpoint: Endpoint,
    name: Name,
    generate: Generate = False,
) -> None:
    """Replace a user's passwords with a new one, prompted for or read from standard input. Connections stay open."""
    with _connected(endpoint) as connection:
        set_password(connection, name, _new_password(connection, generate=generate))
    print(f"{name} has a new password", file=sys.stderr)


@app.command("ls")
@connects
def _ls(
    endpoint: Endpoint,
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON.")] = False,
) -> None:
    """List the users, with their roles or rules."""
    from raftkv.cli.tables import table

    with _connected(endpoint) as connection:
        found = list_users(connection)
    print(json.dumps(found) if as_json else table(list(found[0]), [list(item.values()) for item in found]))
