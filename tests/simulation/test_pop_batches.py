"""The profile `batches` finds bugs that are injected into pop batches. The tests over all profiles show that it passes."""

from __future__ import annotations

from dataclasses import replace

from chaos.sim.profiles import PROFILES
from raftkv.machine.blocked_clients import BlockedCommand
from raftkv.server.blocking import PopBatch
from tests.simulation.engines import Simulator

SHORT = replace(PROFILES["batches"], storm_s=3.0, calm_s=0.5)


def test_a_delivery_that_ignores_disconnected_clients_loses_an_element(finds, monkeypatch):
    monkeypatch.setattr(PopBatch, "accepts", lambda *_: True)
    finds(Simulator(SHORT), "lost element")


def test_undoing_the_delivered_rows_too_gives_an_element_twice(finds, monkeypatch):
    undo = BlockedCommand.batch_undo
    monkeypatch.setattr(BlockedCommand, "batch_undo", lambda batch, *_: undo(batch))
    finds(Simulator(SHORT), "given twice")


def test_a_batch_that_is_not_undone_when_its_node_has_ended_loses_an_element(finds, monkeypatch):
    undo = BlockedCommand.batch_undo
    monkeypatch.setattr(BlockedCommand, "batch_undo", lambda batch, *rows: undo(batch, *rows) if rows else [])
    finds(Simulator(SHORT), "lost element")
