"""Tests of the proxy, which share one sharded cluster."""
