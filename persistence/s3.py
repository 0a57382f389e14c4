"""Objects in Amazon S3 or a compatible store, addressed as ``s3://bucket/key``. It wraps the optional obstore.

A key is taken literally: nothing in it is percent-decoded. A missing object raises FileNotFoundError, and every other
failure StorageError.
"""

from __future__ import annotations

import errno
import os
import re
import threading
from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from datetime import timedelta
from typing import Any, Final, NamedTuple

from persistence.errors import StorageError
from persistence.pipe import Pipe

SCHEME: Final = "s3://"
PART_BYTES: Final = 16 << 20
"""The size of a part of an upload. S3 takes 10,000 parts, so an object can have 156 GiB."""
PARTS_IN_FLIGHT: Final = 2
BLOCK_BYTES: Final = 4 << 20
"""The size of one ranged read."""
BLOCKS_CACHED: Final = 12
READ_AHEAD: Final = 8
"""How many blocks or objects may be fetched before they are needed."""
TIMEOUT: Final = "30s"
"""The limit for one request, unless AWS_TIMEOUT sets another."""
_RETRIES: Final = {
    "max_retries": 4,
    "retry_timeout": timedelta(seconds=20),
    "backoff": {"init_backoff": timedelta(milliseconds=100), "max_backoff": timedelta(seconds=3), "base": 3},
}
_ROLES: Final = (
    ("AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"),
    ("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",),
    ("AWS_CONTAINER_CREDENTIALS_FULL_URI", "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"),
)
"""The sets of variables with which obstore obtains temporary keys. Without any, it asks for instance metadata."""
_REMEDIES: Final = (
    (
        "SignatureDoesNotMatch|InvalidAccessKeyId|AccessDenied|ExpiredToken|403 Forbidden|401 Unauthorized",
        "access is denied ({}); check AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and their permissions",
    ),
    ("NoSuchBucket", "the bucket does not exist; create it, or check its name and AWS_ENDPOINT_URL"),
    ("AuthorizationHeaderMalformed|PermanentRedirect|redirect", "the bucket is in another region; set AWS_REGION"),
    ("412 Precondition", "it was replaced while it was being read"),
    ("TimedOut|timed out", "the store does not answer in time; check it, or raise AWS_TIMEOUT"),
    ("No CA certificates", "this system has no CA certificates; install them, or name a file in SSL_CERT_FILE"),
    ("InvalidCertificate", "the store's certificate is not trusted; name its CA in SSL_CERT_FILE"),
    ("kind: Connect", "the store cannot be reached; check that it runs, and check AWS_ENDPOINT_URL"),
)


def is_url(path: str) -> bool:
    return path.startswith(SCHEME)


def split_url(url: str) -> tuple[str, str]:
    """Return the bucket and the key, without a trailing slash. Raises StorageError if the address is invalid."""
    bucket, _, key = url.removeprefix(SCHEME).rstrip("/").partition("/")
    if not re.fullmatch(r"[\w.-]+", bucket, re.ASCII):  # it may hold a password, so it is not shown
        raise StorageError("an S3 address is s3://BUCKET/PREFIX; keys and the endpoint belong in AWS_* variables")
    if key and ({"", ".", ".."} & set(key.split("/")) or re.search(r"[\x00-\x1f\x7f\ud800-\udfff]", key)):
        raise StorageError(f"{url!r} is not a valid address: it has //, a part . or .., or an unprintable character")
    return bucket, key


def configuration(environment: Mapping[str, str]) -> dict[str, str]:
    """Return obstore's options. Raises StorageError unless the variables say where the credentials come from."""
    names = {
        "access_key_id": environment.get("AWS_ACCESS_KEY_ID"),
        "secret_access_key": environment.get("AWS_SECRET_ACCESS_KEY"),
        "endpoint": environment.get("AWS_ENDPOINT_URL_S3") or environment.get("AWS_ENDPOINT_URL"),
    }
    found = {name: value.strip() for name, value in names.items() if value and value.strip()}
    has_role = any(all(map(environment.get, variables)) for variables in _ROLES)
    has_role |= environment.get("AWS_EC2_METADATA_DISABLED", "").lower() == "false"
    keys = [found[name] for name in ("access_key_id", "secret_access_key") if name in found]
    if len(keys) == 1 or not (keys or has_role):
        raise StorageError(
            "S3 needs credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY. For a role, configure web identity "
            "or container credentials, or set AWS_EC2_METADATA_DISABLED=false to use that of the EC2 instance"
        )
    if not all(key.isascii() and key.isprintable() for key in keys):
        raise StorageError("AWS_ACCESS_KEY_ID or AWS_SECRET_ACCESS_KEY has a character that no key has")
    if not re.fullmatch(r"https?://[\w.:\[\]-]+(/[!-~]*)?", found.get("endpoint", "https://default"), re.ASCII):
        raise StorageError("AWS_ENDPOINT_URL must look like https://HOST:PORT or http://HOST:PORT")
    return found


@contextmanager
def _explained(url: str) -> Iterator[None]:
    from obstore.exceptions import BaseError

    try:
        yield
    except (BaseError, OSError, ValueError) as error:
        text = str(error)
        if isinstance(error, FileNotFoundError) and "NoSuchBucket" not in text:
            raise FileNotFoundError(errno.ENOENT, "No such object", url) from None
        # The body of a response may repeat the request's credentials.
        reason = text.partition("\n")[0].partition("<")[0]
        for pattern, remedy in _REMEDIES:
            if found := re.search(pattern, text):
                reason = remedy.format(found[0])
                break
        raise StorageError(f"cannot use {url}: {reason}") from None


class _Block(NamedTuple):
    data: bytes
    object_bytes: int
    tag: str | None


class S3:
    """The buckets that the AWS_* variables give access to. It is thread-safe."""

    def __init__(self) -> None:
        self._clients: dict[str, Any] = {}
        self._lock = threading.Lock()
        self._blocks: OrderedDict[tuple[str, int], Future[_Block]] = OrderedDict()
        self._fetchers = ThreadPoolExecutor(READ_AHEAD, "s3")

    def _locate(self, url: str) -> tuple[Any, str]:
        bucket, key = split_url(url)
        if bucket not in self._clients:
            options: Any = configuration(os.environ)
            try:
                from obstore.store import S3Store
            except ImportError:
                raise StorageError("S3 addresses need obstore: pip install 'raftkv[s3]'") from None
            client: Any = {
                "allow_http": options.get("endpoint", "").startswith("http://"),
                "timeout": os.environ.get("AWS_TIMEOUT") or TIMEOUT,
            }
            retries: Any = _RETRIES
            with _explained(url):
                self._clients[bucket] = S3Store(bucket, client_options=client, retry_config=retries, **options)
        return self._clients[bucket], key

    def size(self, url: str) -> int | None:
        """Return the size of an object, or None if there is none."""
        client, key = self._locate(url)
        try:
            with _explained(url):
                return int(client.head(key)["size"]) if key else None
        except FileNotFoundError:
            return None

    def children(self, url: str) -> dict[str, int | None]:
        """Return the size of each object directly below ``url`` by name, and None for each prefix."""
        client, key = self._locate(url)
        with _explained(url):
            found = client.list_with_delimiter(key or None)
        sizes: dict[str, int | None] = dict.fromkeys(found["common_prefixes"])
        sizes |= {item["path"]: item["size"] for item in found["objects"] if item["path"] != key}
        return {path.rpartition("/")[2]: size for path, size in sizes.items()}

    def has_children(self, url: str) -> bool:
        """Return whether any object lies below ``url``."""
        client, key = self._locate(url)
        with _explained(url):
            return bool(next(iter(client.list(key or None, chunk_size=1)), None))

    def delete(self, url: str) -> None:
        client, key = self._locate(url)
        with _explained(url):
            client.delete(key)
        self.forget(url)

    def put(self, url: str, content: bytes | Iterator[bytes]) -> None:
        """Store an object. An iterator is uploaded in parts, which are discarded if it raises."""
        client, key = self._locate(url)
        in_parts = not isinstance(content, bytes)
        with _explained(url):
            client.put(key, content, use_multipart=in_parts, chunk_size=PART_BYTES, max_concurrency=PARTS_IN_FLIGHT)
        self.forget(url)

    def block(self, url: str, number: int, tag: str | None = None) -> Future[_Block]:
        """Begin to fetch a block of an object, unless it is cached. ``tag`` is the ETag that the object must have."""
        client, key = self._locate(url)
        with self._lock:
            found = self._blocks.pop((url, number), None)
            if found is None or (found.done() and found.exception()):
                found = self._fetchers.submit(self._fetch, client, url, key, number, tag)
            self._blocks[url, number] = found
            if len(self._blocks) > BLOCKS_CACHED:
                self._blocks.popitem(last=False)
        return found

    def _fetch(self, client: Any, url: str, key: str, number: int, tag: str | None) -> _Block:
        options = {"range": (number * BLOCK_BYTES, (number + 1) * BLOCK_BYTES)} | ({"if_match": tag} if tag else {})
        try:
            with _explained(url):
                found = client.get(key, options=options)
                meta = found.meta
                return _Block(found.bytes().to_bytes(), meta["size"], meta["e_tag"])
        except StorageError as error:
            if not number and " 416 " in str(error):  # an empty object has no range
                return _Block(b"", 0, None)
            raise

    def forget(self, url: str) -> None:
        """Drop the cached blocks of an object."""
        with self._lock:
            for key in [key for key in self._blocks if key[0] == url]:
                del self._blocks[key]


class Download:
    """An object that is open for reading. ``progress`` gets the end of each new block that is read, and the size."""

    def __init__(self, s3: S3, url: str, progress: Callable[[int, int], None]) -> None:
        self.path = url
        self._s3 = s3
        self._progress = progress
        self._number = 0
        self._data, self._size, self._tag = s3.block(url, 0).result()

    def size(self) -> int:
        return self._size

    def pread(self, length: int, offset: int) -> bytes:
        pieces, end = [], min(offset + length, self._size)
        while offset < end:
            number, start = divmod(offset, BLOCK_BYTES)
            if number != self._number:
                self._load(number)
            pieces.append(self._data[start : start + end - offset])
            if not pieces[-1]:
                raise StorageError(f"cannot use {self.path}: the store sent less than the object's size")
            offset += len(pieces[-1])
        return b"".join(pieces)

    def _load(self, number: int) -> None:
        wanted, is_next = self._s3.block(self.path, number, self._tag), number == self._number + 1
        if is_next and (number + 1) * BLOCK_BYTES < self._size:
            self._s3.block(self.path, number + 1, self._tag)
        self._data, self._number = wanted.result().data, number
        if is_next:
            self._progress(min((number + 1) * BLOCK_BYTES, self._size), self._size)

    def close(self) -> None:
        self._data = b""


class Upload:
    """A :class:`persistence.pipe.Sink` for an object, which does not exist until :meth:`finish`."""

    def __init__(self, s3: S3, url: str) -> None:
        self._s3 = s3
        self._url = url
        self._first: list[bytes] = []
        """The data so far, while one request may still take it all."""
        self._bytes = 0
        self._pipe: Pipe | None = None

    def write(self, data: bytes) -> None:
        self._first.append(data)
        self._bytes += len(data)
        if self._bytes > BLOCK_BYTES:
            self._pipe = self._pipe or Pipe(lambda pieces: self._s3.put(self._url, pieces))
            self._pipe.write(b"".join(self._first))
            self._first.clear()

    def finish(self) -> None:
        if self._pipe is None:
            self._s3.put(self._url, b"".join(self._first))
        else:
            self._pipe.finish()

    def abort(self) -> None:
        if self._pipe is not None:
            self._pipe.abort()
