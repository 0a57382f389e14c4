"""An in-memory file for decoder tests, and a helper that corrupts bytes."""

from __future__ import annotations

from hypothesis import strategies as st


def damaged(data, good, at):
    """Return ``good`` with a bit flipped, or truncated, spliced or extended, at an offset drawn from ``at``. The result
    may equal ``good``.
    """
    bad, offset = bytearray(good), data.draw(at)
    how = data.draw(st.sampled_from(["flip", "cut", "splice", "grow"]))
    if how == "flip":
        bad[offset] ^= 1 << data.draw(st.integers(0, 7))
    elif how == "cut":
        del bad[offset:]
    elif how == "splice":
        bad[offset : offset + data.draw(st.integers(1, 64))] = data.draw(st.binary(max_size=64))
    else:
        bad += data.draw(st.binary(min_size=1, max_size=64))
    return bytes(bad)


class InMemory:
    path = "memory"

    def __init__(self, data):
        self.data = bytes(data)

    def size(self):
        return len(self.data)

    def pread(self, length, offset):
        return self.data[offset : offset + length]
