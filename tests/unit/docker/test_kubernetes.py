"""The manifests in docker/kubernetes are valid for Kubernetes and match what the chart renders."""

from __future__ import annotations

import hashlib
import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import msgspec
import pytest
import yaml
from lightkube.models import apps_v1, batch_v1, core_v1, policy_v1

FOLDER: Final = Path(__file__).parents[3] / "docker" / "kubernetes"
CHART: Final = FOLDER / "chart"
MANIFESTS: Final = FOLDER / "raftkv.yaml"
KINDS: Final = {
    "StatefulSet": apps_v1.StatefulSet,
    "Job": batch_v1.Job,
    "Service": core_v1.Service,
    "Secret": core_v1.Secret,
    "PodDisruptionBudget": policy_v1.PodDisruptionBudget,
}
"""The Kubernetes API models for each kind, from the latest version."""

NO_EXTRAS: Final = {"password.extra": "", "peer-secret.extra": ""}

pytestmark = pytest.mark.extended  # needs Helm


def documents(text: str) -> list[dict[str, Any]]:
    return [item for item in yaml.safe_load_all(text) if item]


def of_kind(made: list[dict[str, Any]], kind: str) -> list[dict[str, Any]]:
    return [item for item in made if item["kind"] == kind]


def validation_error(document: dict[str, Any]) -> str:
    """Return what Kubernetes would reject (a wrong type, or a missing or unknown field), or "" if the document is
    valid.
    """
    try:
        known = msgspec.convert(document, KINDS[document["kind"]]).to_dict()
    except msgspec.ValidationError as error:
        return str(error)
    return "; ".join(unknown(document, known))


def unknown(given: Any, known: Any, place: str = "$") -> Iterator[str]:
    if isinstance(given, dict):
        yield from (f"{place}.{name} is no field" for name in given.keys() - known.keys())
        for name in given.keys() & known.keys():
            yield from unknown(given[name], known[name], f"{place}.{name}")
    elif isinstance(given, list):
        for number, (one, other) in enumerate(zip(given, known, strict=True)):
            yield from unknown(one, other, f"{place}[{number}]")


def fingerprint() -> str:
    """Return a hash of every file that the rendered manifests depend on."""
    digest = hashlib.sha256()
    for path in sorted(path for path in CHART.rglob("*") if path.is_file()):
        digest.update(path.relative_to(CHART).as_posix().encode() + b"\0" + path.read_bytes())
    return digest.hexdigest()[:16]


def render(*flags: str, release: str = "raftkv", **values: Any) -> str:
    """Render the chart with Helm. Skips the test if Helm is not installed."""
    helm = shutil.which("helm") or shutil.which(FOLDER.parents[1] / "build" / "helm" / "bin" / "helm")
    if helm is None:
        pytest.skip("helm is not installed; `make setup` gets it from conda-forge if micromamba is there")
    words = [helm, "template", release, CHART, "--namespace", "default", "--values", "-", *flags]
    given = yaml.safe_dump({"secret": {"name": "raftkv"}} | values)
    done = subprocess.run(words, input=given, capture_output=True, text=True, check=False)
    if done.returncode:
        raise ValueError(done.stderr)
    return done.stdout.removeprefix("---\n")


@pytest.mark.parametrize("document", documents(MANIFESTS.read_text(encoding="utf-8")), ids=lambda item: item["kind"])
def test_manifests_are_valid(document):
    assert validation_error(document) == ""


def test_invalid_manifest_is_detected():
    service = {"apiVersion": "v1", "kind": "Service", "spec": {"ports": [{"port": 1}]}}
    assert validation_error(service) == ""
    assert (
        validation_error(service | {"spec": {"ports": [{"port": "1"}]}})
        == "Expected `int`, got `str` - at `$.spec.ports[0].port`"
    )
    assert (
        validation_error(service | {"spec": {"ports": [{"port": 1, "prot": 2}]}}) == "$.spec.ports[0].prot is no field"
    )


def test_the_manifests_were_rendered_since_the_chart_changed():
    """Set RAFTKV_RENDER=1 to render them again with Helm."""
    if os.environ.get("RAFTKV_RENDER"):
        head = "# For kubectl apply: docs/operations/kubernetes.md. Rendered from chart/ by tests/unit/docker/test_kubernetes.py.\n"
        MANIFESTS.write_text(f"{head}# chart {fingerprint()}\n---\n{render('--no-hooks')}", encoding="utf-8")
    text = MANIFESTS.read_text(encoding="utf-8")
    assert f"# chart {fingerprint()}\n" in text, (
        "the chart changed: RAFTKV_RENDER=1 pytest tests/unit/docker/test_kubernetes.py"
    )


def test_helm_renders_the_same():
    assert documents(render("--no-hooks")) == documents(MANIFESTS.read_text(encoding="utf-8"))


def test_values_reach_the_manifests():
    text = render(
        replicas=5,
        founders=5,
        secret={"password": 'a"b: #1', "peerSecret": "0123"},
        settings={"snapshot_entries": 2000000, "read_lease": True, "databases": "jobs=2,cache=3"},
        storage={"className": "local", "size": "50Gi"},
        antiAffinity="required",
        tolerations=[{"key": "db", "operator": "Exists"}],
        service={"type": "LoadBalancer", "annotations": {"a/b": "c"}},
    )
    made = {document["kind"]: document for document in documents(text)}
    assert [validation_error(document) for document in documents(text)] == [""] * 9
    assert made["Secret"]["stringData"] == {"password": 'a"b: #1', "peer-secret": "0123"} | NO_EXTRAS
    container = made["StatefulSet"]["spec"]["template"]["spec"]["containers"][0]
    env = {item["name"]: item.get("value") for item in container["env"]}
    assert (env["RAFTKV_SNAPSHOT_ENTRIES"], env["RAFTKV_READ_LEASE"]) == ("2000000", "yes")
    assert env["RAFTKV_DATABASES"] == "jobs=2,cache=3"
    assert env["RAFTKV_PEERS"].count("=raftkv-") == 5


@pytest.mark.parametrize(("http", "scheme"), [(True, "HTTPS"), ("no", None)])
def test_certificates_reach_the_pods(http, scheme):
    made = {document["kind"]: document for document in documents(render(tls={"secretName": "certs", "http": http}))}[
        "StatefulSet"
    ]
    assert validation_error(made) == ""
    pod = made["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    env = {item["name"]: item.get("value") for item in container["env"]}
    mounts = {item["mountPath"]: item["name"] for item in container["volumeMounts"]}
    secrets = {item["name"]: item.get("secret", {}).get("secretName") for item in pod["volumes"]}
    assert secrets[mounts[str(Path(env["RAFTKV_TLS_KEY_FILE"]).parent)]] == "certs"
    assert env["RAFTKV_ADVERTISE"] == f"$(RAFTKV_NODE_ID).{env['RAFTKV_TLS_PEER_DOMAIN']}:7379"
    assert [container[item]["httpGet"].get("scheme") for item in ("livenessProbe", "readinessProbe")] == [scheme] * 2


def test_the_api_can_be_switched_on():
    made = documents(render(api={"enabled": True, "hosts": ["kv.example"]}))
    assert not any(map(validation_error, made))
    service, *_ = (item["spec"] for item in made if item["kind"] == "Service")
    assert {"name": "api", "port": 9379, "targetPort": "api"} in service["ports"]
    (container,) = of_kind(made, "StatefulSet")[0]["spec"]["template"]["spec"]["containers"]
    env = {item["name"]: item.get("value") for item in container["env"]}
    assert env["RAFTKV_API_LISTEN"] == "0.0.0.0:9379"
    assert {"raftkv", "raftkv.$(POD_NAMESPACE).svc", "kv.example"} < set(env["RAFTKV_API_HOSTS"].split(","))


@pytest.mark.parametrize(
    ("api", "console", "listen"),
    [
        (False, False, None),
        (False, True, "127.0.0.1:9379"),
        (True, False, "0.0.0.0:9379"),
        (True, True, "0.0.0.0:9379"),
    ],
)
def test_the_console_is_off_by_default_and_leaves_the_pod_only_with_the_api(api, console, listen):
    made = documents(render(api={"enabled": api}, console={"enabled": True} if console else {}))
    assert not any(map(validation_error, made))
    (container,) = of_kind(made, "StatefulSet")[0]["spec"]["template"]["spec"]["containers"]
    env = {item["name"]: item.get("value") for item in container["env"]}
    assert (env.get("RAFTKV_API_LISTEN"), env.get("RAFTKV_CONSOLE")) == (listen, "yes" if console else None)
    ports = [port["port"] for item in made if item["kind"] == "Service" for port in item["spec"]["ports"]]
    assert (9379 in ports) == api


def test_chart_requires_a_secret():
    with pytest.raises(ValueError, match=r"set secret.password and secret.peerSecret, or secret.name"):
        render(secret={})


def selects(selector, labels):
    return selector.items() <= labels.items()


@pytest.mark.parametrize("release", ["raftkv", "r" * 53])
def test_each_shard_is_a_cluster_of_its_own_and_a_job_adds_it(release):
    values = {"proxy": {"enabled": True}, "tls": {"secretName": "certs"}, "settings": {"eventual": [1]}}
    made = documents(render(release=release, shards=3, **values))
    assert not any(map(validation_error, made))
    assert len({(item["kind"], item["metadata"]["name"]) for item in made}) == len(made)
    shards = [item for item in made if item["kind"] == "StatefulSet"]
    jobs = of_kind(made, "Job")
    (job,) = (item for item in jobs if item["metadata"]["name"].endswith("-shards-1"))
    pods = [item["spec"]["template"]["metadata"]["labels"] for item in (*shards, *jobs)]
    for item in made:
        assert len(item["metadata"]["name"]) <= 63
        if selector := item["spec"].get("selector"):
            assert sum(selects(selector.get("matchLabels", selector), labels) for labels in pods) == 1

    addresses, envs = [], []
    for shard in shards:
        pod = shard["metadata"]["name"] + "-0"
        env = {item["name"]: item.get("value") for item in shard["spec"]["template"]["spec"]["containers"][0]["env"]}
        assert len(pod) <= 32
        assert env["RAFTKV_PEERS"].startswith(f"{pod}={pod}.{shard['spec']['serviceName']}.")
        addresses.append(env["RAFTKV_ADVERTISE"].replace("$(RAFTKV_NODE_ID)", pod))
        envs.append(env)
    assert [env.get("RAFTKV_EVENTUAL") for env in envs] == ["1", None, None]
    assert len({env["RAFTKV_CLUSTER_ID"] for env in envs}) == 3
    assert len({(env["RAFTKV_TLS_PEER_DOMAIN"], env["RAFTKV_PROXY_LISTEN"]) for env in envs}) == 1
    assert len({str(shard["spec"]["template"]["spec"]["volumes"]) for shard in shards}) == 1, "they share the secrets"
    assert job["spec"]["template"]["spec"]["containers"][0]["args"][-3:] == [
        f"--address={addresses[0]}",
        *addresses[1:],
    ]


def test_adding_shards_does_not_restart_the_first_one():
    sharded = documents(render(shards=2))
    assert all(item in sharded for item in documents(MANIFESTS.read_text(encoding="utf-8")))


@pytest.mark.parametrize(
    ("given", "expected"), [("new", ["new", "$(POD_NAMESPACE).raftkv-s1"]), (["s0.ab", "s1.ab"], ["s0.ab", "s1.ab"])]
)
def test_each_recovered_shard_gets_its_own_cluster_id(given, expected):
    made = documents(render(shards=2, settings={"cluster_id": given}))
    pods = [item["spec"]["template"]["spec"] for item in made if item["kind"] == "StatefulSet"]
    variables = [item for pod in pods for item in pod["containers"][0]["env"]]
    assert [item["value"] for item in variables if item["name"] == "RAFTKV_CLUSTER_ID"] == expected


@pytest.mark.parametrize(
    ("pod", "label", "wanted"), [("raftkv-0", "", "b 1"), ("raftkv-1", "a", "a 2"), ("raftkv-2", "c", "c")]
)
def test_a_pod_gets_its_zone_and_the_priority_of_that_zone(pod, label, wanted):
    text = render(zones={"enabled": True, "pods": {"raftkv-0": "b"}, "preferred": ["a", "b"]})
    (stateful_set,) = (item for item in documents(text) if item["kind"] == "StatefulSet")
    assert validation_error(stateful_set) == ""
    spec = stateful_set["spec"]["template"]["spec"]
    assert spec["topologySpreadConstraints"][0]["labelSelector"] == stateful_set["spec"]["selector"]
    *shell, script = spec["containers"][0]["command"]
    script = script.replace("exec raftkv server", "echo $RAFTKV_ZONE $RAFTKV_LEADER_PRIORITY")
    env = {"PATH": os.defpath, "RAFTKV_NODE_ID": pod, "RAFTKV_ZONE": label}
    assert (
        subprocess.run([*shell, script], env=env, capture_output=True, text=True, check=True).stdout.strip() == wanted
    )


def variables(**values):
    (stateful_set,) = of_kind(documents(render(**values)), "StatefulSet")
    assert validation_error(stateful_set) == ""
    (container,) = stateful_set["spec"]["template"]["spec"]["containers"]
    found = {item["name"]: item.get("value") for item in container["env"]}
    assert len(found) == len(container["env"]), "Kubernetes refuses a repeated variable"
    return found | {"envFrom": container.get("envFrom")}


@pytest.mark.parametrize(
    ("values", "expected"),
    [({}, "40%"), ({"settings": {"maxmemory": 0}}, "0"), ({"resources": {"limits": None}}, None)],
)
def test_maxmemory_follows_the_memory_limit(values, expected):
    assert variables(**values).get("RAFTKV_MAXMEMORY") == expected


def test_backup_values_become_settings():
    backup = {"to": "s3://b/p", "secretName": "s3", "keep": 3, "recipients": ["age1a", "age1b"], "archive": True}
    found = variables(backup=backup, settings={"backup-keep": 5})
    assert {name: value for name, value in found.items() if "BACKUP" in name or "ARCHIVE" in name} == {
        "RAFTKV_BACKUP_TO": "s3://b/p",
        "RAFTKV_BACKUP_KEEP": "5",
        "RAFTKV_BACKUP_RECIPIENTS": "age1a,age1b",
        "RAFTKV_ARCHIVE_DIR": "s3://b/p",
    }
    assert found["envFrom"] == [{"secretRef": {"name": "s3"}}]


def test_values_that_an_older_release_lacks_have_their_defaults():
    """They are missing after helm upgrade --reuse-values."""
    assert render(autopilot=None, rollout=None, backup=None, zones=None) == render()


@pytest.mark.parametrize(
    ("values", "expected"),
    [({}, True), ({"autopilot": {"enabled": False}}, False), ({"settings": {"max_cluster_version": 9}}, False)],
)
def test_jobs_use_autopilot_unless_it_is_off_or_the_cluster_version_is_held(values, expected):
    pods = [job["spec"]["template"]["spec"] for job in of_kind(documents(render(**values)), "Job")]
    assert ["--autopilot" in pod["containers"][0]["args"] for pod in pods] == [expected] * 2


def test_scaling_changes_no_pod():
    first, second = (of_kind(documents(render(replicas=count)), "StatefulSet")[0] for count in (3, 5))
    assert first["spec"]["template"] == second["spec"]["template"]
