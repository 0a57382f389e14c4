"""Turns obstore's exceptions into errors that name the store's code and a remedy.

obstore's messages quote the endpoint and the response's body, which may repeat the request's credentials. So an error
takes from them only the HTTP status, the error code and the names of obstore's own error types.
"""

from __future__ import annotations

import errno
import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from persistence.errors import StorageError

_DENIED: Final = "access is denied; check AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and their permissions"
_OTHER_REGION: Final = "the bucket is in another region; set AWS_REGION"
_BY_CODE: Final = {
    "AuthorizationHeaderMalformed": _OTHER_REGION,
    "ExpiredToken": "the temporary keys have expired; renew them and AWS_SESSION_TOKEN",
    "InvalidObjectState": "the object is in cold storage; restore it in the store first",
    "NoSuchBucket": "the bucket does not exist; create it, or check its name and AWS_ENDPOINT_URL",
    "NoSuchUpload": "the store discarded the upload before it was complete; check the bucket's lifecycle rules",
    "RequestTimeTooSkewed": "this machine's clock differs from the store's; correct it",
    "SlowDown": "the store is overloaded; try again later",
}
_BY_STATUS: Final = {401: _DENIED, 403: _DENIED, 412: "it was replaced while it was being read"}
_WITHOUT_STATUS: Final = {
    "BareRedirect": _OTHER_REGION,
    "TimedOut|kind: Timeout": "the store does not answer in time; check it, or raise AWS_TIMEOUT",
    "No CA certificates": "this system has no CA certificates; install them, or name a file in SSL_CERT_FILE",
    "InvalidCertificate": "the store's certificate is not trusted; name its CA in SSL_CERT_FILE",
    "kind: Connect": "the store cannot be reached; check that it runs, and check AWS_ENDPOINT_URL",
    "token file": "the role's token cannot be read; check the file that AWS_*_TOKEN_FILE names",
    "as Duration": "a duration is invalid; AWS_TIMEOUT must look like 30s",
    'store: "Config"': "an AWS_* variable has an invalid value; correct it",
}


class RefusalError(StorageError):
    """The store has answered with an error. ``code`` is empty if the response has none."""

    def __init__(self, message: str, status: int = 0, code: str = "") -> None:
        super().__init__(message)
        self.status, self.code = status, code


@contextmanager
def explained(url: str) -> Iterator[None]:
    """Raise FileNotFoundError if the block finds no object at ``url``, and StorageError for any other failure."""
    from obstore.exceptions import BaseError

    try:
        yield
    except (BaseError, OSError, ValueError) as error:
        raise _translate(error, url) from None


def _translate(error: Exception, url: str) -> Exception:
    # The message ends with the Rust error, one field a line. An object's name must not be mistaken for a cause.
    fields = re.sub(r"(?m)^ *(path: |https?://).*", "", str(error).rpartition("\nDebug source:\n")[2])
    found = re.search(r"<Code>([A-Za-z][A-Za-z\d.]{0,63})</Code>", fields)
    variables = {value.strip() for name, value in os.environ.items() if name.startswith("AWS_")}
    code = found[1] if found and found[1] not in variables else ""
    if isinstance(error, FileNotFoundError) and code not in _BY_CODE:
        return FileNotFoundError(errno.ENOENT, "No such object", url)
    if found := re.search(r"(?m)^ +status: (\d{3}),$", fields):
        status = int(found[1])
        reason = _BY_CODE.get(code) or _BY_STATUS.get(status, "the store refused the request")
        answer = f"HTTP {status} {code}".strip()
        return RefusalError(f"cannot use {url}: {reason} ({answer})", status, code)
    for pattern, reason in _WITHOUT_STATUS.items():
        if re.search(pattern, fields):
            return StorageError(f"cannot use {url}: {reason}")
    kinds = ", ".join(re.findall(r"(?m)^ +(?:source|kind): ([A-Z]\w+)", fields)) or type(error).__name__
    return StorageError(f"cannot use {url}: the request failed ({kinds}); check the store and the AWS_* variables")
