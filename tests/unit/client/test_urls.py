"""Connection URLs."""

from __future__ import annotations

from dataclasses import fields

import pytest

from raftkv.client import AsyncRaftKV, BoltClient, DiskDB, RaftKV, ResponseError, VoltClient
from raftkv.client.policy import Options
from raftkv.client.urls import QUERY_OPTIONS, parse_url


@pytest.mark.parametrize(
    ("url", "nodes", "options"),
    [
        ("raftkv://a", ["a:7379"], {}),
        ("redis://a/", ["a:6379"], {}),
        ("raftkv://a:1,b,[::1]:3/2", ["a:1", "b:7379", "[::1]:3"], {"db": 2}),
        ("rediss://:p%40%2F@a:1/carts", ["a:1"], {"password": "p@/", "db": "carts", "ssl": True}),
        ("raftkvs://u:p:@q@a", ["a:7379"], {"username": "u", "password": "p:@q", "ssl": True}),
        (
            "raftkv://a/1?db=2&reads=bounded+5&deadline_s=1.5",
            ["a:7379"],
            {"db": 2, "reads": "bounded 5", "deadline_s": 1.5},
        ),
        ("raftkv://a?decode_responses=False", ["a:7379"], {"decode_responses": False}),
    ],
)
def test_parsing(url, nodes, options):
    assert parse_url(url, {}) == (nodes, options)


@pytest.mark.parametrize(
    "url",
    [
        "secret:1",
        "unix:///secret",
        "raftkv://:secret@",
        "raftkv://u:secret/x@a",
        "raftkv://u:1/secret@a",
        "raftkv://u:1?secret@a",
        "raftkv://:secret@a:99999",
        "raftkv://:secret@a,,b",
        "raftkv://a?deadline_s=secret",
        "raftkv://a?decode_responses=secret",
    ],
)
def test_a_bad_url_is_rejected_without_revealing_the_password(url):
    with pytest.raises(ValueError, match=r"^url: ") as caught:
        parse_url(url, {})
    assert "secret" not in str(caught.value)


def test_a_query_can_set_every_option():
    assert {*QUERY_OPTIONS} ^ {item.name for item in fields(Options)} == {
        "nodes",
        "ssl",
        "decode_responses",
        "socket_timeout",
    }


@pytest.mark.parametrize("cls", [RaftKV, AsyncRaftKV, BoltClient, DiskDB, VoltClient])
def test_the_url_overrides_keyword_arguments(cls):
    made = cls.from_url("raftkv://a:1,b:2/3", db=1, client_name="me")
    assert type(made) is cls
    assert made._policy.options == Options(("a:1", "b:2"), db=3, client_name="me")


@pytest.mark.parametrize("url", ["raftkv://a/2/", "raftkv://a/2\n", " raftkv://a/2 "])
def test_a_trailing_slash_and_surrounding_whitespace_are_ignored(url):
    assert parse_url(url, {}) == (["a:7379"], {"db": 2})


@pytest.mark.parametrize("cls", [RaftKV, AsyncRaftKV, BoltClient, DiskDB, VoltClient])
@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ({"socket_timeout": None, "socket_connect_timeout": None}, {}),
        ({"socket_timeout": 0.5}, {"attempt_timeout_s": 0.5}),
        ({"socket_timeout": 30}, {"attempt_timeout_s": 30, "deadline_s": 30}),
        ({"socket_timeout": 30, "deadline_s": 5}, {"attempt_timeout_s": 30, "deadline_s": 5}),
    ],
)
def test_the_timeouts_of_redis_py_are_accepted(cls, given, expected):
    assert cls(["a:1"], **given)._policy.options == Options(("a:1",), **expected)


def test_a_url_can_set_the_timeouts_of_redis_py():
    made = RaftKV.from_url("redis://a:1?socket_timeout=2&socket_connect_timeout=0.5")
    assert made._policy.options == Options(("a:1",), attempt_timeout_s=2, socket_connect_timeout=0.5)


@pytest.mark.parametrize(
    "given", [{"socket_timeout": 0}, {"socket_connect_timeout": -1}, {"socket_timeout": 1, "attempt_timeout_s": 2}]
)
def test_an_unusable_timeout_is_named_in_the_error(given):
    with pytest.raises(ValueError, match=f"^{next(iter(given))}: "):
        RaftKV(**given)


def test_credentials_may_be_bytes():
    made = RaftKV.from_url("raftkv://a", username=b"me", password=b"\xff")
    assert b"me\r\n$1\r\n\xff" in made._policy.hello()[0]


def test_the_error_for_an_unknown_database_names_it():
    policy = RaftKV.from_url("raftkv://a/crats")._policy
    with pytest.raises(ResponseError, match="no database 'crats'"):
        policy.check_handshake("a:7379", [{}, ResponseError("ERR value is not an integer or out of range"), {}])
