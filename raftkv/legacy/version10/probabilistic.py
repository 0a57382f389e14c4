"""A limit ended the replies of a command such as BF.MADD, and the items before it stayed."""

from raftkv.commands.probabilistic import common
from raftkv.legacy import replaces


@replaces(common._refuses_all)
def _only_the_rest(_ctx: object, _failure: object) -> bool:
    return False
