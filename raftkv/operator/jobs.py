"""The Jobs that restore, recover and back up. Each leaves its result as its termination message."""

from __future__ import annotations

from shlex import join
from typing import Final

from raftkv.operator import pods
from raftkv.operator.names import APP, CLIENT_PORT, DATA, OWNER, UNUSED, VOLUME, ShardNames, claim_of, mounted_secret
from raftkv.operator.spec import ClusterSpec, Json, Restore

JOB_APP: Final = "raftkv-job"
"""Not the nodes' label, or the Services would send clients to a Job."""
RESULT: Final = "/dev/termination-log"
TMPDIR: Final = {"name": "TMPDIR", "value": "/tmp"}  # noqa: S108 -- the pod's own
REPORT: Final = "/tmp/report"  # noqa: S108 -- the pod's own

SUMMARIZE: Final = """\
import json, sys
report = {name: value for name, value in json.load(sys.stdin).items() if name in sys.argv[1:]}
if len(report.get("point", "")) > 3400:
    del report["point"]
warnings = report.get("warnings", [])
while len(json.dumps(report)) > 4000 and warnings:
    del warnings[-1]
    report["warnings"] = [*warnings, "further warnings are left out"]
print(json.dumps(report))
"""
"""Keeps the named fields of a report. Kubernetes cuts off a termination message at 4,096 bytes."""

LOGIN: Final = """\
export RAFTKV_USER="$(printenv OPERATOR_USER | tr -d '\\r')"
export REDISCLI_AUTH="$(printf %s "${OPERATOR_PASSWORD:-$PASSWORD}" | tr -d '\\r')"
"""
"""Makes the CLI log in like the operator, which ignores a final line break in a Secret."""

CLEAR: Final = f"""\
if [ ! -e {UNUSED} ] && [ -e {DATA} ]; then
  echo "the volume holds the data of an earlier cluster; restore under another name, or delete its claim" >&2
  exit 1
fi
touch {UNUSED} && sync {VOLUME} && rm -rf {DATA} || exit
"""
"""Deletes an earlier attempt to restore, and nothing else: even a new claim can be bound to a volume with data."""

RECOVER: Final = f"""\
set -e
report=$(raftkv recover --data {DATA} --json) || true
# A repeated run finds the new ID, unless the first one was interrupted.
if echo "$report" | grep -qF "\\"cluster_id\\": \\"$NEW_ID\\"" && echo "$report" | grep -qF '"next_cluster_id": ""'; then
  exit 0
fi
if [ ! -e "$COPY" ]; then
  rm -rf "$COPY.partial"
  cp -a {DATA} "$COPY.partial" || {{ rm -rf "$COPY.partial"; exit 1; }}
  sync
  mv "$COPY.partial" "$COPY"
  sync
fi
raftkv recover --data {DATA} --force-new-cluster --cluster-id "$NEW_ID" --yes-i-accept-data-loss
"""


def copy_path(incident: str) -> str:
    return f"{VOLUME}/before-recovery-{incident}"


def recover(spec: ClusterSpec, names: ShardNames, survivor: str, incident: str, new_id: str) -> Json:
    """Return the spec of the Job that copies the survivor's directory and forces a new cluster from it."""
    env = [{"name": "NEW_ID", "value": new_id}, {"name": "COPY", "value": copy_path(incident)}]
    return _job(spec, names, RECOVER, env, {}, "", volume_of=survivor)


def inspect(spec: ClusterSpec, names: ShardNames, pod: str) -> Json:
    """Return the spec of the Job that reports what a pod's volume holds. Exit status 1 still comes with a report."""
    script = f"[ -d {DATA} ] || exit 0\nraftkv recover --data {DATA} --json >{REPORT} || [ -s {REPORT} ] || exit\n"
    script += _summarize("cluster_id", "members", "last_term", "last_index")
    return _job(spec, names, script, [], {}, "", volume_of=pod)


def _summarize(*fields: str) -> str:
    return f"{join(['python', '-c', SUMMARIZE, *fields])} <{REPORT} >{RESULT}"


def restore(spec: ClusterSpec, request: Restore, shards: list[ShardNames], index: int, name: str, point: str) -> Json:
    """Return the spec of the Job that restores a shard's first pod as its only member.

    ``point`` is the one that another shard has reported, if any.
    """
    names, secrets = shards[index], {}
    words = ["raftkv", "restore", request.source, "--data", DATA, "--id", names.pod(0), "--cluster-id", name, "--json"]
    if len(shards) == 1 and not request.shard_numbers:
        words += ["--peers", names.peers(1)]
    else:
        for number, shard in zip(request.shard_numbers or range(len(shards)), shards, strict=True):
            words += ["--shard", f"{number}:{shard.peers(1)}"]
    if point:
        words += ["--point", point]
    if request.to_time:
        words += ["--to-time", request.to_time]
    if request.strict:
        words.append("--strict")
    if request.identity_secret:
        secrets["identity"] = (request.identity_secret, "/etc/raftkv-identity")
        words += ["--identity", "/etc/raftkv-identity/identity"]
    script = f"{CLEAR}{join(words)} >{REPORT} || exit\n"
    script += _summarize("cluster_id", "keys", "source", "time", "point", "warnings")
    return _job(spec, names, script, [], secrets, request.credentials_secret, volume_of=names.pod(0))


def backup(spec: ClusterSpec, names: ShardNames, pod: str, address: str) -> Json:
    """Return the spec of the Job that takes a backup through ``pod``. A Service would spread its connections."""
    recipients = spec.backup.recipients if spec.backup else ()
    words = ["raftkv", "backup", "--address", f"{pod}.{names.domain}:{CLIENT_PORT}", "-o", address]
    words += [word for key in recipients for word in ("--recipient", key)]
    script = join(words) if recipients else f"{join(words)} && {join(['raftkv', 'backup', 'verify', address])}"
    keys = {
        "PASSWORD": {"name": mounted_secret(names.cluster), "key": "password"},
        "OPERATOR_USER": {"name": spec.secret_name, "key": "operator-user", "optional": True},
        "OPERATOR_PASSWORD": {"name": spec.secret_name, "key": "operator-password", "optional": True},
    }
    env: list[Json] = [{"name": name, "valueFrom": {"secretKeyRef": key}} for name, key in keys.items()]
    secrets = {}
    if spec.tls and spec.tls.clients != "no":
        secrets["tls"] = (spec.tls.secret_name, pods.TLS_FOLDER)
        env += pods.CLI_TLS
    job = _job(spec, names, LOGIN + script, env, secrets, spec.backup.credentials_secret if spec.backup else "")
    return job | {"backoffLimit": 0}  # a second attempt could only report that the first one's files exist


def _job(
    spec: ClusterSpec,
    names: ShardNames,
    script: str,
    env: list[Json],
    secrets: dict[str, tuple[str, str]],
    credentials: str,
    *,
    volume_of: str = "",
) -> Json:
    container: Json = {"name": "job", "command": ["sh", "-c", script], "env": [*env, TMPDIR]}
    if volume_of:
        container["volumeMounts"] = [{"name": "data", "mountPath": VOLUME}]
    pod = pods.pod_spec(spec, container, secrets, credentials) | {"restartPolicy": "Never"}
    if volume_of:
        pod["volumes"].append({"name": "data", "persistentVolumeClaim": {"claimName": claim_of(volume_of)}})
    return {
        "backoffLimit": 2,
        "podReplacementPolicy": "Failed",  # never two pods at once
        "template": {"metadata": {"labels": {APP: JOB_APP, OWNER: names.cluster}}, "spec": pod},
    }
