"""Copies that leave the machine: scheduled backups, and the leader's role in a shared archive."""

from raftkv.server.offsite.connection import BACKUP_SERVICE, backup_connection
from raftkv.server.offsite.service import OffsiteCopies

__all__ = ["BACKUP_SERVICE", "OffsiteCopies", "backup_connection"]
