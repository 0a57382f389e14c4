"""JSON.SET without REPLACE."""

from raftkv.commands.args import syntax_error
from raftkv.commands.json import writes
from raftkv.legacy import replaces


@replaces(writes._replace)
def _unknown_option(*_: object) -> None:
    raise syntax_error()
