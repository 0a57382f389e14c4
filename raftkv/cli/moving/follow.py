"""``raftkv import --follow``: a replica of a Redis that writes into a cluster, until it is told to end.

Redis --link.py--> offline/mirror.py --target.py--> cluster
"""

from __future__ import annotations

import json
import signal
import sys
import time
from collections.abc import Mapping
from dataclasses import replace
from itertools import chain, islice
from typing import Any, Final

from raftkv.cli.importer import BATCH_BYTES, Counts, Sender, left_out
from raftkv.cli.moving.lag import QUIET_S, Lag
from raftkv.cli.moving.link import Link, Position, Stream, linked
from raftkv.cli.moving.remote import LinkError, Remote, ask
from raftkv.cli.moving.target import Target
from raftkv.clock import SystemClock
from raftkv.commands.args import shown
from raftkv.errors import RaftKVError
from raftkv.offline.mirror import Batch, Mirror, Step
from raftkv.store.rdb_reader import RdbReader, Skipped, Source, UnsupportedError

COPY_KEYS: Final = 1000
"""Of a copy, in one transaction."""
SOON_MS: Final = 2000
"""A batch that takes longer to be committed may have to be written again."""
ASK_S: Final = 0.25
"""How often Redis is asked how far it is."""
IDLE_S: Final = 1.0
"""An import with nothing to write makes sure so often that the cluster is there, and that nobody has taken over."""
RECONNECT_S: Final = 0.25
ENDING_S: Final = 10.0
"""After Ctrl-C, what Redis had by then is waited for so long."""
EXIT_BEHIND: Final = 3


class Display:
    """A line for each new state, and now and then within one; on a terminal that one is written over."""

    def __init__(self, *, as_json: bool) -> None:
        self._as_json = as_json
        self._terminal = sys.stdout.isatty() and not as_json
        self._state, self._shown_at = "", 0.0

    def show(self, state: str, text: str, **figures: object) -> None:
        """``figures`` are for JSON alone."""
        now, same = time.monotonic(), state == self._state
        if same and now - self._shown_at < (ASK_S if self._terminal else 5.0):
            return
        line = json.dumps({"state": state, "text": text, **figures}) if self._as_json else f"{state}: {text}"
        print(("\x1b[F\x1b[K" if same and self._terminal else "") + line, flush=True)
        self._state, self._shown_at = state, now


class Follower:
    """One run. Raises ValueError for databases that cannot be followed, and RaftKVError."""

    def __init__(
        self,
        remote: Remote,
        sender: Sender,
        databases: Mapping[int, int] | None,
        *,
        skip_unsupported: bool,
        as_json: bool,
    ) -> None:
        if databases and len(set(databases.values())) < len(databases):
            raise ValueError("--follow cannot put two databases of Redis into one: their keys may have the same names")
        self._remote, self._databases, self._skip_unsupported = remote, databases, skip_unsupported
        self._show = Display(as_json=as_json).show
        name = remote.name + "".join(f"/{source}:{target}" for source, target in sorted((databases or {}).items()))
        self._target = Target(sender.client, name, self._wait_for_cluster)
        self._position = Position()
        """Where the stream of this link began, or that of the next begins."""
        self._mirror = Mirror(databases, 0)
        self._counts = Counts()
        self._clock = SystemClock()
        self._ahead_ms = 0
        """Redis' clock, of this machine's."""
        self._copies = self._changes = 0
        self._streaming = False
        self._told_to_end_at: float | None = None

    def run(self) -> int:
        """Until SIGINT or SIGTERM; the exit code."""
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, self._on_signal)
        try:
            quiet, complete = self._follow(), True
            self._target.release()
        except KeyboardInterrupt:
            quiet = complete = False
        except RaftKVError as error:
            if not self._copies:
                raise
            raise RaftKVError(
                f"{error.message}\nThe cluster follows no more. Mend the cause and run the same command again."
            ) from error
        finally:
            signal.setitimer(signal.ITIMER_REAL, 0)
        if not complete:
            text = "the cluster may LACK CHANGES of Redis. Do not switch over; run the same command again"
        elif quiet:
            text = f"the cluster has all {self._mirror.size:,} keys of Redis; switch over now"
        else:
            text = "the cluster has all that Redis had a moment ago, but its writers may not have stopped"
        skipped = self._counts.left_out()
        text = "\n".join([text, *left_out(skipped)])
        self._show("ended", text, complete=complete, safe=quiet, skipped=skipped, **self._figures())
        return 0 if complete else EXIT_BEHIND

    def _on_signal(self, *_: object) -> None:
        """To end at any point does no harm: the next run begins with a copy."""
        if self._told_to_end_at is not None or not self._streaming:
            raise KeyboardInterrupt
        self._told_to_end_at = time.monotonic()
        signal.signal(signal.SIGALRM, self._on_signal)
        signal.setitimer(signal.ITIMER_REAL, ENDING_S)

    def _wait_for_cluster(self, reason: str) -> None:
        self._show("waiting", f"for the cluster: {reason}")

    def _figures(self) -> dict[str, int]:
        return {"keys": self._mirror.size, "changes": self._changes, "copies": self._copies}

    def _follow(self) -> bool:
        """Link after link. Whether Redis was quiet at the end."""
        while True:
            try:
                with self._remote.connection() as asked:
                    self._offset_of(asked)  # a refusal should come before the copy
                if not self._copies:
                    self._show("connecting", f"waiting for a copy from Redis at {self._remote.name}")
                with linked(self._remote, self._position) as link:
                    if link.continues:
                        self._position = link.position
                        link.listen()
                    else:
                        self._copy(link)
                    return self._stream(link)
            except LinkError as error:
                self._streaming = False
                if not self._copies:
                    raise
                self._show("reconnecting", error.message)
                time.sleep(RECONNECT_S)

    def _offset_of(self, asked: Any) -> int | None:
        """How far Redis is; None if that says nothing: it has another history, or has lost its own master."""
        lines = ask(asked, "INFO").decode(errors="replace").splitlines()
        info = dict(line.split(":", 1) for line in lines if ":" in line)
        if "raftkv_version" in info:
            raise RaftKVError(f"{self._remote.name} is a raftkv node; it can be copied, without --follow")
        if "server_time_usec" in info:
            self._ahead_ms = int(info["server_time_usec"]) // 1000 - self._clock.wall_ms()
        if info.get("master_link_status") == "down" or info.get("master_replid") != self._position.history:
            return None
        return int(info["master_repl_offset"])

    def _copy(self, link: Link) -> None:
        """Nothing is written before all of the copy has been read."""
        self._position, self._counts = Position(), Counts()
        self._mirror = mirror = Mirror(self._databases, self._clock.wall_ms() + self._ahead_ms)
        self._show("receiving", "a new copy: Redis cannot go on where the link broke" if self._copies else "the copy")
        with link.copy() as file:
            link.listen()
            reader = RdbReader(Source(file, f"the copy of {self._remote.name}"), self._skip_unsupported)
            for event in reader:
                if isinstance(event, Skipped):
                    self._counts.take(event, 0)
                else:
                    mirror.load(event)
        if not self._copies:
            self._target.claim()
        self._copies += 1
        gone = [place for place in self._target.brought() if place not in mirror]
        places, done, total = chain(gone, mirror), 0, len(gone) + mirror.size
        while some := list(islice(places, COPY_KEYS)):
            self._show("copying", f"{done:,} of {total:,} keys", done=done, total=total)
            self._target.replace(mirror, some, BATCH_BYTES)
            done += len(some)
        # A Redis that is a replica passes on its master's stream, in the middle of which a database is selected.
        self._position = replace(link.position, database=max(0, int(reader.facts.get("repl-stream-db", 0))))

    def _stream(self, link: Link) -> bool:
        stream = Stream(self._position)
        try:
            with self._remote.connection() as asked:
                return self._keep_up(link, stream, asked)
        except LinkError:
            link.close()
            while data := link.take():  # Redis may never be able to send it again
                self._apply(stream.feed(data))
            raise
        finally:
            self._position = stream.position

    def _keep_up(self, link: Link, stream: Stream, asked: Any) -> bool:
        lag = Lag(time.monotonic(), self._position.offset)
        asked_at, offset = 0.0, None
        self._streaming = True
        while self._told_to_end_at is None or lag.complete_at < self._told_to_end_at:
            if (now := time.monotonic()) - asked_at >= ASK_S:
                asked_at = now
                if (offset := self._offset_of(asked)) is not None:
                    lag.mark(now, offset)
            writes = self._apply(stream.feed(link.take()))
            link.committed = stream.position.offset
            lag.committed(time.monotonic(), stream.position.offset, wrote=writes > 0)
            if offset is None:
                self._show("waiting", "Redis has lost its own master, or has a new one")
            else:
                self._tell(lag)
        return lag.is_safe(time.monotonic())

    def _apply(self, steps: list[Step]) -> int:
        """How many of them were writes of clients."""
        batch, now_ms = Batch(self._target.now_ms + SOON_MS), self._clock.wall_ms() + self._ahead_ms
        for database, argv in steps:
            try:
                lacking = self._mirror.run(database, argv, now_ms, batch)
            except UnsupportedError:
                if not self._skip_unsupported:
                    raise
                lacking = [Skipped(shown(argv[0]), shown(b"".join(argv[1:2])))]
                batch.writes += 1
            for one in lacking:
                if not self._skip_unsupported:
                    raise one.refused(f"Redis at {self._remote.name}")
                self._counts.take(one, 0)
        if batch.changed or time.monotonic() - self._target.answered_at >= IDLE_S:
            self._target.deliver(self._mirror, batch)
        self._changes += batch.writes
        return batch.writes

    def _tell(self, lag: Lag) -> None:
        now, skipped = time.monotonic(), self._counts.skipped.total()
        if lag.is_safe(now):
            state, text = "safe", f"in step, and no write for {QUIET_S:g} s: press Ctrl-C, then switch over"
        else:
            state = "following"
            text = f"{lag.behind_s(now):.1f} s and {lag.behind_bytes:,} bytes behind, {self._changes:,} changes so far"
        text += f"; {skipped:,} LEFT OUT" if skipped else ""
        self._show(state, text, lag_s=round(lag.behind_s(now), 3), lag_bytes=lag.behind_bytes, **self._figures())
