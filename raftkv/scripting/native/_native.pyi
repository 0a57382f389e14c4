from collections.abc import Callable
from typing import Any, Self

from raftkv.protocol.replies import Reply
from raftkv.scripting.program import FastCosts, OpenDatabase, Program

# Puts the words of the encoded command `prefix` before those of each command in `data` whose upper-case name is in
# `names`. Raises ValueError unless `data` consists of canonical commands.
def prefix_commands(data: bytes, names: frozenset[bytes], prefix: bytes, /) -> bytes: ...

# The C side of one shared Lua state. Its owner must keep that state alive.
class Accelerator:
    def __new__(cls, costs: FastCosts, shared_bytes: int, /) -> Self: ...

    # Returns the first argument for the Lua function raftkv_install.
    def address(self) -> bytes: ...

    # Calls core.run_tables and returns its results as lupa would, but a number or nested arrays as a reply. The
    # program's position in the table of compiled chunks comes from `positions`, or else from `add`. `handle` runs a
    # command that C does not, and returns its script_cost and its reply.
    def run(
        self,
        positions: dict[Program, int],
        add: Callable[[Program], int],
        database: OpenDatabase,
        handle: Callable[[list[bytes]], tuple[int, Reply]],
        program: Program,
        args: list[bytes],
        count: int,
        /,
    ) -> Any: ...

    # Hands the database back to Python, and returns the journal of the commands that ran in C since the last call:
    # each reply in RESP2, followed by the command's script_cost as an integer reply.
    def detach(self) -> bytes: ...

    # Leaves all further commands of this run to Python.
    def leave_commands(self) -> None: ...
