"""Runs ``raftkv sim`` as ``python -m chaos.sim``."""

from __future__ import annotations

import typer

from chaos.sim.command import sim

if __name__ == "__main__":
    typer.run(sim)
