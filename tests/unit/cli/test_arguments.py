"""Command-line argument parsing: chained commands, the verbs of ``ctl``, and the node's address."""

from __future__ import annotations

import pytest
import typer
from hypothesis import given
from hypothesis import strategies as st
from typer.testing import CliRunner

from raftkv.cli.options import connects
from raftkv.cli.shell import chaining, verbs
from raftkv.client.base import options_of
from raftkv.errors import ConfigError

NAMES = st.sampled_from(sorted(chaining.ARGUMENTS))


@pytest.mark.extended
@given(st.lists(st.tuples(NAMES, NAMES | st.text(), NAMES | st.text()), min_size=1))
def test_chained_commands_round_trip_whatever_their_arguments(drawn):
    commands = [list(item[: 1 + chaining.ARGUMENTS[item[0]]]) for item in drawn]
    assert chaining.split([word for command in commands for word in command]) == commands


@pytest.mark.parametrize("line", ["set k v get", "SET k v GET NX", "set k v get ex 5", "ping ping", "exists a get b"])
def test_a_valid_single_command_is_not_split(line):
    assert chaining.is_single_command(line.split())


@pytest.mark.parametrize("line", ["rpush l get a", "set k then flushall", "set a 1 set b", "get a b get c"])
def test_nothing_is_split_unless_all_parts_are_whole(line):
    assert chaining.split(line.split()) is None


@pytest.mark.parametrize(
    ("line", "arguments", "database"),
    [
        ("lpop q 2", "q", "2"),
        ("GET k --db x", "k", "x"),
        ("mdel a b", "a b", "0"),
        ("mdel a b --db=x", "a b", "x"),
        ("put k --db", "k --db", "0"),
        ("lrange q 0 -1", "q 0 -1", "0"),
        ("passwd u --db=x", "u --db=x", "0"),
    ],
)
def test_the_database_of_a_verb(line, arguments, database):
    assert verbs.parse(line.split(), "0")[1:] == (arguments.split(), database)


@pytest.mark.parametrize(
    "line", ["put k", "del a b c", "mdel --db 1 a", "mdel a --db", "mdel --db 1", "stats 1", "putt"]
)
def test_invalid_arguments_get_a_usage_message(line):
    with pytest.raises(ConfigError, match=r"usage: raftkv ctl|did you mean put\?"):
        verbs.parse(line.split(), "0")


@pytest.mark.parametrize(
    ("value", "code", "shown"), [("12", 0, "12"), ("tcp://127.0.0.1:1", 0, "7379"), ("x", 2, "'x'")]
)
def test_the_port_from_the_environment_but_not_that_of_kubernetes(value, code, shown):
    app = typer.Typer()

    @app.command()
    @connects
    def show(endpoint):
        typer.echo(endpoint.port)

    done = CliRunner().invoke(app, env={"RAFTKV_PORT": value})
    assert (done.exit_code, shown in done.output) == (code, True)


def test_a_client_takes_a_list_or_host_and_port():
    assert options_of(None, {}).nodes == ("127.0.0.1:7379",)
    assert options_of(None, {"host": "::1", "port": 5}).nodes == ("[::1]:5",)
    for nodes, more in ((["a:1"], {"port": 2}), ("a:1", {}), ([], {})):
        with pytest.raises(ValueError, match="nodes: give"):
            options_of(nodes, more)
