"""`raftkv chaos`: runs a workload while a nemesis injects faults, checks the history and writes a report."""
