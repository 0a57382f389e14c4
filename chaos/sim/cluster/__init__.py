"""The simulated cluster: nodes, network, storage and virtual time."""
