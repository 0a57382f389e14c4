"""A hook did not name its user, and kept the rights that it was added with."""

from __future__ import annotations

from raftkv.access.scripts import AS, creator_of, with_creator
from raftkv.commands.registry import Argv
from raftkv.hooks.revocation import changed_user
from raftkv.legacy import amends, replaces
from raftkv.rules import Rule


@amends(with_creator)
def _only_if_wrapped(newer: Rule, argv: Argv, user: str, version: int) -> object:
    """The name is ignored, unless the cluster version rises before the command is logged."""
    return newer(argv, user, version) if argv[0].upper() == AS else argv


@replaces(creator_of)
def _nobody(_ctx: object) -> str:
    return ""


@replaces(changed_user)
def _never(*_args: object) -> None:
    return None
