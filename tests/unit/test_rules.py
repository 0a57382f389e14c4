"""The selection of rules by cluster version."""

from inspect import signature
from itertools import product
from types import SimpleNamespace

import pytest

from raftkv import legacy
from raftkv.access import scripts
from raftkv.commands.cluster_wide import cluster_wide_handler
from raftkv.commands.registry import all_commands
from raftkv.rules import CURRENT, rules_of, versioned
from raftkv.versions import LATEST, V1, V3, V4, V7, V8


@pytest.fixture
def rule():
    @versioned
    def made(_ctx, first=1, *, second=2):
        return [first, second]

    rules_of.cache_clear()
    yield made
    for table in (CURRENT, *legacy._OVERRIDES.values()):
        table.pop(made, None)
    rules_of.cache_clear()


def written_in(folder, function):
    function.__module__ = f"raftkv.legacy.{folder}.sample"
    return function


def test_an_override_applies_up_to_its_version_on_top_of_later_ones(rule):
    legacy.amends(rule)(written_in("version3", lambda newer, ctx, first, second: newer(ctx, -first, second=second)))
    legacy.replaces(rule)(written_in("version7", lambda ctx, first, second: [second, first]))
    found = [rule(SimpleNamespace(version=version)) for version in (V1, V3, V4, V7, V8, LATEST)]
    assert found == [[2, -1], [2, -1], [2, 1], [2, 1], [1, 2], [1, 2]]


def test_mistaken_declarations_are_refused(rule):
    old = legacy.replaces(rule)(written_in("version7", lambda *_: None))
    with pytest.raises(TypeError, match="twice"):
        legacy.replaces(rule)(old)
    with pytest.raises(TypeError, match="not marked"):
        legacy.replaces(written_in)(old)
    with pytest.raises(TypeError, match="needs one of these parameters"):
        versioned(written_in)


@pytest.mark.parametrize("version", [1, 8])
def test_a_hook_that_is_sent_before_the_first_upgrade_needs_no_old_rule(monkeypatch, version):
    argv = b"HOOK.ADD audit k* AFTER f".split()
    monkeypatch.setitem(scripts._with_all_rules.__globals__, "rules_of", None)
    assert scripts.as_unrestricted(argv, version) == scripts.as_unrestricted(argv)


@pytest.mark.parametrize("version", range(V7, LATEST + 1))
def test_a_command_is_unknown_in_every_version_before_its_own(version):
    assert all(command.is_unknown_in(version) == (command.version > version) for command in all_commands())


def test_every_versioned_function_has_an_override():
    assert rules_of(V1).keys() ^ rules_of(V1, in_server=True).keys() == CURRENT.keys()


def test_every_override_takes_the_arguments_of_its_function():
    for version, in_server in product(range(V1, LATEST), (False, True)):
        for marked, old in rules_of(version, in_server=in_server).items():
            parameters = signature(marked).parameters
            keywords = {name: None for name, item in parameters.items() if item.kind is item.KEYWORD_ONLY}
            signature(old).bind(*(parameters.keys() - keywords), **keywords)


def test_no_handler_is_registered_before_it_is_marked():
    """With ``@versioned`` above ``@command``, old entries would get today's rule."""
    rules_of(V1)
    for top in all_commands():
        for command in (top, *top.subcommands.values()):
            assert (cluster_wide_handler(command) or command.function) not in CURRENT.values(), command.full_name
