"""Brings a change of the user's Secret to the nodes without a failed request.

Pods mount a second Secret, which the operator takes through three stages: the new value is also accepted, it becomes the
primary one, and the old one is dropped. Each stage begins when all running nodes have confirmed the one before.
"""

from __future__ import annotations

from base64 import b64encode
from dataclasses import dataclass
from typing import Final

from raftkv.operator.admission import SECRET_KEYS, secret_problem
from raftkv.operator.names import mounted_secret
from raftkv.operator.objects import contains, new_object
from raftkv.operator.observation import Observation, Shard, annotation, secret_of_volume, secret_values
from raftkv.operator.spec import GROUP, Json
from raftkv.operator.steps import Apply, Patch, Progress
from raftkv.util.secret_files import EXTRA_VALUES_MAX, fingerprint

SWAPPED: Final = f"{GROUP}/password-changed"
"""The annotation with the Unix time at which the password became the primary one."""
VERSION: Final = f"{GROUP}/secret-version"
"""A pod's annotation. Any change of a pod makes kubelet refresh its Secrets at once, instead of within a minute."""

Values = dict[str, list[str]]
"""The accepted values of each key, the primary one first."""


@dataclass(frozen=True, slots=True)
class Rotation:
    """The condition SecretsApplied. It is true if the values of the user's Secret work on all running nodes."""

    applied: bool
    reason: str
    message: str


def accepted(secret: Json | None) -> Values:
    """Return the values in a mounted Secret."""
    found = secret_values(secret)
    return {key: [found[key], *found.get(f"{key}.extra", "").splitlines()] for key in SECRET_KEYS if key in found}


def next_values(values: list[str], wanted: str, *, confirmed: bool, expired: bool) -> list[str]:
    """Return the next stage of one key. ``expired`` says that former values need no longer be accepted."""
    if wanted not in values:
        if len(values) <= EXTRA_VALUES_MAX:
            return [*values, wanted]
        wanted = values[0]  # no node starts with more values, so the old ones must expire first
    if not confirmed:
        return values
    if values[0] != wanted:
        return [wanted, *(value for value in values if value != wanted)]
    return [wanted] if expired else values


def advance(seen: Observation, shards: list[Shard], progress: Progress) -> Rotation:
    """Take the next step of a rotation, and return its state."""
    own, mounted = seen.secret(seen.spec.secret_name), seen.secret(mounted_secret(seen.name))
    if problem := secret_problem(seen):
        return Rotation(False, "InvalidSecret", f"{problem}; the nodes keep their values")
    if mounted is None or len(values := accepted(mounted)) < len(SECRET_KEYS):
        # An adopted release's nodes may have other values than the spec's Secret.
        in_use = (seen.secret(secret_of_volume(pod.raw["spec"], "secret")) for pod in shards[0].pods.values())
        progress.steps.append(Apply(_secret(seen, accepted(next(filter(None, in_use), own)), "")))
        return Rotation(False, "Rotating", "the nodes' Secret is being created")
    wanted, swapped = secret_values(own), annotation(mounted, SWAPPED)
    behind = _unconfirmed(shards, values, mounted["metadata"]["resourceVersion"], progress)
    left_s = float(swapped or 0) + seen.spec.old_password_seconds - seen.now
    new = {
        key: next_values(values[key], wanted[key], confirmed=not behind, expired=key != "password" or left_s <= 0)
        for key in SECRET_KEYS
    }
    body = _secret(seen, new, f"{seen.now:.0f}" if new["password"][0] != values["password"][0] else swapped)
    if new != values or not contains(mounted, body):
        progress.steps.append(
            Apply(body, "; ".join(_event(key, values[key], new[key]) for key in new if new[key] != values[key]))
        )
    if wanted["password"] not in new["password"] and left_s > 0:
        behind.insert(0, f"{EXTRA_VALUES_MAX} old passwords must expire first; wait, or lower spec.oldPasswordSeconds")
    if any(values[key][0] != wanted[key] for key in SECRET_KEYS):
        return Rotation(False, "Rotating", "; ".join(["the new values are being distributed", *behind[:3]]))
    replies = [reply for shard in shards for reply in shard.nodes.fingerprints.values()]
    if any(len(listed) > 1 for found in (values, *replies) for listed in found.values()):
        return Rotation(True, "OldValuesAccepted", "the new values work everywhere, and old ones still do")
    return Rotation(True, "Applied", "the nodes accept only the present values")


def _unconfirmed(shards: list[Shard], values: Values, version: str, progress: Progress) -> list[str]:
    """Return a line for each running pod that has not confirmed the values, and make kubelet refresh those pods."""
    expected = {key.replace("-", "_"): list(map(fingerprint, listed)) for key, listed in values.items()}
    behind = []
    for shard in shards:
        for name, pod in sorted(shard.pods.items()):
            reply = shard.nodes.fingerprints.get(name)
            if reply == expected or not pod.running:
                continue
            behind.append(f"{name}: {shard.nodes.errors.get(name, 'has not read them yet')}")
            if reply and annotation(pod.raw, VERSION) != version:
                progress.steps.append(Patch("Pod", name, {"metadata": {"annotations": {VERSION: version}}}))
    return behind


def _event(key: str, old: list[str], new: list[str]) -> str:
    if len(new) == len(old):
        return f"The new {key} works on all nodes"
    return f"Distributing the new {key}" if len(new) > len(old) else f"Dropping the old {key}"


def _secret(seen: Observation, values: Values, swapped: str) -> Json:
    files = {key: listed[0] for key, listed in values.items()}
    files |= {f"{key}.extra": "\n".join(listed[1:]) for key, listed in values.items() if listed[1:]}
    data = {name: b64encode(text.encode()).decode() for name, text in files.items()}
    annotations = {SWAPPED: swapped} if swapped else {}
    return new_object(seen, "Secret", mounted_secret(seen.name), {"data": data}, annotations=annotations)
