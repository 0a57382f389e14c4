"""Offline tools that inspect, back up, repair and restore a node's files without a running server."""
