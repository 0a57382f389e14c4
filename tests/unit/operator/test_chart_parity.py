"""The chart and the operator define the same pod, apart from the differences that are listed here."""

from __future__ import annotations

import json

import pytest

from raftkv import __version__
from raftkv.operator.names import REVISION, SERVING
from tests.unit.docker.test_kubernetes import documents, of_kind, render
from tests.unit.operator.world import World

pytestmark = pytest.mark.extended  # needs Helm

SHARED = {
    "tls": {"secretName": "tls", "http": "yes"},
    "api": {"enabled": True, "hosts": ["db.example"]},
    "zones": {"enabled": True, "pods": {"db-0": "a"}, "preferred": ["a", "b"]},
    "antiAffinity": "required",
    "nodeSelector": {"disk": "ssd"},
    "tolerations": [{"key": "db", "operator": "Exists"}],
    "settings": {"maxclients": 7},
    "storage": {"size": "1Ti", "className": "fast"},
}
BACKUP = {"to": "s3://b/p", "intervalSeconds": 60, "keep": 2, "archive": True}


def comparable(stateful_set):
    text = json.dumps(stateful_set["spec"]["template"]).replace("$(POD_NAMESPACE)", "ns")
    template = json.loads(text)
    pod = template["spec"]
    (container,) = pod["containers"]
    for owner, field in ((pod, "volumes"), (container, "env"), (container, "ports"), (container, "volumeMounts")):
        owner[field] = {item["name"]: item for item in owner[field]}
    # The operator marks its pods, and keeps their identity in its record.
    template["metadata"]["labels"].pop(SERVING, None)
    template["metadata"]["annotations"].pop(REVISION, None)
    for name in ("CLUSTER_ID", "PEERS", "JOIN", "BOOTSTRAP", "SHARD_ONLY"):
        container["env"].pop(f"RAFTKV_{name}", None)
    # The chart's pods wait for their restart permit themselves, and handle maintenance and removal at their start.
    del pod["terminationGracePeriodSeconds"], container["lifecycle"]
    container["livenessProbe"].pop("terminationGracePeriodSeconds", None)
    for name in ("POD_NAMESPACE", "MAINTENANCE"):
        container["env"].pop(name, None)
    lines = container["command"].pop().replace("'", "").splitlines()
    script = {line for line in lines if line != "fi" and "MAINTENANCE" not in line and "/var/lib/raftkv" not in line}
    return template, script, stateful_set["spec"]["volumeClaimTemplates"]


@pytest.mark.parametrize(
    ("values", "spec"),
    [
        ({}, {}),
        (SHARED, SHARED),
        ({"console": {"enabled": True}, "proxy": {"enabled": False}}, {"console": True, "proxy": False}),
        (
            {"backup": BACKUP | {"secretName": "s3"}, "imagePullSecrets": [{"name": "pull"}]},
            {"backup": BACKUP | {"credentialsSecret": "s3"}, "imagePullSecrets": ["pull"]},
        ),
    ],
)
def test_the_chart_and_the_operator_make_the_same_pod(values, spec):
    world = World(image=f"raftkv:{__version__}", **spec)
    world.set_secret("tls", dict.fromkeys(("tls.crt", "tls.key", "ca.crt"), "pem"))
    world.step()
    (rendered,) = of_kind(documents(render(release="db", secret={"name": "db-mounted"}, **values)), "StatefulSet")
    assert comparable(world.objects["StatefulSet", "db"]) == comparable(rendered)
