"""TOML tables in the settings file, and aliases for the setting names of other systems."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from raftkv.config import SETTINGS, ConfigError, Settings, aliases, load

CLI_VARIABLES = {"RAFTKV_HOST": "localhost", "RAFTKV_PORT": "1", "RAFTKV_USER": "u", "RAFTKV_PASSWORD": "p"}


@pytest.fixture
def read(tmp_path):
    def settings(text, env=None, **flags):
        (tmp_path / "f").write_text(text.replace("; ", "\n"))
        return load(tmp_path / "f", env or {}, flags)

    return settings


@pytest.mark.parametrize(
    ("theirs", "ours"),
    [
        ("timeout = 5; [storage]; fsync = 'no'", "timeout = 5; fsync = 'no'"),
        ("[server]; port = 6379; bind_address = '::1'", "listen = '[::1]:6379'"),
        ("server.port = 6379; metrics.port = 9090", "listen = '127.0.0.1:6379'; http_listen = '127.0.0.1:9090'"),
        (
            "[logging]; level = 'TRACE'; format = 'pretty'; rotation = 'size'",
            "loglevel = 'debug'; logfile_rotation = 'size'",
        ),
        ("[security]; auth_enabled = true; password = 'p'", "requirepass = 'p'"),
        ("[metrics]; listen = '127.0.0.1:1'", "http_listen = '127.0.0.1:1'"),
        ("[security]; password = 'p'", "requirepass = 'p'"),
        ("[security]; auth_enabled = false; password = 'p'", ""),
        ("[security]; auth_enabled = false; requirepass = 'p'", "requirepass = 'p'"),
        (
            "[security]; tls_enabled = true; cert_file = 'c'; key_file = 'k'",
            "tls_cert_file = 'c'; tls_key_file = 'k'; tls_peers = 'no'",
        ),
        ("[clustering]; enabled = true; [clustering.peers]; n1 = '127.0.0.1:5'", "peers = 'n1=127.0.0.1:5'"),
        (
            "[persistence]; wal_enabled = true; compression = 'lz4'; max_log_size = '100MB'",
            "snapshot_log_bytes = '100mb'",
        ),
        ("[server]; optimized = true; tcp_nodelay = true; buffer_pool_enabled = true; pipeline_max_batch = 100", ""),
        ("[network]; recv_buffer_size = 4096; send_buffer_size = 4096; connection_pool_size = 10", ""),
    ],
)
def test_aliases_are_translated(read, theirs, ours):
    assert read(theirs) == read(ours)


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("[storage]; aof_enabled = false; aof_path = 'a'", r"f:2.*fsync = no.*\n.*f:3.*data_dir"),
        ("[persistence]; sync_interval = '1000ms'", "everysec"),
        ("[server]; port = 1; [metrics]; port = 'x'", r"metrics_port = 'x' .*f:4"),
        ("[server]; bind_address = '127.0.0.1:1'", "setting bind_address"),
        ("[server]; bind_address = '0.0.0.0'; advertise = 'localhost:1'", "reachable from other machines"),
        ("[metrics]; path = '/m'", "always /metrics"),
        ("[clustering]; port = 1", r"unknown setting port in \[clustering\]"),
        ("[logging]; levle = 'info'", "did you mean level"),
        ("[sever]; port = 1", r"unknown table \[sever\].*server"),
        ("[security]; auth_enabled = true; password = ''", "requires requirepass"),
        ("[security]; auth_enabled = 'maybe'", "'yes' or 'no'"),
        ("[security]; tls_enabled = true", "requires tls_cert_file"),
        ("[security]; password = 123456", r"requirepass = \*\*\*"),
        ("[clustering]; enabled = true; peers = ['a:1']", "id=host:port"),
        ("maxclients = 1; [server]; max_connections = 2", "maxclients is given twice.*f:1.*f:3"),
        ("fsync = 'no'; [storage]; fsync = 'no'", "fsync is given twice"),
        ("[server]; listen = '127.0.0.1:1'; port = 2", "listen is given twice"),
    ],
)
def test_unsupported_aliases_are_rejected_with_advice(read, text, why):
    with pytest.raises(ConfigError, match=why):
        read(text)


def test_higher_precedence_source_wins_under_either_name(read):
    assert read("maxclients = 1", {"RAFTKV_MAX_CONNECTIONS": "2"}).maxclients == 2
    assert read("max_connections = 1", {"RAFTKV_MAXCLIENTS": "2"}).maxclients == 2
    assert read("listen = 'localhost:1'", port="2").listen == "localhost:2"
    assert read("port = 1", {"RAFTKV_LISTEN": "localhost:2"}, bind_address="::1").listen == "[::1]:2"
    assert read("[security]; auth_enabled = false; password = 'p'", {"RAFTKV_AUTH_ENABLED": "1"}).requirepass == "p"


def test_server_ignores_the_cli_variables():
    assert load(None, CLI_VARIABLES, {}) == Settings()


def test_single_container_settings_load():
    env = {"RAFTKV_ADMIN_PASSWORD": "p", "RAFTKV_ADVERTISE": "localhost:7379", "RAFTKV_HTTP_LISTEN": "0.0.0.0:8379"}
    assert load(Path(__file__).parents[3] / "docker" / "image" / "raftkv.toml", env, {}).listen == "0.0.0.0:7379"


def test_aliases_map_to_settings_and_shadow_none():
    needed = {name for _, names in aliases._SWITCHES.values() for name in names}
    assert {*aliases.RENAMED.values(), *needed} - SETTINGS.keys() == set()
    assert not {*aliases.NAMES, *aliases.TABLES} & SETTINGS.keys()


def test_settings_named_in_the_docs_exist():
    page = (Path(__file__).parents[3] / "docs" / "reference" / "migration.md").read_text(encoding="utf-8")
    variables = set(re.findall(r"RAFTKV_\w+", page)) - CLI_VARIABLES.keys()
    cells = re.findall(r"^\|[^|]*\|((?: `[a-z_]+`,?)+) \|", page, re.MULTILINE)
    names = {name for name in re.findall(r"\w+", "".join(cells)) if not name.startswith("raftkv_")}
    assert min(len(variables), len(names)) > 15
    assert names - SETTINGS.keys() == set()
    assert {variable.removeprefix("RAFTKV_").lower() for variable in variables} - {*SETTINGS, *aliases.NAMES} == set()
