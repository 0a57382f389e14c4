"""Objects in Amazon S3 or a compatible store, addressed as ``s3://bucket/key``. It wraps the optional obstore.

A key is taken literally: nothing in it is percent-decoded. A missing object raises FileNotFoundError, and every other
failure StorageError.
"""

from __future__ import annotations

import os
import re
import threading
from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta
from typing import Any, Final, NamedTuple

from persistence.errors import StorageError
from persistence.pipe import Pipe
from persistence.s3_errors import RefusalError, explained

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
_ENDPOINT: Final = re.compile(r"https?://([\w.-]+|\[[\da-fA-F:.]+\])(:\d{1,5})?(/[\w.~%!$&'()*+,;=:@/-]*)?", re.ASCII)
_CHECKSUM_CODES: Final = frozenset({"InvalidRequest", "InvalidDigest", "MissingContentMD5"})
"""The codes with which a bucket with Object Lock refuses an upload that has no checksum."""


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
        "session_token": environment.get("AWS_SESSION_TOKEN"),
        "region": environment.get("AWS_REGION") or environment.get("AWS_DEFAULT_REGION"),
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
    if not all(key.isascii() and key.isprintable() for key in (*keys, found.get("session_token", ""))):
        raise StorageError(
            "AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY or AWS_SESSION_TOKEN has a character that no key has"
        )
    if not re.fullmatch(r"[\w.:-]*", found.get("region", ""), re.ASCII):
        raise StorageError("AWS_REGION must look like eu-west-1")
    if not _ENDPOINT.fullmatch(found.get("endpoint", "https://default")):
        raise StorageError("AWS_ENDPOINT_URL must look like https://HOST:PORT or http://HOST:PORT")
    return found


class _Rewindable:
    """The pieces of an upload, which can be read again until the store must have accepted a part."""

    def __init__(self, pieces: Iterator[bytes]) -> None:
        self._pieces = pieces
        self._kept: list[bytes] = []
        self._bytes = 0
        self.can_rewind = True

    def __iter__(self) -> Iterator[bytes]:
        yield from self._kept
        for piece in self._pieces:
            self._kept.append(piece)
            yield piece
            # obstore asks for more only after it has waited for room for this piece, behind the earlier ones.
            if self._bytes > (PARTS_IN_FLIGHT + 1) * PART_BYTES:
                self.can_rewind = False
                self._kept.clear()
            self._bytes += len(piece)


def _connect(url: str, **more: str) -> Any:
    """Return an obstore client for the bucket of ``url``. It deletes without DeleteObjects, which some stores lack."""
    options: Any = configuration(os.environ) | more
    try:
        from obstore.store import S3Store
    except ImportError:
        raise StorageError("S3 addresses need obstore: pip install obstore") from None
    options["client_options"] = {
        "allow_http": options.get("endpoint", "").startswith("http://"),
        "timeout": os.environ.get("AWS_TIMEOUT") or TIMEOUT,
    }
    options["retry_config"] = _RETRIES
    with explained(url):
        return S3Store(split_url(url)[0], disable_bulk_delete=True, **options)


def _put(client: Any, url: str, source: bytes | _Rewindable) -> None:
    key, in_parts = split_url(url)[1], not isinstance(source, bytes)
    content = iter(source) if in_parts else source
    with explained(url):
        client.put(key, content, use_multipart=in_parts, chunk_size=PART_BYTES, max_concurrency=PARTS_IN_FLIGHT)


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
            self._clients[bucket] = _connect(url)
        return self._clients[bucket], key

    def size(self, url: str) -> int | None:
        """Return the size of an object, or None if there is none."""
        client, key = self._locate(url)
        try:
            with explained(url):
                return int(client.head(key)["size"]) if key else None
        except FileNotFoundError:
            return None
        except RefusalError as refusal:
            with suppress(FileNotFoundError), explained(url):  # a reply to HEAD has no body, and so no error code
                client.get(key, options={"range": (0, 1)})
            raise refusal from None

    def children(self, url: str) -> dict[str, int | None]:
        """Return the size of each object directly below ``url`` by name, and None for each prefix."""
        client, key = self._locate(url)
        with explained(url):
            found = client.list_with_delimiter(key or None)
        sizes: dict[str, int | None] = dict.fromkeys(found["common_prefixes"])
        sizes |= {item["path"]: item["size"] for item in found["objects"] if item["path"] != key}
        return {path.rpartition("/")[2]: size for path, size in sizes.items()}

    def has_children(self, url: str) -> bool:
        """Return whether any object lies below ``url``."""
        client, key = self._locate(url)
        with explained(url):
            return bool(next(iter(client.list(key or None, chunk_size=1)), None))

    def delete(self, url: str) -> None:
        """Delete an object, if it exists."""
        client, key = self._locate(url)
        with suppress(FileNotFoundError), explained(url):
            client.delete(key)
        self.forget(url)

    def put(self, url: str, content: bytes | Iterator[bytes]) -> None:
        """Store an object. An iterator is uploaded in parts, which are discarded if it raises.

        Object Lock requires checksums, and some stores reject them. So a bucket gets them once it has asked for them.
        """
        source = content if isinstance(content, bytes) else _Rewindable(content)
        try:
            _put(self._locate(url)[0], url, source)
        except RefusalError as refusal:
            if refusal.code not in _CHECKSUM_CODES or not (isinstance(source, bytes) or source.can_rewind):
                raise
            client = _connect(url, checksum_algorithm="SHA256")
            _put(client, url, source)
            self._clients[split_url(url)[0]] = client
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
            with explained(url):
                found = client.get(key, options=options)
                meta = found.meta
                return _Block(found.bytes().to_bytes(), meta["size"], meta["e_tag"])
        except RefusalError as refusal:
            if not number and refusal.status == 416:  # an empty object has no range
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
