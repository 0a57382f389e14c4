"""The HTTP API without a running node: its settings, ports and docs, and its responses during recovery."""

from __future__ import annotations

import asyncio
import socket
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
import yaml

from raftkv.admin.topology import API_OFFSET, api_ports, fixed_layout
from raftkv.config import Settings, change
from raftkv.errors import ConfigError
from raftkv.server.http_api import Api
from raftkv.server.http_api.connection import PUSHES_MAX, LocalConnection
from raftkv.server.http_api.parsing import read_body
from raftkv.server.http_api.problems import STATUSES, ProblemError
from raftkv.server.http_api.routes import ROUTES
from raftkv.server.http_api.routes.browse import Cursor, Search, _LogProgress
from raftkv.server.monitoring import HttpServer
from tests.integration.web import ApiClient
from tests.ports import free_ports

ROOT = Path(__file__).parents[3]


def test_api_is_off_by_default_and_needs_a_password_on_a_public_address():
    assert Settings().api_listen == ""
    with pytest.raises(ConfigError, match="api_listen is reachable from other machines"):
        Settings(api_listen="0.0.0.0:9379")
    with pytest.raises(ConfigError, match="api_listen is reachable from other machines"):
        change(Settings(api_listen="0.0.0.0:9379", requirepass="a", peer_secret="b"), "requirepass", "")
    with pytest.raises(ConfigError, match="same port"):
        Settings(api_listen="127.0.0.1:8379")


@pytest.mark.parametrize("origin", ["*", "null", "app.example", "https://app.example/", "https://*.example"])
def test_invalid_origin_is_rejected(origin):
    with pytest.raises(ConfigError, match="scheme://host"):
        Settings(api_origins=origin)


def test_dev_skips_a_taken_api_port_unless_it_was_requested():
    (port,) = free_ports(1)
    members = fixed_layout(1, port - API_OFFSET, Path())
    assert (api_ports(members, None), api_ports(members, 0)) == ({"n1": port}, {})
    with socket.create_server(("127.0.0.1", port)):
        assert api_ports(members, None) == {}
        with pytest.raises(ConfigError, match="--api-port"):
            api_ports(members, port)


def test_a_backlog_of_pushes_is_parsed_in_parts_and_the_rest_counts_as_unread():
    async def play():
        connection = LocalConnection(Mock(), Mock(), Mock(output=Mock(reply_limit=None)))
        backlog = b"".join(b">1\r\n:%d\r\n" % number for number in range(PUSHES_MAX + 1))
        connection.write(backlog)
        assert await connection.next_push() == [0]
        assert connection.get_write_buffer_size() > len(backlog) // 2
        assert [(await connection.next_push())[0] for _ in range(PUSHES_MAX)] == [*range(1, PUSHES_MAX + 1)]
        assert (connection.get_write_buffer_size(), connection.is_closing()) == (0, False)

    asyncio.run(play())


def test_requests_get_loading_during_recovery():
    async def play(port):
        settings = Settings(api_listen=f"127.0.0.1:{port}", peer_listen="127.0.0.1:1")
        server = HttpServer(settings.api_listen, name="api")
        await server.start(Api(settings))
        try:
            with pytest.raises(ConfigError, match="api_listen: cannot listen"):
                await HttpServer(settings.api_listen, name="api").start(Api(settings))
            return await asyncio.to_thread(ApiClient(port), "POST /counters/n")
        finally:
            await server.stop()

    answer = asyncio.run(play(*free_ports(1)))
    assert (answer.refused, answer.headers["Retry-After"]) == ((503, "LOADING"), "1")


def test_a_key_stream_stops_watching_when_the_token_shows_that_the_cluster_is_sharded():
    progress, connection = _LogProgress(), AsyncMock(**{"execute.side_effect": [7, 8, b"0:9"]})
    for now, is_quiet in enumerate([False, True, False]):
        asyncio.run(progress.read(connection, now))
        assert progress.is_quiet == is_quiet


def test_compose_publishes_the_api_on_loopback():
    services = yaml.safe_load((ROOT / "docker" / "compose.api.yaml").read_text(encoding="utf-8"))["services"]
    for name in ("n1", "n2", "n3"):
        (published,) = services[name]["ports"]
        assert published.startswith("${BIND:-127.0.0.1}:")
        assert published.endswith(services[name]["environment"]["RAFTKV_API_LISTEN"].removeprefix("0.0.0.0"))


def test_docs_list_every_route_and_error_code():
    page = (ROOT / "docs" / "reference" / "interfaces.md").read_text(encoding="utf-8")
    assert [(method, path) for path in ROUTES for method in ROUTES[path] if f"| `{method} {path}` |" not in page] == []
    for code, status in STATUSES.items():
        assert any(row.startswith(f"| {status} |") and f"`{code}`" in row for row in page.splitlines()), code


def test_an_integer_in_a_body_may_be_written_as_a_whole_float():
    def read(text):
        content = Mock(readany=AsyncMock(side_effect=[text.encode(), b""]))
        request = Mock(headers={}, content_length=len(text), version=(1, 0), charset=None, content=content)
        return asyncio.run(read_body(request, Search, 100, Mock()))

    found = read('{"match": "null", "count": 5.0, "cursor": {"slot": 1e2}}')
    assert repr(found) == repr(Search("null", count=5, cursor=Cursor(100)))
    for count in ("5.5", "0.0", '"5"'):
        with pytest.raises(ProblemError, match="count"):
            read(f'{{"count": {count}}}')
    with pytest.raises(ProblemError, match="slot"):
        read('{"count": 5.0, "cursor": {"slot": "7"}}')
