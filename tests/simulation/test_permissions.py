"""The fuzzer finds faults in permissions. Each injected bug removes one protection."""

from __future__ import annotations

import re
from random import Random
from unittest.mock import patch

import pytest

from chaos.fuzz import permissions
from raftkv.access import permissions as rights
from raftkv.access.scripts import unwrap_script
from raftkv.hooks import commands, lua
from raftkv.server.connections import once
from raftkv.server.telemetry import containment, logs
from tests.repetition import scaled
from tests.simulation.engines import Fuzzer

SEEDS_MAX = 10


@pytest.fixture(autouse=True)
def _keep_process_state():
    """A node enables containment and configures logging for the whole process."""
    with patch.object(containment, "enable"), patch.object(logs, "configure"):
        yield


def fuzz(seeds, length=300):
    for seed in seeds:
        permissions.run(permissions.steps_of(Random(seed), length))


def once_drops_the_rights(monkeypatch):
    group_of = once.idempotent_group

    def without_rights(user, name, fingerprint, calls, **limits):
        return group_of(user, name, fingerprint, [*map(unwrap_script, calls)], **limits)

    monkeypatch.setattr(once, "idempotent_group", without_rights)


def missing_rights_mean_unrestricted(monkeypatch):
    once_drops_the_rights(monkeypatch)
    monkeypatch.setattr(commands, "_creator_rules", lambda ctx: ctx.caller and ctx.caller.rules)


def hooks_see_all_arguments(monkeypatch):
    monkeypatch.setattr(lua, "visible_to", lambda *args: args[-1])


def history_needs_only_read_access(monkeypatch):
    prefixes = rights._prefixes

    def weakened(command, argv):
        return [(key, rights.READ if command.group == "history" else needed) for key, needed in prefixes(command, argv)]

    monkeypatch.setattr(rights, "_prefixes", weakened)


@pytest.mark.parametrize(
    ("inject", "report"),
    [
        (missing_rights_mean_unrestricted, "(saw a hidden value|changed a protected key).*sent as RAFT.ONCE"),
        (hooks_see_all_arguments, "saw a hidden value"),
        (history_needs_only_read_access, "discarded history"),
    ],
    ids=["missing rights", "hook arguments", "history"],
)
def test_an_injected_bug_is_found(finds, monkeypatch, inject, report):
    inject(monkeypatch)
    finds(Fuzzer("permissions", range(SEEDS_MAX), 300), re.compile(report, re.DOTALL))


def test_a_route_that_drops_the_rights_gains_nothing(monkeypatch):
    once_drops_the_rights(monkeypatch)
    fuzz([0])


@pytest.mark.soak
def test_a_long_run_finds_nothing():
    fuzz(range(scaled(10)), 2000)
