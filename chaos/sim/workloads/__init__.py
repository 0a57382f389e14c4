"""Simulated clients, and the guarantees that each kind checks."""
