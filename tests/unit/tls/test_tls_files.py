"""A node's TLS settings and files: validation errors, and reloading when the files change."""

from __future__ import annotations

import asyncio
import errno
import ssl
from unittest.mock import Mock

import pytest
from cryptography.hazmat.primitives import serialization

from raftkv.client import RaftKV
from raftkv.client.tls import Contexts, TlsOptions
from raftkv.config import Settings
from raftkv.errors import ConfigError
from raftkv.tls.authority import CLIENT, NODE, Authority, issue_local_certificates
from raftkv.tls.files import Pem, load_identity, trust
from tests.certificates import DOMAIN, load_node_tls, node_files

PAIR = {"tls_cert_file": "c", "tls_key_file": "k"}
ALL = PAIR | {"tls_ca_cert_file": "a"}


@pytest.fixture
def authority(tmp_path):
    return Authority(tmp_path)


def test_certificate_enables_tls_on_all_ports_by_default():
    def modes(**given):
        found = Settings(**given)
        return found.tls_clients, found.tls_peers, found.tls_http, found.tls_migrate

    assert modes() == ("no",) * 4
    assert modes(**ALL) == ("yes",) * 4
    assert modes(**ALL, tls_clients="Optional", tls_peers="true", tls_http=False) == ("optional", "yes", "no", "no")
    assert modes(tls_peer_cert_file="c", tls_peer_key_file="k", tls_peer_ca_cert_file="a") == ("no", "yes", "no", "no")


@pytest.mark.parametrize(
    ("given", "said"),
    [
        ({"tls_clients": "yes"}, "tls_clients needs tls_cert_file"),
        ({"tls_cert_file": "c"}, "needs tls_key_file"),
        (
            PAIR | {"peers": "n1=127.0.0.1:1,n2=127.0.0.1:2"},
            "tls_peers needs tls_ca_cert_file or tls_peer_ca_cert_file; set that, or tls_peers = no",
        ),
        (ALL | {"tls_auth_clients_user": "CN"}, "needs tls_auth_clients"),
        (ALL | {"tls_auth_clients": "yes", "tls_clients": "optional"}, "could connect without TLS"),
        (ALL | {"tls_migrate": "optional"}, "one of no, yes"),
    ],
)
def test_misleadingly_weak_tls_settings_are_rejected(given, said):
    with pytest.raises(ConfigError, match=said):
        Settings(**given)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_files_are_read_as_editors_save_them(authority, encoding):
    files = node_files(authority)
    before = load_node_tls(**files).expiry
    files["tls_cert_file"].write_text(files["tls_key_file"].read_text() + files["tls_cert_file"].read_text())
    for path in files.values():
        path.write_bytes((path.read_text() + "# Prüfstelle").replace("\n", " \r\n").encode(encoding))
    assert load_node_tls(**files).expiry == before


@pytest.mark.parametrize(
    ("issued", "said"),
    [
        ({"days": (-9, -1)}, "n1.crt expired at"),
        ({"days": (1, 9)}, "is not valid before"),
        ({"hosts": [f"n2.{DOMAIN}"]}, f"needs the DNS name n1.{DOMAIN} .* and has n2"),
        ({"usages": CLIENT}, "members both"),
        ({"usages": NODE[:1]}, "members both"),
    ],
)
def test_a_certificate_that_could_not_work_is_refused(authority, issued, said):
    with pytest.raises(ConfigError, match=said):
        load_node_tls(**node_files(authority, **issued))


def with_trust_settings(text, settings=""):
    """Return a certificate as ``openssl x509 -trustout`` writes it. ``settings`` is DER, in hex."""
    content = ssl.PEM_cert_to_DER_cert(text) + bytes.fromhex(settings)
    return ssl.DER_cert_to_PEM_cert(content).replace("CERTIFICATE", "TRUSTED CERTIFICATE")


@pytest.mark.parametrize(
    "rewrite",
    [
        lambda text: with_trust_settings(text, "3016301406082b0601050507030106082b06010505070302"),
        lambda text: text.replace("CERTIFICATE", "X509 CERTIFICATE"),
        lambda text: "# -----BEGIN CERTIFICATE-----\nsubject=x\n\ufeff" + text.replace("\n", "\r\r\n"),
        lambda text: text.replace("\n", " "),
        lambda text: text.replace("\n", "\\n"),
    ],
)
def test_certificates_are_read_in_other_pem_forms(authority, rewrite):
    files = node_files(authority)
    before = load_node_tls(**files).expiry
    for path in (files["tls_cert_file"], authority.file):
        path.write_text(rewrite(path.read_text()))
    assert load_node_tls(**files).expiry == before
    assert len(Contexts(TlsOptions(ssl=True, ssl_ca_certs=authority.file)).current().get_ca_certs()) == 1


def test_a_rejected_purpose_stays_rejected_beside_a_plain_copy(authority):
    files, text = node_files(authority), authority.file.read_text()
    authority.file.write_text(text + with_trust_settings(text, "300ca00a06082b06010505070301"))  # serverAuth
    with pytest.raises(ConfigError, match="trust settings"):
        load_node_tls(**files)


def test_the_wrong_file_is_named(authority, tmp_path):
    files = node_files(authority)
    text = files["tls_cert_file"].read_text()
    (tmp_path / "half").write_text(text + text[:200])
    (tmp_path / "damaged").write_text(text[:100] + text[180:])
    (tmp_path / "der").write_bytes(b"\x30\x82\xff")
    for name, path, said in (
        ("tls_cert_file", "none", "tls_cert_file .*none cannot be read: No such file"),
        ("tls_cert_file", "n1.key", "holds no certificate but a private key"),
        ("tls_cert_file", "half", "truncated"),
        ("tls_cert_file", "damaged", "damaged certificate"),
        ("tls_ca_cert_file", "der", "no certificate in PEM form"),
        ("tls_key_file", "ca.key", "ca.key is not the key of the first certificate"),
        ("tls_ca_cert_file", Authority(tmp_path / "other").file, "not signed by a trusted CA"),
    ):
        with pytest.raises(ConfigError, match=said):
            load_node_tls(**files | {name: tmp_path / path})


def test_encrypted_key_does_not_prompt_for_a_password(authority):
    files = node_files(authority)
    key = files["tls_key_file"]
    form = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.BestAvailableEncryption(b"pw")
    key.write_bytes(serialization.load_pem_private_key(key.read_bytes(), None).private_bytes(*form))
    with pytest.raises(ConfigError, match="is encrypted; decrypt it"):
        load_node_tls(**files)
    own = {"ssl": True, "ssl_ca_certs": authority.file, "ssl_certfile": files["tls_cert_file"], "ssl_keyfile": key}
    assert Contexts(TlsOptions(**own, ssl_password="pw")).current()
    with pytest.raises(ConfigError, match="is the password right"):
        Contexts(TlsOptions(**own, ssl_password="other"))


def poll_times(tls, count):
    for _ in range(count):
        asyncio.run(tls.poll())
    return tls.context("clients")


def test_swapped_symlink_is_reloaded_after_two_polls(tmp_path):
    names = node_files(Authority(tmp_path / "old"), days=(-1, 5))
    node_files(Authority(tmp_path / "new"), days=(-1, 50))
    (tmp_path / "..data").symlink_to("old")
    tls = load_node_tls(**{name: tmp_path / "..data" / path.name for name, path in names.items()})
    old, end = tls.context("clients"), tls.expiry["tls_cert_file"]
    assert poll_times(tls, 2) is old
    (tmp_path / "next").symlink_to("new")
    (tmp_path / "next").rename(tmp_path / "..data")
    assert poll_times(tls, 1) is old
    assert poll_times(tls, 1) is not old
    assert (tls.expiry["tls_cert_file"] - end).days == 45


@pytest.mark.parametrize("mishap", ["half", "mismatch", "gone", "expired"])
def test_bad_files_leave_the_old_ones_in_use_and_warn_once(authority, mishap):
    files, log = node_files(authority), Mock()
    tls, key = load_node_tls(log, **files), files["tls_key_file"]
    old = tls.context("clients")
    {
        "half": lambda: key.write_text(key.read_text()[:99]),
        "mismatch": lambda: key.write_text(authority.issue("other")[1].read_text()),
        "gone": key.unlink,
        "expired": lambda: node_files(authority, days=(-2, -1)),
    }[mishap]()
    assert poll_times(tls, 4) is old
    assert [call.kwargs["error"] for call in log.warning.call_args_list] == [tls.reload_error]
    node_files(authority)
    assert poll_times(tls, 2) is not old
    assert not tls.reload_error


def test_client_reloads_its_files_too(authority):
    certificate, key = authority.issue("ada")
    contexts = Contexts(TlsOptions(ssl=True, ssl_ca_certs=authority.file, ssl_certfile=certificate, ssl_keyfile=key))
    old = contexts.current()
    key.write_text("")
    assert contexts.current() is old
    authority.issue("ada")
    assert contexts.current() is not old


def test_client_with_certificates_refuses_plaintext(authority):
    with pytest.raises(ValueError, match="ssl: must be True"):
        RaftKV(["127.0.0.1:1"], ssl_ca_certs=authority.file)


def test_dev_authority_is_reused_and_keeps_its_keys_private(tmp_path):
    issue_local_certificates(tmp_path, DOMAIN)
    first = (tmp_path / "ca.crt").read_text()
    assert load_node_tls(**issue_local_certificates(tmp_path, DOMAIN), node_id="n7").port("peers")
    assert (tmp_path / "ca.crt").read_text() == first
    assert [path.stat().st_mode & 0o777 for path in tmp_path.glob("*.key")] == [0o600] * 3
    (tmp_path / "ca.key").write_text("")
    with pytest.raises(ConfigError, match="move the directory away"):
        issue_local_certificates(tmp_path, DOMAIN)


@pytest.mark.parametrize("has_function", [False, True])
def test_a_client_without_anonymous_files_loads_its_key_and_leaves_no_copy(
    authority, tmp_path, monkeypatch, has_function
):
    (tmp_path / "temporary").mkdir()
    monkeypatch.setattr("os.memfd_create", Mock(side_effect=OSError(errno.ENOSYS, "Function not implemented")))
    if not has_function:
        monkeypatch.delattr("os.memfd_create")
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path / "temporary"))
    context, (certificate, key) = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), authority.issue("n1", ["127.0.0.1"])
    trust(context, Pem.read("ca", authority.file))
    load_identity(context, Pem.read("certificate", certificate), Pem.read("key", key))
    assert context.cert_store_stats()["x509_ca"] == 1
    assert not [*(tmp_path / "temporary").iterdir()]
