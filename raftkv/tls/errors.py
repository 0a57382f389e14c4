"""Translates OpenSSL errors into messages that describe what the remote side did and how to fix it."""

from __future__ import annotations

import ssl
from typing import Final

PLAIN_CODE: Final = "NOTLS"
"""The code of the plaintext error sent to a client that connects to a TLS port without TLS."""

_NOT_TLS: Final = frozenset({"WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE", "PACKET_LENGTH_TOO_LONG"})
_UNTRUSTED: Final = (
    "it is not signed by a trusted CA: specify the right CA file, or make the other side send its full chain"
)
_REMEDIES: Final = {
    **dict.fromkeys((2, 7, 18, 19, 20, 21), _UNTRUSTED),
    9: "check the clocks of both machines",
    10: "renew it, or check this machine's clock",
    26: "servers need the extended key usage serverAuth, clients clientAuth, members both",
    28: "the trust settings of its CA (a TRUSTED CERTIFICATE in the CA file) do not allow this purpose",
    **dict.fromkeys((62, 64), "connect using a name listed in the certificate, or issue a certificate for this name"),
}
"""The suggested fix for each of OpenSSL's X509_V_ERR codes."""
_REASONS: Final = {
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": "it presented no certificate, but one is required",
    "ALERT_CERTIFICATE_REQUIRED": "it requires a client certificate (--cert and --key; ssl_certfile and ssl_keyfile)",
    "ALERT_UNKNOWN_CA": "it does not trust the CA that signed our certificate",
    "ALERT_CERTIFICATE_EXPIRED": "it reports that our certificate has expired",
    "ALERT_BAD_CERTIFICATE": "it rejected our certificate, which may lack the name that it connected to",
    "ALERT_UNSUPPORTED_CERTIFICATE": "it rejected our certificate, which was issued for another usage",
    "UNSUPPORTED_PROTOCOL": "it supports neither TLS 1.2 nor 1.3",
}
"""Messages keyed by the suffix of OpenSSL's reason name, because the prefix differs between OpenSSL versions."""


def is_plain(error: BaseException) -> bool:
    """Return whether the remote side responded with something other than TLS."""
    return isinstance(error, ssl.SSLError) and getattr(error, "reason", None) in _NOT_TLS


def is_tls_failure(error: BaseException) -> bool:
    """Return whether the error is a TLS failure rather than an ordinary disconnect."""
    ended = ssl.SSLEOFError | ssl.SSLZeroReturnError | ssl.SSLSyscallError
    return isinstance(error, ssl.SSLError) and not isinstance(error, ended)


def explain(error: BaseException) -> str:
    """Describe a TLS error for use in a message about the remote side of a connection.

    The returned text refers to the remote side by a pronoun, as in "it does not speak TLS on this port".
    """
    if isinstance(error, ssl.SSLCertVerificationError):
        remedy = _REMEDIES.get(error.verify_code, "issue a new certificate")
        return f"its certificate was rejected ({error.verify_message.rstrip('.')}); {remedy}"
    if is_plain(error):
        return "it does not speak TLS on this port"
    reason = getattr(error, "reason", None) or ""
    return next((text for end, text in _REASONS.items() if reason.endswith(end)), str(error))
