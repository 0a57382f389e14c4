"""Translates OpenSSL errors into messages that describe what the remote side did and how to fix it."""

from __future__ import annotations

import ssl
from typing import Final

PLAIN_CODE: Final = "NOTLS"
"""The code of the plaintext error sent to a client that connects to a TLS port without TLS."""

_NOT_TLS: Final = frozenset({"WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE", "PACKET_LENGTH_TOO_LONG"})
_UNTRUSTED: Final = (
    "it was signed by no authority that is trusted here: give the right CA file, or have it send its chain"
)
_REMEDIES: Final = {
    **dict.fromkeys((2, 7, 18, 19, 20, 21), _UNTRUSTED),
    9: "check the clocks of both machines",
    10: "renew it, or check this machine's clock",
    26: "servers need the extended key usage serverAuth, clients clientAuth, members both",
    28: "the trust settings of its authority (a TRUSTED CERTIFICATE in the CA file) do not allow this purpose",
    **dict.fromkeys((62, 64), "connect by a name that it has, or issue one with this name"),
}
"""The suggested fix for each of OpenSSL's X509_V_ERR codes."""
_REASONS: Final = {
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": "it showed no certificate, and needs one here",
    "ALERT_CERTIFICATE_REQUIRED": "it requires a client certificate (--cert and --key; ssl_certfile and ssl_keyfile)",
    "ALERT_UNKNOWN_CA": "it does not trust the authority that signed our certificate",
    "ALERT_CERTIFICATE_EXPIRED": "it says that our certificate has expired",
    "ALERT_BAD_CERTIFICATE": "it refuses our certificate, which may lack the name that it connected to",
    "ALERT_UNSUPPORTED_CERTIFICATE": "it refuses our certificate, which was issued for another usage",
    "UNSUPPORTED_PROTOCOL": "it speaks neither TLS 1.2 nor 1.3",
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
    """Describe a TLS error in a sentence whose subject, "it", is the remote side."""
    if isinstance(error, ssl.SSLCertVerificationError):
        remedy = _REMEDIES.get(error.verify_code, "issue another one")
        return f"its certificate is refused ({error.verify_message.rstrip('.')}); {remedy}"
    if is_plain(error):
        return "it does not speak TLS on this port"
    reason = getattr(error, "reason", None) or ""
    return next((text for end, text in _REASONS.items() if reason.endswith(end)), str(error))
