"""The search over seeds: plans, coverage, shrinking and the report."""
