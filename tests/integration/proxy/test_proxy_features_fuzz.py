"""Plugins, branches, named databases and rollbacks work on shards as on one node, unless a bug is injected."""

from __future__ import annotations

import re
from contextlib import closing
from itertools import starmap
from random import Random

import pytest

pytest.importorskip("wasmtime")

from chaos.fuzz import proxy, proxy_features
from chaos.fuzz.checks import CheckError
from chaos.fuzz.proxy_target import Target
from chaos.patches import Patch
from chaos.plugin_modules import plugin, write
from tests.injected.shard_differences import differ_on_request
from tests.repetition import scaled, soak_after


@pytest.fixture(scope="module")
def switch(tmp_path_factory):
    """The file that names the injected bug, if it exists."""
    return tmp_path_factory.mktemp("fuzz") / "bug"


@pytest.fixture(scope="module")
def running(switch):
    with closing(Target(Patch.of(differ_on_request, str(switch)), features=True)) as target:
        yield target


@pytest.fixture(autouse=True)
def target(running, switch, monkeypatch):
    monkeypatch.setattr(proxy, "_shared_target", lambda **_: running)
    yield running
    switch.unlink(missing_ok=True)


@pytest.mark.parametrize("seed", soak_after(1, range(1, 2 + scaled(3))))
def test_the_features_behave_as_on_one_node(target, seed):
    steps = proxy_features.steps_of(Random(f"features/{seed}"), 50 if seed == 1 else 200)
    proxy_features.run(steps)
    sent = b"".join(group.data for step in steps for group in step.groups)
    assert seed > 1 or all(word in sent for word in (b"PLUGIN.CALL", b"BRANCH.MERGE", b"MOVE-SLOT", b"ROLL-BACK"))
    assert not target.single[0].members[0].data.exists()
    with target.sharded.connect(1) as node:
        assert re.search(rb"tier_values_read:[1-9]", node.request("INFO", "everything"))


BUGS = {
    "plugin": ("PLUGIN.LOAD p MODULE REPLACE; PLUGIN.CALL p both 2 a b", "PEXPIRETIME"),
    "merge": ("BRANCH.CREATE b DB 15; SET a 1; SELECT branch:b; SET a 2; BRANCH.MERGE b", "BRANCH.MERGE"),
    "name": ("SELECT named; SELECT named; SET a 1", "PEXPIRETIME"),
    "rollback": ("SET a 1|SET a 2|ROLL-BACK 2 a 0", proxy_features.ROLLBACK),
}
"""The steps that show each bug, and a part of the kind of failure."""


@pytest.mark.parametrize("bug", BUGS)
def test_an_injected_bug_is_found(switch, bug):
    text, kind = BUGS[bug]
    words = {"MODULE": plugin(both=[write("SET a 1"), write("SET b 1")])}
    requests = [
        [[words.get(word, word.encode()) for word in line.split()] for line in step.split(";")]
        for step in text.split("|")
    ]
    switch.write_text(bug)
    with pytest.raises(CheckError) as raised:
        proxy_features.run([*starmap(proxy_features.step_of, enumerate(requests, 1))])
    assert kind in raised.value.kind
