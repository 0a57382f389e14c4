"""The WebAssembly plugins of the tests."""

from __future__ import annotations

from pathlib import Path

from chaos.plugin_modules import BUFFER, REPLY_FETCHED, plugin, read, reply, wasm, write

__all__ = ["BUFFER", "REPLY_FETCHED", "plugin", "read", "reply", "wasm", "write"]

EXAMPLES = Path(__file__).parents[1] / "examples" / "plugins"
HISTOGRAM = (EXAMPLES / "histogram.wasm").read_bytes()
SPIN = "(loop (br 0))"
REPLY_INPUT = f"(drop (call $input)) (call $fetch (i32.const {BUFFER})) (call $reply (i32.const {BUFFER}))"
