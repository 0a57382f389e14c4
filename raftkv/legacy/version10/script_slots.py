"""A script could catch the error for a key outside its slots, and that of SORT for such a pattern."""

from raftkv.commands.scripts import script_slot
from raftkv.errors import CommandError, LimitError
from raftkv.legacy import replaces
from raftkv.protocol.replies import Reply


@replaces(script_slot.ScriptSlot.final_reply, script_slot.ScriptSlot.leave_with_hook)
def _own_reply(_slot: object, reply: Reply, _version: int) -> Reply:
    return reply


@replaces(script_slot.unlike_refusal, script_slot.without_retry)
def _own_error(error: CommandError, _version: int) -> CommandError:
    return error


@replaces(script_slot.ScriptSlot._leave)
def _error_to_catch(_slot: object, message: str, _version: int) -> LimitError:
    return LimitError(message)


@replaces(script_slot._sorts_by_other_slots, script_slot._is_still_whole, script_slot._hooks_see_all_keys)
def _never(*_args: object) -> bool:
    return False
