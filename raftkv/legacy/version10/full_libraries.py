"""A full node refused FUNCTION LOAD with REPLACE too."""

from raftkv.commands.registry import Argv, Command
from raftkv.legacy import replaces
from raftkv.machine import alarms


@replaces(alarms.needs_free_memory)
def _needs_free_memory(command: Command, _argv: Argv, _version: int) -> bool:
    return alarms.takes_space(command)
