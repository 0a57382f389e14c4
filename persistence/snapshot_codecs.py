"""The compression of a snapshot's content into chunk bodies, and back.

With ``zstd`` the bodies are consecutive parts of one stream. With ``lz4`` and ``none`` each body stands alone and holds
one block of content. No decoder produces an unbounded piece from a small input.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Final, Literal, Protocol

import lz4.block
import zstandard

from persistence.exhaustion import raise_if_out_of_memory

Codec = Literal["none", "lz4", "zstd"]

CHUNK_BYTES: Final = 256 << 10
"""Bytes of the zstd stream in a chunk, except the last."""
CHUNK_BYTES_MAX: Final = 4 << 20
"""A larger declared chunk size means corruption and is never allocated."""
BLOCK_BYTES: Final = 128 << 10
"""The most content that an ``lz4`` or ``none`` chunk may hold."""
WINDOW_BYTES_MAX: Final = 128 << 20
"""The memory limit for zstd decompression, above what any compression level used here needs."""
INPUT_BYTES: Final = 1024
"""The input size of one step of :meth:`ZstdDecoder.decode`, which limits the step's output to 32 MiB."""
JOB_BYTES: Final = 1 << 20
"""The content that zstd's thread takes at a time. Larger jobs compress a little better, but need more memory."""
THREADED_LEVEL_MAX: Final = 3
"""Higher levels leave little other work to overlap with, and need more history than a job has."""


class DecompressionError(ValueError):
    """A chunk body is not valid for its codec."""


class Chunks(Protocol):
    """A source of chunk bodies that ends with ``b""``."""

    def read(self, size: int = -1, /) -> bytes: ...


class Encoder:
    """Turns content into chunk bodies. ``level`` and ``threaded`` apply only to zstd."""

    def __init__(self, codec: Codec, level: int, *, threaded: bool = False) -> None:
        self._stream = _zstd_stream(level, threaded=threaded) if codec == "zstd" else None
        self._cut_bytes = CHUNK_BYTES if codec == "zstd" else BLOCK_BYTES
        self._to_body: Callable[[bytearray], bytes] = _compress_block if codec == "lz4" else bytes
        self._buffer = bytearray()

    def encode(self, piece: memoryview) -> list[bytes]:
        """Add content, and return the bodies that it completes."""
        self._buffer += piece if self._stream is None else self._stream.compress(piece)
        return self._cut(len(self._buffer) - len(self._buffer) % self._cut_bytes)

    def finish(self) -> list[bytes]:
        """Return the remaining bodies."""
        if self._stream is not None:
            self._buffer += self._stream.flush()
        return self._cut(len(self._buffer))

    def _cut(self, end: int) -> list[bytes]:
        size = self._cut_bytes
        bodies = [self._to_body(self._buffer[start : start + size]) for start in range(0, end, size)]
        del self._buffer[:end]
        return bodies


class ZstdDecoder:
    """Decompresses one snapshot, with either :meth:`decode` or :meth:`decode_all`. Both raise DecompressionError."""

    def __init__(self) -> None:
        self._context = zstandard.ZstdDecompressor(max_window_size=WINDOW_BYTES_MAX)
        self._stream = self._context.decompressobj()

    @property
    def is_finished(self) -> bool:
        """Whether the bodies passed to :meth:`decode` form exactly one complete stream."""
        return self._stream.eof and not self._stream.unused_data

    def decode(self, body: bytes) -> Iterator[bytes]:
        """Yield the content of the next body, for a caller that receives bodies one at a time."""
        view = memoryview(body)
        try:
            for start in range(0, len(view), INPUT_BYTES):
                yield self._stream.decompress(view[start : start + INPUT_BYTES])
        except zstandard.ZstdError as error:
            raise_if_out_of_memory(error)
            raise DecompressionError(error) from error

    def decode_all(self, chunks: Chunks) -> Iterator[bytes]:
        """Yield the whole content, in fewer steps and with smaller limits than :meth:`decode`."""
        try:
            with self._context.stream_reader(chunks, read_size=CHUNK_BYTES_MAX) as stream:
                while piece := stream.read(CHUNK_BYTES):
                    yield piece
        except zstandard.ZstdError as error:
            raise_if_out_of_memory(error)
            raise DecompressionError(error) from error


class BlockDecoder:
    """The counterpart of :class:`ZstdDecoder` for bodies that stand alone."""

    is_finished = True

    def __init__(self, *, compressed: bool) -> None:
        self._compressed = compressed

    def decode(self, body: bytes) -> Iterator[bytes]:
        try:
            block = lz4.block.decompress(body, uncompressed_size=BLOCK_BYTES) if self._compressed else body
        except lz4.block.LZ4BlockError as error:
            raise DecompressionError(f"invalid lz4 block, or more than {BLOCK_BYTES} bytes of content") from error
        if len(block) > BLOCK_BYTES:
            raise DecompressionError(f"a block has more than {BLOCK_BYTES} bytes of content")
        yield block

    def decode_all(self, chunks: Chunks) -> Iterator[bytes]:
        while body := chunks.read():
            yield from self.decode(body)


def new_decoder(codec: Codec) -> ZstdDecoder | BlockDecoder:
    return ZstdDecoder() if codec == "zstd" else BlockDecoder(compressed=codec == "lz4")


def _zstd_stream(level: int, *, threaded: bool) -> zstandard.ZstdCompressionObj:
    if threaded and level <= THREADED_LEVEL_MAX:
        with suppress(zstandard.ZstdError):  # a process limit, or a zstd built without threads
            parameters = zstandard.ZstdCompressionParameters.from_level(level, threads=1, job_size=JOB_BYTES)
            stream = zstandard.ZstdCompressor(compression_params=parameters).compressobj()
            if not stream.flush(zstandard.COMPRESSOBJ_FLUSH_BLOCK):  # starts the thread, and has nothing to return yet
                return stream
    return zstandard.ZstdCompressor(level=level).compressobj()


def _compress_block(block: bytearray) -> bytes:
    return bytes(lz4.block.compress(block, store_size=False))
