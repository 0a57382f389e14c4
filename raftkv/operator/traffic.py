"""Takes members out of the Services before they are removed. A removed node fails every request at once, but its
readiness probe needs several seconds to notice.
"""

from __future__ import annotations

from typing import Final

from raftkv.operator.names import SERVING
from raftkv.operator.observation import Observation, Pod, Shard, annotation
from raftkv.operator.spec import GROUP
from raftkv.operator.steps import Patch, Progress

DRAIN_S: Final = 30
"""The time for load balancers to send new clients elsewhere, and for short connections to end."""
SINCE: Final = f"{GROUP}/serving-changed"
"""The annotation with the Unix time at which the operator last set a pod's label SERVING."""


def selector(shard: Shard) -> dict[str, str]:
    """Return the selector of the Services for clients. Pods of the chart or of release 0.2.0 first need the label."""
    return shard.names.labels | ({SERVING: "yes"} if all(map(_label, shard.pods.values())) else {})


def drain(seen: Observation, shard: Shard, progress: Progress) -> list[str]:
    """Label the pods, and return those beyond the spec's replicas that may still get new clients."""
    wanted, undrained = shard.names.members(seen.spec.replicas), []
    others_serve = any(pod.ready for name, pod in shard.pods.items() if name in wanted)
    for name, pod in sorted(shard.pods.items()):
        label = "no" if name not in wanted and others_serve and SERVING in selector(shard) else "yes"
        if _label(pod) != label:
            metadata = {"labels": {SERVING: label}, "annotations": {SINCE: f"{seen.now:.0f}"}}
            progress.steps.append(Patch("Pod", name, {"metadata": metadata}))
        drained = _label(pod) == label == "no" and seen.now - float(annotation(pod.raw, SINCE) or 0) > DRAIN_S
        if name not in wanted and pod.ready and not drained:
            undrained.append(name)
    return undrained


def _label(pod: Pod) -> str:
    return str(pod.raw["metadata"].get("labels", {}).get(SERVING, ""))
