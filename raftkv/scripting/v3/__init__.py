"""The interpreter of cluster versions 2 and 3, frozen.

Old log entries must replay to the state that was acknowledged, and a script's step count decides where it was cut off.
The files in ``lua/`` therefore never change, not by one instruction (tests/unit/test_scripts_v3.py pins them). The
Python files change only to turn an exception into an error reply.
"""

from raftkv.scripting.v3.engine import Engine

__all__ = ["Engine"]
