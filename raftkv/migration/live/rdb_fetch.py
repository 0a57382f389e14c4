"""Fetches RDB files for a one-time ``raftkv import redis://...``: one per server, or per Redis Cluster master."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from raftkv.errors import RaftKVError
from raftkv.migration.file_source import ShardFile
from raftkv.migration.live.link import Position, open_link
from raftkv.migration.live.redis_cluster import View, instability, newest, view_from, views_of
from raftkv.migration.live.remote import Remote


@contextmanager
def fetch_rdb_files(remote: Remote) -> Iterator[list[ShardFile]]:
    """Yield temporary RDB files that together hold all keys of ``remote``. Raises RaftKVError."""
    view = view_from(remote)
    with ExitStack() as files:
        if view is None:
            copy = _fetch(remote, files)
            view_from(remote)  # a raftkv cluster may have been sharded before the copy began
            yield [ShardFile(copy)]
            return
        view = newest([view])
        _require_stable(view)
        copies = [ShardFile(_fetch(node.remote, files), node.owns) for node in view.masters]
        _require_stable(view)  # a key that migrated between two fetches could be in neither file
        yield copies


def _fetch(remote: Remote, files: ExitStack) -> Path:
    with open_link(remote, Position(), copy_only=True) as link:
        return Path(files.enter_context(link.copy()).name)


def _require_stable(view: View) -> None:
    if reason := instability(view, views_of(view.masters)):
        raise RaftKVError(
            f"{reason}, so a copy could miss keys. Nothing was imported: run the same command again when "
            "redis-cli --cluster check reports no problem, or use --follow"
        )
