"""A node starts with the settings that the Helm chart renders."""

from __future__ import annotations

import pytest

from raftkv.config.sources import load
from tests.unit.docker.test_kubernetes import documents, render

VALUES = {"fsync": False, "eventual": [1, 2], "databases": {"carts": 1}, "maxmemory": 8_000_000_000}
MORE = {"tls_auth_clients_user": False, "read-lease": True, "timeout": 0, "logfile": None}
FLAGS = "settings.fsync=false,settings.eventual={1,2},settings.databases.carts=1,settings.maxmemory=8000000000"


@pytest.mark.parametrize("flags", [(), ("--set", FLAGS, "--namespace", "n" * 63)], ids=["file", "set"])
def test_node_starts_with_the_rendered_settings(make_cluster, tmp_path, flags):
    secret = {"password": 12345678, "peerSecret": 987654321012, "extraPasswords": [42, 'a"b: #1']}
    text = render(*flags, release="r" * 53, secret=secret, settings=MORE if flags else MORE | VALUES)
    made = {document["kind"]: document for document in documents(text)}
    assert made["Secret"]["stringData"] == {"password": "12345678", "peer-secret": "987654321012"} | {
        "password.extra": '42\na"b: #1',
        "peer-secret.extra": "",
    }
    for name, value in made["Secret"]["stringData"].items():
        (tmp_path / name).write_text(value)
    pod = made["StatefulSet"]["metadata"]["name"] + "-0"
    env = {}
    for item in made["StatefulSet"]["spec"]["template"]["spec"]["containers"][0]["env"]:
        value = item.get("value", pod).replace("/etc/raftkv", str(tmp_path)).replace("$(RAFTKV_NODE_ID)", pod)
        env[item["name"]] = value.replace("$(POD_NAMESPACE)", flags[-1] if flags else "default")
    assert load(None, env, {}).node_id == pod

    # The test cluster supplies its own addresses, members and files.
    names = ["cluster_id", *VALUES, "tls_auth_clients_user", "read_lease", "timeout"]
    cluster = make_cluster(1, **{name: env[f"RAFTKV_{name.upper()}"] for name in names})
    with cluster.connect(0) as connection:
        assert connection.request("SELECT", "carts") == "OK"
        assert connection.request("CINCR", "n") == 1


@pytest.mark.parametrize("password", [True, 1.5, 10**20])
def test_password_that_yaml_would_alter_is_rejected(password):
    with pytest.raises(ValueError, match="put it in quotes"):
        render(secret={"password": password, "peerSecret": "s"})
