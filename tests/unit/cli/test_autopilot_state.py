"""The state of a group, which is put together from several replies."""

from __future__ import annotations

from unittest import mock

import pytest

from raftkv.admin import autopilot


@pytest.mark.parametrize(("voters", "is_settled"), [(["n1", "n2"], False), (["n2"], True)])
def test_a_group_is_settled_only_if_the_voters_that_were_read_are_the_desired_ones(monkeypatch, voters, is_settled):
    members = [{"node": name, "voter": 1, "client_address": ""} for name in voters]
    leader = mock.Mock(status={"node": "n2"}, members=members, autopilot={"desired": ["n2=host:1"], "settled": 1})
    monkeypatch.setattr(
        autopilot, "_survey", lambda _: mock.Mock(reports=[leader], errors={}, leader=leader, view=leader)
    )
    monkeypatch.setattr(autopilot, "_node_state", lambda _: None)
    assert autopilot.observe([]).settled == is_settled
