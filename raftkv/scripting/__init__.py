"""Redis-compatible Lua scripting. The package does no I/O: a script accesses data only through a callback that the
caller provides.
"""

from raftkv.scripting.engine import Engine
from raftkv.scripting.engine_v6 import EngineV6
from raftkv.scripting.program import SEED, Program, compiler_bytes
from raftkv.scripting.shebang import Shebang, parse_library_shebang, parse_script_shebang

__all__ = [
    "SEED",
    "Engine",
    "EngineV6",
    "Program",
    "Shebang",
    "compiler_bytes",
    "parse_library_shebang",
    "parse_script_shebang",
]
