"""The command methods as seen by the asyncio client and by pipelines.

At runtime these are the same methods; only the result of ``_call``, and hence the return types, differ. The types are
in ``stubs.pyi``, which :mod:`raftkv.client.make_stubs` generates. A test fails if that file is out of date.
"""

from raftkv.client.commands import Commands

AsyncCommands = Commands
PipelineCommands = Commands
