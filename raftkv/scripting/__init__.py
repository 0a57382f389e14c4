"""Scripts in Lua, as Redis runs them. Pure: what a script does to the data goes through a function that is passed in."""

from raftkv.scripting.engine import Engine
from raftkv.scripting.program import SEED, Program
from raftkv.scripting.shebang import Head, head_of_library, head_of_script
from raftkv.scripting.v3 import Engine as EngineV3

__all__ = ["SEED", "Engine", "EngineV3", "Head", "Program", "head_of_library", "head_of_script"]
