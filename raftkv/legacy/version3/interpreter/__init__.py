"""The frozen script interpreter of cluster versions 2 and 3.

Old log entries must replay to the state that was acknowledged, and a script's step count decides where it was stopped.
The files in ``lua/`` therefore never change (tests/unit/scripting/test_scripts_v3.py pins their hash). The Python code changes
behaviour only to turn an exception into an error reply.
"""

from raftkv.legacy.version3.interpreter.engine import Engine

__all__ = ["Engine"]
