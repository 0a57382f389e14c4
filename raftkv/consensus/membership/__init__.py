"""The cluster configuration and its changes."""
