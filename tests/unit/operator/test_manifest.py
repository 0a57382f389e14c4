"""The install manifest, the examples, the stored record, and the objects that the operator writes."""

from __future__ import annotations

import importlib
import os

import msgspec
import pytest
import yaml
from typer.testing import CliRunner

from raftkv.cli.operator import app
from raftkv.operator import record
from raftkv.operator.manifest import render
from raftkv.operator.spec import CHECKED_SPECS, RefusedError
from tests.kubernetes.harness import ROOT
from tests.unit.operator.world import World

FOLDER = ROOT / "docker" / "kubernetes"
RECORD_1 = (
    '{"format": 1, "owner": "uid", "removed_shards": 2, "restored_from": "s3://b/p", "settings": {"maxmemory": "40%"},'
    ' "shards": [{"cluster_id": "c", "incident": "loss-1", "joined": true, "peers": "a=a:1", "phase": "recovering",'
    ' "shard_only": true, "size": 3, "survivor": "a", "voters": {"a": "claim"}}]}'
)
"""A record of format 1, which every later operator must read."""


def assert_kept(given, understood, path=""):
    """Assert that a typed model has not dropped a field as unknown."""
    if isinstance(given, dict):
        for key, value in given.items():
            fields = msgspec.structs.fields(understood) if isinstance(understood, msgspec.Struct) else ()
            if fields:
                name = next((field.name for field in fields if field.encode_name == key), None)
                assert name, f"unknown field {path}.{key}"
                assert_kept(value, getattr(understood, name), f"{path}.{key}")
    elif isinstance(given, list):
        for one, other in zip(given, understood, strict=True):
            assert_kept(one, other, path)


def test_the_manifest_is_the_output_of_the_command():
    printed = CliRunner().invoke(app, ["manifest"]).output
    if os.environ.get("RAFTKV_RENDER"):
        (FOLDER / "operator.yaml").write_text(printed, encoding="utf-8")
    assert (FOLDER / "operator.yaml").read_text(encoding="utf-8") == printed, "run this test with RAFTKV_RENDER=1"


def test_permissions_exclude_exec_and_can_be_confined_to_a_namespace():
    documents = list(yaml.safe_load_all(render("image", "home", "watched")))
    assert not [item for item in documents if item["kind"].startswith("ClusterRole")]
    rules = [rule for item in documents for rule in item.get("rules", ())]
    allowed = {(resource, verb) for rule in rules for resource in rule["resources"] for verb in rule["verbs"]}
    assert not {("pods", "create"), ("secrets", "list"), ("secrets", "delete")} & allowed
    assert not [pair for pair in allowed if "*" in pair or pair[0].startswith("pods/")]


@pytest.mark.parametrize("path", sorted((FOLDER / "operator-examples").iterdir()), ids=lambda path: path.name)
def test_examples_are_accepted_and_give_valid_objects(path):
    documents = list(yaml.safe_load_all(path.read_text(encoding="utf-8")))
    for document in documents:
        assert_kept(document["spec"], msgspec.convert(document["spec"], CHECKED_SPECS[document["kind"]]))
    world = World(**documents[0]["spec"] | {"secretName": "own"})
    world.set_secret("shop-tls", dict.fromkeys(("tls.crt", "tls.key", "ca.crt"), "pem"))
    written = [step.body for step in world.settle()]
    assert "StatefulSet" in {body["kind"] for body in written}
    for body in written:
        module = "core_v1" if body["apiVersion"] == "v1" else body["apiVersion"].replace("/", "_")
        model = getattr(importlib.import_module(f"lightkube.models.{module}"), body["kind"])
        assert_kept(body, msgspec.convert(body, model))


def test_a_record_of_format_1_is_read_and_others_are_refused():
    def decode(text):
        return record.decode({"metadata": {"name": "db-record"}, "data": {"record": text}})

    assert record.encode(decode(RECORD_1))["record"] == RECORD_1
    with pytest.raises(RefusedError, match="newer operator"):
        decode('{"format": 2}')
    with pytest.raises(RefusedError, match="db-record is not a valid record"):
        decode("{")
