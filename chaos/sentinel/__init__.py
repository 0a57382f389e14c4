"""Runs the chaos tests against Redis or Valkey, with replicas and Sentinel, for comparison with raftkv."""
