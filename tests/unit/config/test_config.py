"""Settings: every source, every validation error, and the generated documentation."""

from __future__ import annotations

from dataclasses import FrozenInstanceError, fields
from pathlib import Path

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from persistence.records import BODY_BYTES_MAX
from persistence.wal import LogOptions
from raftkv.config import (
    IGNORED_REDIS_SETTINGS,
    SETTINGS,
    Secret,
    Settings,
    change,
    change_all,
    load,
    settings_table,
    view,
)
from raftkv.consensus.transport.messages import ENTRY_BYTES_MAX
from raftkv.errors import ConfigError
from raftkv.store.keyspace import DATABASES, DATABASES_MAX
from raftkv.util.setting_types import (
    GIB,
    MIB,
    Integer,
    MemoryLimit,
    Name,
    Names,
    Size,
    is_loopback,
    join_address,
    split_address,
)

DOCUMENT = Path(__file__).parents[3] / "docs" / "reference" / "configuration.md"
THREE = "n1=127.0.0.1:17379,n2=127.0.0.1:17380,n3=127.0.0.1:17381"


@pytest.fixture
def write(tmp_path):
    def to_file(text: str, name: str = "raftkv.toml") -> Path:
        path = tmp_path / name
        path.write_text(text, "utf-8")
        return path

    return to_file


def refused(file=None, env=None, flags=None) -> str:
    with pytest.raises(ConfigError) as caught:
        load(file, env or {}, flags or {})
    return caught.value.message


# -------------------------------------------------------------------- sources


def test_defaults_are_complete_and_allowed():
    settings = load(None, {}, {})
    assert settings == Settings()
    assert settings.peer_listen == "127.0.0.1:17379"
    assert settings.http_listen == "127.0.0.1:8379"
    assert settings.advertise == settings.listen
    assert settings.peers == {"n1": "127.0.0.1:17379"}
    assert settings.fsync == "always"


def test_later_sources_win(write):
    file = write('maxclients = 1\ntimeout = 1\nloglevel = "error"\n')
    env = {"RAFTKV_TIMEOUT": "2", "RAFTKV_LOGLEVEL": "warning", "HOME": "/", "RAFTKVX": "no"}
    settings = load(file, env, {"loglevel": "debug", "listen": None})
    assert (settings.maxclients, settings.timeout, settings.loglevel) == (1, 2, "debug")


@pytest.mark.parametrize(
    "line", [f'peers = "{THREE}"', "[peers]\nn3='127.0.0.1:17381'\nn1='127.0.0.1:17379'\nn2='127.0.0.1:17380'"]
)
def test_peers_as_text_and_as_table(write, line):
    settings = load(write(line), {}, {"node_id": "n2"})
    assert list(settings.peers) == ["n1", "n2", "n3"]
    assert settings.peer_listen == "127.0.0.1:17380"


def test_cluster_id_depends_on_the_member_ids_alone():
    settings = load(None, {}, {"peers": THREE})
    other = load(None, {}, {"peers": "n3=127.0.0.1:3,n1=127.0.0.1:1,n2=127.0.0.1:2", "node_id": "n2"})
    assert settings.cluster_id == other.cluster_id
    assert settings.cluster_id != load(None, {}, {}).cluster_id
    assert load(None, {}, {"cluster_id": "mine"}).cluster_id == "mine"


def test_every_setting_can_come_from_every_source(write):
    """Passing each default as text through TOML, the environment or a flag yields the same settings."""
    base = Settings()
    for setting in SETTINGS.values():
        text = setting.kind.show(getattr(base, setting.name))
        for settings in (
            load(write(f"{setting.name} = '{text}'"), {}, {}),
            load(None, {setting.env: text}, {}),
            load(None, {}, {setting.name: text}),
        ):
            assert settings == base, setting.name


def test_variables_that_are_not_settings_are_ignored():
    env = {
        "RAFTKV_CONFIG": "/etc/raftkv.toml",
        "RAFTKV_SERVICE_HOST": "10.0.0.1",
        "RAFTKV_SERVICE_PORT": "7379",
        "RAFTKV_SERVICE_PORT_REDIS": "7379",
        "RAFTKV_PORT": "tcp://10.0.0.1:7379",
        "RAFTKV_PORT_7379_TCP_ADDR": "10.0.0.1",
        "RAFTKV_CLIENT_SERVICE_HOST": "10.0.0.1",
        "RAFTKV_CLIENT_SERVICE_PORT": "7379",
        "RAFTKV_CLIENT_PORT": "tcp://10.0.0.1:7379",
        "RAFTKV_CLIENT_PORT_7379_TCP": "tcp://10.0.0.1:7379",
        "RAFTKV_CLIENT_PORT_7379_TCP_PROTO": "tcp",
    }
    assert load(None, env, {}) == Settings()


# -------------------------------------------------------------------- validation errors


def test_error_names_the_setting_source_value_and_allowed_values(write):
    file = write("# comment\n\nmaxclients = 0\n")
    for message, source in (
        (refused(file), f"{file}:3"),
        (refused(env={"RAFTKV_MAXCLIENTS": "0"}), "environment variable RAFTKV_MAXCLIENTS"),
        (refused(flags={"maxclients": 0}), "flag --maxclients"),
    ):
        assert message == (
            f"setting maxclients = '0' ({source}) is invalid: argument must be between 1 and 1000000 inclusive; "
            "allowed: an integer from 1 to 1000000"
        )


def test_an_unknown_setting_is_refused_with_a_suggestion(write):
    file = write("timeout = 1\nmax_clients = 5\n")
    assert refused(file) == f"unknown setting max_clients in {file}:2; did you mean maxclients?"
    assert "did you mean RAFTKV_LISTEN?" in refused(env={"RAFTKV_LISTENS": "x"})
    assert "docs/reference/configuration.md lists all" in refused(flags={"zzzzz": 1})


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("node_id", "N1"),
        ("node_id", ""),
        ("node_id", "x" * 33),
        ("listen", "7379"),
        ("listen", "127.0.0.1:0"),
        ("listen", "127.0.0.1:65536"),
        ("listen", "300.0.0.1:1"),
        ("listen", "::1:7379"),
        ("listen", "[zz]:1"),
        ("listen", "127.0.0.1:+1"),
        ("listen", "127.0.0.1:0007379"),
        ("listen", ""),
        ("listen", 7379),
        ("peers", "n1"),
        ("peers", "n1=127.0.0.1:1,n1=127.0.0.1:2"),
        ("peers", {"n1": 5}),
        ("peers", 5),
        ("data_dir", ""),
        ("fsync", "maybe"),
        ("insecure", "perhaps"),
        ("insecure", 1),
        ("maxclients", True),
        ("maxclients", 1.5),
        ("maxclients", "1_000"),
        ("maxclients", "\uff11"),
        ("max_batch_bytes", "8 MiB"),
        ("max_batch_bytes", "8tb"),
        ("max_batch_bytes", "1"),
        ("requirepass", "two\nlines"),
        ("requirepass", 5),
        ("snapshot_level", 20),
        ("cluster_id", "a b"),
        ("timeout", -1),
        ("slowlog_log_slower_than", -2),
    ],
)
def test_values_that_are_not_allowed(name, value):
    message = refused(flags={name: value})
    assert message.startswith(f"setting {name} = ")
    assert f"(flag {SETTINGS[name].flag})" in message
    with pytest.raises(ConfigError, match=name):
        Settings(**{name: value})


def test_a_file_that_cannot_be_used(tmp_path, write):
    assert "No such file" in refused(tmp_path / "none.toml")
    assert "not valid TOML" in refused(write("maxclients = \n"))
    (tmp_path / "latin.toml").write_bytes(b"node_id = '\xff'")
    assert "not valid TOML" in refused(tmp_path / "latin.toml")


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ({"peers": THREE, "node_id": "n4"}, "node_id 'n4' is not in peers, which has: n1, n2, n3 (node_id: flag --id"),
        ({"http_listen": "127.0.0.1:7379"}, "http_listen and listen have the same port 7379"),
        ({"peer_listen": "127.0.0.1:8379"}, "http_listen and peer_listen have the same port 8379"),
        ({"listen": "127.0.0.1:60000"}, "peer_listen must be given, because listen's port + 10000 is above 65535"),
        ({"redirect": "moved", "cluster_enabled": "no"}, "which clients follow only in cluster mode"),
        ({"redirect": "moved", "cluster_masters": "all"}, "the leader, so it must be the only master"),
        ({"heartbeat_ms": 134}, "heartbeat_ms (134) must be below a third of election_timeout_ms (400)"),
        ({"peers": "n1=127.0.0.1:1,n2=127.0.0.1:1"}, "peers: 'n1' and 'n2' have the same address 127.0.0.1:1"),
        ({"peers": "n1=127.0.0.1:1,n2=0.0.0.0:2"}, "peers: no node can connect to 0.0.0.0:2 of 'n2'"),
        ({"max_batch_bytes": "512mb"}, "max_batch_bytes must not be above max_pending_bytes"),
        ({"archive_dir": "data"}, "archive_dir (data) is where the node keeps its own files"),
        ({"archive_dir": "./data/log/", "data_dir": "data"}, "is where the node keeps its own files"),
        ({"archive_dir": "/d/snapshots/a", "data_dir": "/d"}, "is where the node keeps its own files"),
        ({"archive_dir": "/d/x/../damaged-1", "data_dir": "/d/"}, "is where the node keeps its own files"),
        ({"proto_max_bulk_len": "2gb"}, "proto_max_bulk_len must not be above client_query_buffer_limit"),
        ({"listen": "0.0.0.0:7379", "insecure": True}, "no client can connect to 0.0.0.0:7379; set advertise"),
    ],
)
def test_conflicting_settings(flags, expected):
    assert expected in refused(flags=flags)


@pytest.mark.parametrize("place", ["data/archive", "archive", "data/logs", "../log", "/data"])
def test_archive_dir_may_be_outside_the_nodes_own_directories(place):
    assert Settings(archive_dir=place).archive_dir == Path(place)


def test_a_derived_port_just_fits():
    assert Settings(listen="127.0.0.1:55535").peer_listen == "127.0.0.1:65535"


# -------------------------------------------------------------------- security


@pytest.mark.parametrize("name", ["listen", "peer_listen", "http_listen"])
def test_an_open_address_needs_both_secrets_or_insecure(name):
    flags = {name: "192.0.2.1:5000", "advertise": "192.0.2.1:5000"}
    if name == "listen":
        flags |= {"peer_listen": "127.0.0.1:1", "http_listen": "127.0.0.1:2"}
    message = refused(flags=flags)
    assert "needs requirepass and peer_secret" in message
    assert "insecure" in message
    assert f"{name}: flag {SETTINGS[name].flag}, requirepass: not given, peer_secret: not given" in message
    assert "needs peer_secret;" in refused(flags=flags | {"requirepass": "a"})
    assert load(None, {}, flags | {"requirepass": "a", "peer_secret": "b"}).peer_secret == "b"
    assert load(None, {}, flags | {"insecure": True}).insecure


def test_a_wildcard_listens_everywhere_and_advertises_the_member_address():
    peers = "n1=db1.example:17379,n2=db2.example:17379"
    settings = Settings(listen="0.0.0.0:7379", peers=peers, requirepass=Secret("a"), peer_secret=Secret("b"))
    assert settings.advertise == "db1.example:7379"


@pytest.mark.parametrize(
    ("host", "expected"),
    [
        ("127.0.0.1", True),
        ("127.9.9.9", True),
        ("::1", True),
        ("localhost", True),
        ("0.0.0.0", False),
        ("::", False),
        ("db1", False),
        ("192.0.2.1", False),
        ("localhost.example", False),
    ],
)
def test_loopback(host, expected):
    assert is_loopback(host) is expected


def test_secrets_come_from_files(write):
    file = write("s3cret\n", "pass")
    settings = load(None, {"RAFTKV_REQUIREPASS_FILE": str(file)}, {})
    assert settings.requirepass == "s3cret"
    assert settings.requirepass_file == file
    # The source with higher precedence wins either way. Setting both in one source is an error.
    assert load(None, {"RAFTKV_REQUIREPASS_FILE": str(file)}, {"requirepass": "flag"}).requirepass == "flag"
    assert load(None, {"RAFTKV_REQUIREPASS": "env"}, {"requirepass_file": file}).requirepass == "s3cret"
    message = refused(flags={"requirepass": "abcdef", "requirepass_file": file})
    assert "both given" in message
    assert "abcdef" not in message


def test_a_secret_file_that_cannot_be_used(tmp_path, write):
    assert "No such file" in refused(flags={"peer_secret_file": tmp_path / "none"})
    assert "is empty" in refused(flags={"peer_secret_file": write("\n", "empty")})
    (tmp_path / "binary").write_bytes(b"\xff\x00")
    assert "not readable as text" in refused(flags={"peer_secret_file": tmp_path / "binary"})
    message = refused(flags={"peer_secret_file": write("hush\nhush\n", "lines")})
    assert "named by flag --peer-secret-file" in message
    assert "hush" not in message


def test_no_message_or_view_shows_a_secret():
    settings = Settings(requirepass=Secret("hunter2"), peer_secret=Secret("swordfish"))
    for text in (repr(settings), str(view(settings)), refused(env={"RAFTKV_REQUIREPASS": "hunter2\n"})):
        assert "hunter2" not in text
        assert "swordfish" not in text
        assert "***" in text


def test_a_secret_hides_itself_but_compares_as_text():
    secret = Secret("hunter2")
    logged = "%s" % secret  # noqa: UP031 -- this is how logging formats
    assert {str(secret), repr(secret), f"{secret}", logged} == {"***"}
    assert (f"{secret:>5}", repr([secret])) == ("  ***", "[***]")
    assert secret == "hunter2"
    assert secret.encode() == b"hunter2"
    assert type(secret.reveal()) is str
    assert f"{secret.reveal()}" == "hunter2"
    assert not Secret("")
    assert str(Secret("")) == ""


# -------------------------------------------------------------------- run time


def test_change_returns_new_settings_and_leaves_the_old():
    old = Settings()
    new = change(old, "Slowlog-Log-Slower-Than", "5")
    assert (old.slowlog_log_slower_than, new.slowlog_log_slower_than) == (10_000, 5)
    with pytest.raises(FrozenInstanceError):
        new.timeout = 3


@pytest.mark.parametrize(
    ("pairs", "expected"),
    [
        ([("foo", "1")], "Unknown option or number of arguments for CONFIG SET - 'foo'"),
        (
            [("tcp-backlog", "1")],
            "CONFIG SET failed (possibly related to argument 'tcp-backlog') - can't set immutable config",
        ),
        (
            [("maxclients", "abc")],
            "CONFIG SET failed (possibly related to argument 'maxclients') - argument couldn't be parsed into an integer",
        ),
        (
            [("maxclients", "0")],
            "CONFIG SET failed (possibly related to argument 'maxclients') - argument must be between 1 and 1000000 inclusive",
        ),
        (
            [("proto-max-bulk-len", "1zz")],
            "CONFIG SET failed (possibly related to argument 'proto-max-bulk-len') - argument must be a memory value",
        ),
        (
            [("loglevel", "x")],
            "CONFIG SET failed (possibly related to argument 'loglevel') - argument(s) must be one of the following: debug, info, warning, error",
        ),
        (
            [("timeout", "1"), ("TIMEOUT", "2")],
            "CONFIG SET failed (possibly related to argument 'TIMEOUT') - duplicate parameter",
        ),
    ],
)
def test_change_refuses_with_the_texts_of_redis(pairs, expected):
    with pytest.raises(ConfigError) as caught:
        change_all(Settings(), pairs)
    assert str(caught.value) == "ERR " + expected


def test_changes_are_checked_together():
    settings = Settings()
    with pytest.raises(ConfigError, match=r"'proto-max-bulk-len'.*must not be above client_query_buffer_limit"):
        change(settings, "proto-max-bulk-len", "2gb")
    both = [("proto-max-bulk-len", "2gb"), ("client-query-buffer-limit", "3gb")]
    assert change_all(settings, both).proto_max_bulk_len == 2 * GIB


def test_the_password_cannot_be_removed_from_an_open_address():
    settings = Settings(listen="192.0.2.1:7379", requirepass=Secret("a"), peer_secret=Secret("b"))
    assert change(settings, "requirepass", "new").requirepass == "new"
    with pytest.raises(ConfigError, match="needs requirepass;"):
        change(settings, "requirepass", "")


@given(st.data())
def test_config_set_accepts_what_config_get_shows(data):
    """For every setting that CONFIG SET can change, formatting and then parsing a value returns the same value."""
    one = data.draw(
        st.sampled_from([setting for setting in SETTINGS.values() if setting.runtime and not setting.secret])
    )
    if isinstance(one.kind, (Integer, Size)):
        value = data.draw(st.integers(one.kind.low, one.kind.high))
    elif isinstance(one.kind, MemoryLimit):
        value = data.draw(st.sampled_from([0, 1 << 40, "75%"]))
    elif isinstance(one.default, bool):
        value = data.draw(st.booleans())
    elif isinstance(one.kind, Names):
        value = tuple(data.draw(st.lists(st.from_regex(one.kind.pattern, fullmatch=True), max_size=2)))
    elif isinstance(one.kind, Name):
        value = data.draw(st.from_regex(one.kind.pattern, fullmatch=True))
    else:
        value = data.draw(st.sampled_from(getattr(one.kind, "choice", one.kind).options))
    assert one.kind.read(one.kind.show(value)) == value


def test_view_names_every_setting_and_what_redis_tools_ask_for():
    shown = view(Settings())
    assert {setting.config_name for setting in SETTINGS.values()} <= set(shown)
    assert shown["databases"] == str(DATABASES)
    assert shown["save"] == ""
    assert shown["slowlog-log-slower-than"] == "10000"
    assert all(isinstance(text, str) for text in shown.values())


def test_ignored_redis_settings_are_accepted_shown_and_documented():
    settings, shown = Settings(), view(Settings())
    for name, (kind, default) in IGNORED_REDIS_SETTINGS.items():
        assert change(settings, name.upper(), default) == settings
        assert (kind.show(kind.read(default)), f"`{name}`" in DOCUMENT.read_text()) == (shown[name], True), name
    with pytest.raises(ConfigError, match="argument couldn't be parsed into an integer"):
        change(settings, "hash-max-listpack-entries", "many")


def test_ignored_redis_settings_are_accepted_in_the_file_and_the_environment(tmp_path):
    file = tmp_path / "raftkv.toml"
    file.write_text('lua-time-limit = 100\nrepl_backlog_size = "64mb"\n[server]\nactivedefrag = true\n')
    assert load(file, {"RAFTKV_LATENCY_MONITOR_THRESHOLD": "5"}, {}) == Settings()
    file.write_text('lua-time-limit = "soon"\n')
    with pytest.raises(ConfigError, match=r"lua-time-limit = 'soon' \(.*raftkv.toml:1\) is invalid"):
        load(file, {}, {})


@pytest.mark.parametrize("name", ["min-replicas-to-write", "protected-mode", "masterauth", "acl-pubsub-default"])
def test_redis_settings_that_protect_data_or_access_are_refused(name, tmp_path):
    file = tmp_path / "raftkv.toml"
    file.write_text(f"{name} = 1\n")
    with pytest.raises(ConfigError, match="unknown setting"):
        load(file, {}, {})
    with pytest.raises(ConfigError, match="Unknown option"):
        change(Settings(), name, "1")


# -------------------------------------------------------------------- values


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("1048576", MIB),
        ("1mb", MIB),
        ("1MiB", MIB),
        ("2m", 2_000_000),
        ("1GB", GIB),
        ("2000k", 2_000_000),
        ("1024kb", MIB),
    ],
)
def test_sizes_have_the_units_of_redis(text, expected):
    assert Size(0, 64 * GIB).read(text) == expected


@given(st.ip_addresses(), st.integers(1, 65535))
def test_addresses_survive_join_and_split(ip, port):
    assert split_address(join_address(str(ip), port)) == (str(ip), port)


@given(st.text(max_size=30) | st.builds("{}:{}".format, st.text("ab.:[]1", max_size=8), st.integers(-1, 70_000)))
@example("host:1")
@example("host:0")
@example("host:65536")
@example(":1")
def test_any_text_is_an_address_or_a_value_error(text):
    try:
        host, port = split_address(text)
    except ValueError:
        return
    assert host
    assert 1 <= port <= 65535


# -------------------------------------------------------------------- the table and its documentation


def test_the_table_has_every_field_and_no_name_twice():
    assert list(SETTINGS) == [field.name for field in fields(Settings)]
    for attribute in ("env", "flag", "config_name"):
        names = [getattr(setting, attribute) for setting in SETTINGS.values()]
        assert len(set(names)) == len(names)
    assert all(setting.meaning.endswith(".") and setting.group for setting in SETTINGS.values())
    assert SETTINGS["node_id"].flag == "--id"
    assert SETTINGS["data_dir"].flag == "--data"
    assert SETTINGS["slowlog_max_len"].help_text == (
        "Maximum number of SLOWLOG entries. Allowed: an integer from 0 to 1000000. Default: 128."
    )


def test_documented_table_matches_the_code():
    text = DOCUMENT.read_text("utf-8")
    begin, end = "<!-- settings: begin -->\n", "<!-- settings: end -->"
    shown = text[text.index(begin) + len(begin) : text.index(end)]
    assert shown.strip() == settings_table().strip(), (
        "write what settings_table() gives into docs/reference/configuration.md"
    )


def test_size_limits_fit_the_limits_of_lower_layers():
    """Otherwise startup could crash, or an entry could fit in the log but not in a message to a follower."""
    segment, batch = SETTINGS["segment_bytes"].kind, SETTINGS["max_batch_bytes"].kind
    assert isinstance(segment, Size)
    assert isinstance(batch, Size)
    assert LogOptions(segment_bytes=segment.low).segment_bytes == segment.low
    assert LogOptions(segment_bytes=segment.high).segment_bytes == segment.high
    assert batch.high <= min(BODY_BYTES_MAX, ENTRY_BYTES_MAX) - MIB


def test_the_tier_is_in_the_data_directory_by_default():
    assert Settings(data_dir=Path("/d")).tier_path == Path("/d/tier")
    assert Settings(data_dir=Path("/d"), tier_dir=Path("/fast")).tier_path == Path("/fast")


@pytest.mark.parametrize("tier_dir", ["/srv", "/srv/d", "/srv/d/log", "/srv/d/snapshots/x", "/archive", "/var"])
def test_the_tier_does_not_share_a_directory_with_other_files(tier_dir):
    others = {"data_dir": Path("/srv/d"), "archive_dir": Path("/archive"), "logfile": Path("/var/log/raftkv")}
    with pytest.raises(ConfigError, match="give it a directory of its own"):
        Settings(tier_dir=Path(tier_dir), **others)


@pytest.mark.parametrize(
    ("given", "count", "names"),
    [
        ("", DATABASES, {}),
        (64, 64, {}),
        (f" {DATABASES_MAX} ", DATABASES_MAX, {}),
        ("jobs=2", DATABASES, {"jobs": 2}),
        ({"jobs": 200}, 201, {"jobs": 200}),
        ("64, jobs=20", 64, {"jobs": 20}),
    ],
)
def test_databases_takes_a_count_and_names(given, count, names):
    settings = change(Settings(databases=given), "loglevel", "debug")
    again = Settings(databases=SETTINGS["databases"].kind.show(settings.databases))
    assert [(item.database_count, item.databases) for item in (settings, again)] == [(count, names)] * 2
    assert view(settings)["databases"] == str(count)


@pytest.mark.parametrize("given", [15, DATABASES_MAX + 1, -1, True, f"jobs={DATABASES_MAX}", "20,jobs=20", "jobs=2,20"])
def test_an_impossible_number_of_databases_is_refused(given):
    with pytest.raises(ConfigError, match="a number from 16 to 256"):
        Settings(databases=given)


def test_an_eventual_database_must_exist():
    assert Settings(databases=21, eventual="20").eventual == (20,)
    with pytest.raises(ConfigError, match="set databases = 21"):
        Settings(eventual="20")


@pytest.mark.parametrize(
    ("flags", "remedy"),
    [
        ({"restore_test_interval_s": 60, "backup_to": "s3://b/p"}, "needs a shared archive"),
        (
            {"restore_test_interval_s": 60, "archive_dir": "s3://b/p", "backup_recipients": "age1" + "q" * 58},
            "set restore_test_identity_file",
        ),
        ({"backup_keep_s": 60, "archive_dir": "/archive"}, "use raftkv archive prune"),
    ],
)
def test_backup_settings_that_could_not_work_are_refused(flags, remedy):
    assert remedy in refused(flags=flags)
