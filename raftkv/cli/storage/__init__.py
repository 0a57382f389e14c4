"""Subcommands for logs, snapshots, backups and data directories."""
