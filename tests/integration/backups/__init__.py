"""Backups and archives in object storage, against SeaweedFS."""
