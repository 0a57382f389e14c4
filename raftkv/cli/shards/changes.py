"""Implements the subcommands of ``raftkv shards`` that change the cluster.

Each can be repeated after any crash: if its plan is already running, it waits for that plan, and if the goal has been
reached, it says so.
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from raftkv.admin.endpoint import Endpoint
from raftkv.admin.shards import Candidate, Json, ShardAdmin, is_removed, is_running, shard_numbered, slots_of
from raftkv.cli.progress import Progress
from raftkv.cli.shards import render
from raftkv.errors import RaftKVError, UnknownOutcomeError

POLL_S: Final = 0.2
CONTINUES: Final = "The plan continues; watch it with `raftkv shards wait`, or stop it with `raftkv shards cancel`."


class StillRunningError(RaftKVError):
    """The plan was not finished within ``--wait-timeout``."""


@dataclass(slots=True)
class Changes:
    """One invocation of a subcommand."""

    admin: ShardAdmin
    dry_run: bool = False
    force: bool = False
    wait: bool = True
    wait_s: float = 0.0
    """How long to wait for a plan; 0 is unlimited."""
    as_json: bool = False
    _plans: list[Json] = field(default_factory=list)

    def add(self, endpoints: Sequence[Endpoint]) -> None:
        """Add the clusters at ``endpoints`` one after the other."""
        for endpoint in endpoints:
            candidate, status = Candidate.at(endpoint), self.admin.status()
            shard = candidate.shard_in(status)
            if shard is None:
                if self.wait and not self.dry_run and is_running(status):
                    self._say("waiting for the plan that is already running")
                    self._follow()
                done = self._start(*candidate.words)
                number = self._plans[-1]["shard"]
            elif is_removed(shard):
                self._say(f"cluster {candidate.cluster_id} was shard {shard['number']}; it stays removed")
                continue
            else:
                self._say(f"cluster {candidate.cluster_id} is already shard {shard['number']}")
                done, number = self._attach(status), shard["number"]
            if done is not None:
                shard = shard_numbered(done, number)
                if shard is None or shard["state"] != "active":
                    raise _cancelled(f"shard {number} is not active")
                self._say(f"shard {number} is active and owns {shard['slots']:,} slots")

    def remove(self, number: int) -> None:
        status = self._after_autopilot()
        shard = shard_numbered(status, number)
        done: Json | None
        gives_up = self.force and status["phase"] == "finishing"  # a cancelled plan may be waiting for this shard
        if shard is not None and shard["state"] == "draining" and is_running(status) and not gives_up:
            done = self._attach(status)
        elif shard is not None and (shard["state"] == "retired" or (is_removed(shard) and not self.force)):
            done = status
        else:
            done = self._start("REMOVE", number)
        if done is not None and (shard := shard_numbered(done, number)) is not None:
            if not is_removed(shard):
                raise _cancelled(f"shard {number} still owns {shard['slots']:,} slots")
            self._say(render.removal_advice(shard))
            if not done["enabled"]:
                self._say("no other shard remains, so the cluster is unsharded again")

    def rebalance(self) -> None:
        status = self._after_autopilot()
        # With FORCE, the cluster lets the running plan move large slots.
        done = self._attach(status) if is_running(status) and not self.force else self._start("REBALANCE")
        if done is not None:
            self._say_slots(done)

    def move(self, first: int, last: int, target: int) -> None:
        status = self._after_autopilot()
        planned = slots_of((item["first"], item["last"]) for item in status["plan"] if item["target"] == target)
        wanted = [{"first": first, "last": last, "target": target}]
        if is_running(status) and _misplaced(status, wanted) <= planned:
            done = self._attach(status)
        else:
            done = self._start("MOVE", first, last, target)
        if done is not None:
            self._say(f"shard {target} owns {'slot' if first == last else 'slots'} {render.slot_range(first, last)}")

    def place(self, prefixes: list[str], databases: list[int], target: int | None) -> None:
        """Add or move a rule, or remove it if there is no ``target``."""
        words = [
            word for kind, names in (("PREFIX", prefixes), ("DB", databases)) for name in names for word in (kind, name)
        ]

        def shard_in(status: Json) -> int | None:
            rules = status.get("placed", ())  # older nodes report none
            names = {*prefixes, *databases}
            return next((rule["shard"] for rule in rules if names <= {*rule["prefixes"], *rule["databases"]}), None)

        status = self.admin.status()
        if self.wait and not self.dry_run and is_running(status):
            self._say("waiting for the plan that is already running")
            status = self._follow()
        change = ("UNPLACE",) if target is None else ("PLACE", target)
        done = status if shard_in(status) == target else self._start(*change, *words)
        if done is not None:
            if shard_in(done) != target:
                raise RaftKVError(
                    "the change was cancelled, or withdrawn because a shard holds keys or other data that could belong to "
                    "another; the log of shard 0's leader says which"
                )
            self._say("\n".join(render.rule_lines(done)) or "no keys are placed")

    def make_eventual(self, database: int) -> None:
        self._after_autopilot()
        plan = self.admin.change("EVENTUAL", database, dry_run=self.dry_run)
        self._plans.append(plan)
        if self.dry_run:
            self._say("dry run: nothing was changed")
        elif (done := self._complete(plan)) is not None:
            if {"database": database, "spread": True} not in done["eventual"]:
                raise RaftKVError(
                    f"the change was cancelled, or withdrawn because database {database} has come into use"
                )
            self._say(f"database {database} is eventual, and spread over all shards")

    def cancel(self) -> None:
        if not is_running(self.admin.status()):
            self._say("no plan is running")
            return
        plan = self.admin.change("CANCEL")
        self._say("the plan is cancelled; slots that have moved stay where they are")
        self._say_paused(plan)
        if self.wait:
            self._say_slots(self._follow(plan["revision"]))

    def autopilot(self, *words: str | int) -> None:
        self.admin.change("AUTOPILOT", *words)
        self._say(next(iter(render.autopilot_lines(self.admin.status())), "autopilot is off"))

    def watch(self) -> None:
        status = self.admin.status()
        if not is_running(status):
            self._say("no plan is running")
        elif (done := self._attach(status)) is not None:
            self._say_slots(done)

    def finish(self) -> None:
        """With ``--json``, print the plans that were made and the resulting status."""
        if self.as_json:
            print(json.dumps({"plans": self._plans, "status": self.admin.status()}))

    # ------------------------------------------------------------------ plans
    def _after_autopilot(self) -> Json:
        """Return the status once autopilot has no plan, which must not be mistaken for this command's own."""
        status = self.admin.status()
        is_automatic = is_running(status) and (status.get("autopilot") or {}).get("owns_plan")
        if is_automatic and not (self.force and status["errors"]):  # it may be waiting for a shard that is gone
            self._say("waiting for autopilot's plan")
            return self._follow()
        return status

    def _start(self, *words: str | int) -> Json | None:
        """Start a plan. Return the status after it has finished, or None if the command does not wait for that."""
        # A plan with a warning would never finish, or would break something.
        if not (self.dry_run or self.force) and (warnings := self.admin.change(*words, dry_run=True)["warnings"]):
            more = f" (--dry-run lists {len(warnings) - 1} more warnings)" if len(warnings) > 1 else ""
            raise RaftKVError(f"nothing was changed: {warnings[0]}{more}. Use --force to proceed anyway")
        try:
            plan = self.admin.change(*words, dry_run=self.dry_run, force=self.force)
        except UnknownOutcomeError as error:
            if self.dry_run:
                raise
            message = f"it is unknown whether the plan was started ({error.message}); repeating this command is safe"
            raise UnknownOutcomeError(message) from error
        self._plans.append(plan)
        self._say(render.plan_text(plan))
        if "spanning" in plan:
            self._say(render.spans_text(plan))
        if self.dry_run:
            self._say("dry run: nothing was changed")
            return None
        self._say_paused(plan)
        return self._complete(plan)

    def _attach(self, status: Json) -> Json | None:
        """Like :meth:`_start`, for the plan that may be running already."""
        if not is_running(status):
            return status
        self._say("a plan is already running")
        if self.dry_run:
            return None
        if self.force and not status["force"]:
            self.admin.change("REBALANCE", force=True)
        return self._complete(status)

    def _complete(self, started: Json) -> Json | None:
        """Wait for the plan in ``started``, which is a status or the reply to a change."""
        if not self.wait:
            self._say(CONTINUES)
            return None
        status = self._follow(started["revision"])
        if left := _misplaced(status, started["plan"]):
            raise _cancelled(f"{len(left):,} of its slots have not moved")
        return status

    def _follow(self, revision: int = 0) -> Json:
        """Show the progress until no plan is running at ``revision`` of the directory or later. Return the status."""
        began = time.monotonic()
        try:
            with Progress.on_stderr() as progress:
                while is_running(status := self.admin.status()) or status["revision"] < revision:
                    if self.wait_s and time.monotonic() - began >= self.wait_s:
                        text = render.progress_text(status)
                        raise StillRunningError(f"not finished after {self.wait_s:g} s: {text}. {CONTINUES}")
                    progress(render.progress_text(status))
                    time.sleep(POLL_S)
        except (OSError, RaftKVError) as error:
            if isinstance(error, StillRunningError | BrokenPipeError):
                raise
            raise RaftKVError(
                f"the progress cannot be read: {getattr(error, 'message', error)}. {CONTINUES}"
            ) from error
        return status

    def _say_paused(self, plan: Json) -> None:
        if command := plan.get("autopilot_paused_by"):
            self._say(render.PAUSED.format(command))

    def _say_slots(self, status: Json) -> None:
        owners = (shard for shard in status["shards"] if not is_removed(shard))
        self._say("slots per shard: " + ", ".join(f"{shard['number']}: {shard['slots']:,}" for shard in owners))

    def _say(self, text: str) -> None:
        print(text, file=sys.stderr if self.as_json else sys.stdout, flush=True)


def _misplaced(status: Json, transfers: list[Json]) -> set[int]:
    """Return the slots of ``transfers`` that their targets do not own."""
    owned = {shard["number"]: slots_of(shard["ranges"]) for shard in status["shards"]}
    return {
        slot
        for item in transfers
        for slot in range(item["first"], item["last"] + 1)
        if slot not in owned.get(item["target"], ())
    }


def _cancelled(what: str) -> RaftKVError:
    return RaftKVError(f"the plan was cancelled or superseded, and {what}; see: raftkv shards status")
