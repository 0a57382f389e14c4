"""A minimal certificate authority for trying out TLS on one machine."""

from __future__ import annotations

import os
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from raftkv.errors import ConfigError

VALID_DAYS: Final = (-1, 3650)
"""The start and end of a certificate's validity, in days from now."""
LOOPBACK_HOSTS: Final = ("localhost", "127.0.0.1", "::1")
CLIENT: Final = (ExtendedKeyUsageOID.CLIENT_AUTH,)
NODE: Final = (ExtendedKeyUsageOID.SERVER_AUTH, *CLIENT)


class Authority:
    """A certificate authority stored in a directory as ``ca.crt`` and ``ca.key``."""

    def __init__(self, directory: Path) -> None:
        """Load the CA in ``directory``, or create one. Raises OSError, or ValueError for damaged files."""
        self.directory = directory
        self.file = directory / "ca.crt"
        if not self.file.exists():
            directory.mkdir(parents=True, exist_ok=True)
            self._create()
        key = serialization.load_pem_private_key((directory / "ca.key").read_bytes(), None)
        certificate = x509.load_pem_x509_certificate(self.file.read_bytes())
        if not isinstance(key, ec.EllipticCurvePrivateKey) or key.public_key() != certificate.public_key():
            raise ValueError("ca.key and ca.crt were not made by raftkv")
        self._key, self._name = key, certificate.subject

    def _create(self) -> None:
        self._key, self._name = ec.generate_private_key(ec.SECP256R1()), _name(f"raftkv dev {os.urandom(4).hex()}")
        signs = x509.KeyUsage(
            key_cert_sign=True,
            crl_sign=True,
            digital_signature=False,
            content_commitment=False,
            key_encipherment=False,
            data_encipherment=False,
            key_agreement=False,
            encipher_only=False,
            decipher_only=False,
        )
        draft = x509.CertificateBuilder().subject_name(self._name).add_extension(signs, critical=True)
        draft = draft.add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        self._sign("ca", draft, self._key, VALID_DAYS)

    def issue(
        self,
        name: str,
        hosts: Sequence[str] = (),
        usages: Sequence[x509.ObjectIdentifier] = NODE,
        days: tuple[float, float] = VALID_DAYS,
    ) -> tuple[Path, Path]:
        """Issue a certificate with the common name ``name``, and write it to ``name.crt`` and ``name.key``."""
        draft = x509.CertificateBuilder().subject_name(_name(name))
        draft = draft.add_extension(x509.ExtendedKeyUsage(usages), critical=False)
        if hosts:
            draft = draft.add_extension(x509.SubjectAlternativeName(map(_host, hosts)), critical=False)
        return self._sign(name, draft, ec.generate_private_key(ec.SECP256R1()), days)

    def _sign(
        self, name: str, draft: x509.CertificateBuilder, key: ec.EllipticCurvePrivateKey, days: tuple[float, float]
    ) -> tuple[Path, Path]:
        begin, end = (datetime.now(UTC) + timedelta(days=day) for day in days)
        certificate = (
            draft.issuer_name(self._name)
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(begin)
            .not_valid_after(end)
            .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
            .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key()), critical=False)
            .sign(self._key, hashes.SHA256())
        )
        public, private = self.directory / f"{name}.crt", self.directory / f"{name}.key"
        pem = serialization.Encoding.PEM
        private.touch(0o600)
        private.write_bytes(key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()))
        public.write_bytes(certificate.public_bytes(pem))
        return public, private


def issue_local_certificates(directory: Path, peer_domain: str) -> dict[str, str]:
    """Issue certificates for a loopback cluster and its client, and return the nodes' TLS settings. Raises
    ConfigError.
    """
    try:
        authority = Authority(directory)
        authority.issue("client", usages=CLIENT)
        certificate, key = authority.issue("node", (*LOOPBACK_HOSTS, f"*.{peer_domain}"))
    except (OSError, ValueError, TypeError) as error:
        raise ConfigError(f"cannot make certificates in {directory}: {error}; move it away to get new ones") from None
    return {"tls_cert_file": str(certificate), "tls_key_file": str(key), "tls_ca_cert_file": str(authority.file)}


def _name(common: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common)])


def _host(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ip_address(host))
    except ValueError:
        return x509.DNSName(host)
