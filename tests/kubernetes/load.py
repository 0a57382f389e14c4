"""A write load that runs in a pod, and the checks of its history."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Any, Final

from chaos.checkers.models import check_history, overall_validity
from chaos.history import Operation
from tests.kubernetes.harness import IMAGE, PASSWORD, WITHIN_S, Namespace, new_namespace, wait_until

RAFTKV_CLIENTS: Final = (0, 1)
REDIS_CLIENTS: Final = (2, 3)
FINAL_READER: Final = 4


@dataclass(frozen=True)
class Report:
    """What the clients saw. Failed requests include those with an unknown outcome."""

    acknowledged: int
    """The number of acknowledged writes."""
    failed: list[Operation]
    """The failed requests of raftkv's client, which retries for 20 seconds."""
    failed_plain: list[Operation]
    """The failed requests of redis-py, which never retries."""
    longest_gap_s: float
    """The longest time for which writes were attempted and none was acknowledged."""

    def __str__(self) -> str:
        return (
            f"{self.acknowledged} acknowledged writes, longest gap {self.longest_gap_s:.1f} s; failed requests: "
            f"{len(self.failed)} of raftkv's client, {len(self.failed_plain)} of redis-py"
        )


class Load:
    """Four clients that write about 70 times a second. Times are Unix times on the load pod's clock."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self._process = process

    def _call(self, method: str, **arguments: Any) -> Any:
        print(json.dumps([method, arguments]), file=self._process.stdin, flush=True)
        line = self._process.stdout.readline()
        assert line, "the load pod's program has ended"
        return json.loads(line)

    def start(
        self, namespace: Namespace, service: str = "raftkv", *, redis_port: int = 7379, password: str = PASSWORD, **more
    ) -> None:
        """Start writing through a Service. With shards, redis-py needs the proxy port, 10379."""
        host = f"{service}.{namespace.name}.svc"
        self.configure(address=f"{host}:7379", redis_address=f"{host}:{redis_port}", password=password, **more)
        self.resume()

    def configure(self, **options: Any) -> None:
        """Reconnect with another ``password``, or with ``tls``: a map from cacert, cert and key to PEM text."""
        self._call("configure", **options)

    def pause(self) -> None:
        """Return when no request is in progress."""
        self._call("pause")

    def resume(self) -> None:
        self._call("resume")
        self.wait_for_writes()

    def now(self) -> float:
        return self._call("now")

    def history(self) -> list[Operation]:
        return [Operation(**fields) for fields in self._call("history")]

    def wait_for_writes(self, count: int = 10) -> None:
        """Wait until each client has had ``count`` more writes acknowledged."""
        before = self._call("acknowledged")
        wait_until(
            lambda: all(now >= then + count for then, now in zip(before, self._call("acknowledged"), strict=True)),
            "every client writes",
        )

    def check(self) -> Report:
        """Stop, read everything, and assert that the history is linearizable and that no acknowledged write is lost."""
        history = self._finish()
        results = check_history(history)
        problems = [str(item)[:500] for result in results for item in (*result.violations[:3], result.note) if item]
        assert overall_validity(results) == "ok", "the history is not valid:\n" + "\n".join(problems)
        report = _report(history)
        print(report, *report.failed[:3], *report.failed_plain[:3], sep="\n  ")
        return report

    def check_restored(self, moment: float, margin_s: float = 0.25) -> int:
        """Stop, and assert that the cluster has the writes from before ``moment`` and none from after it.

        Return the number of writes that had to be there. ``margin_s`` allows for the difference between clocks.
        """
        history = self._finish()
        final = {item.key: item.result for item in history if item.process == FINAL_READER and item.outcome == "ok"}
        present = {value for values in final.values() for value in values}
        earlier = {
            item.argument for item in _writes(history) if item.outcome == "ok" and item.completed < moment - margin_s
        }
        later = {item.argument for item in _writes(history) if item.invoked > moment + margin_s}
        assert earlier, "nothing was written before that moment"
        assert not earlier - present, f"{len(earlier - present)} writes from before that moment are lost"
        assert not later & present, f"{len(later & present)} writes from after that moment are present"
        return len(earlier)

    def _finish(self) -> list[Operation]:
        self.pause()
        wait_until(lambda: self._call("read_all"), "the final reads")
        return self.history()


def _writes(history: list[Operation]) -> list[Operation]:
    return [item for item in history if item.action != "read"]


def _report(history: list[Operation]) -> Report:
    writes = _writes(history)
    times = sorted(item.completed for item in writes if item.outcome == "ok")
    failed = [item for item in history if item.outcome != "ok"]
    gaps = sorted(pairwise(times), key=lambda gap: gap[0] - gap[1])
    attempted = (end - start for start, end in gaps if end - start < 1 or _attempted(writes, start, end))
    return Report(
        acknowledged=len(times),
        failed=[item for item in failed if item.process in RAFTKV_CLIENTS],
        failed_plain=[item for item in failed if item.process in REDIS_CLIENTS],
        longest_gap_s=next(attempted, 0.0),
    )


def _attempted(writes: list[Operation], start: float, end: float) -> bool:
    """Return whether a write began in the first half of a gap, or lasted through it. Otherwise the load was paused."""
    middle = (start + end) / 2
    return any(
        start < item.invoked < middle or (item.outcome == "ok" and item.invoked < middle < item.completed)
        for item in writes
    )


@contextmanager
def new_load() -> Iterator[Load]:
    """Start the load pod in a namespace of its own, so that it outlives the namespace under test."""
    with new_namespace("raftkv-load") as namespace:
        # Without a request, a busy machine starves the clients, which looks like an outage.
        container = {"name": "load", "image": IMAGE, "imagePullPolicy": "IfNotPresent"}
        container |= {"command": ["sleep", "infinity"], "resources": {"requests": {"cpu": "100m"}}}
        spec = {"containers": [container], "terminationGracePeriodSeconds": 1}
        namespace.apply({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "load"}, "spec": spec})
        namespace.kubectl("wait", "--for=condition=Ready", "pod/load", f"--timeout={WITHIN_S}s")
        program = Path(__file__).with_name("load_clients.py").read_text(encoding="utf-8")
        words = namespace.kubectl_words("exec", "-i", "load", "--", "python", "-c", program)
        with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
            try:
                yield Load(process)
            finally:
                process.kill()
