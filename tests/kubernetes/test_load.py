"""The checks of the write load notice lost writes and failed requests."""

from __future__ import annotations

import pytest

from tests.kubernetes.harness import PASSWORD, chart_values, wait_until


def test_checks_notice_failed_requests_and_a_lost_write(namespace, load):
    namespace.install(chart_values(replicas=1, founders=1))
    load.start(namespace)
    report = load.check()
    assert report.acknowledged >= 40
    assert (report.failed, report.failed_plain) == ([], [])

    load.resume()
    load.configure(password="wrong")
    wait_until(lambda: len({item.process for item in load.history() if item.outcome != "ok"}) == 4, "all clients fail")
    load.configure(password=PASSWORD)
    report = load.check()
    assert report.failed
    assert report.failed_plain

    assert load.check_restored(load.now() + 1) == report.acknowledged
    with pytest.raises(AssertionError, match="from after that moment are present"):
        load.check_restored(load.history()[30].invoked)

    namespace.raftkv("cli", "SPOP", "set:1:0")
    with pytest.raises(AssertionError, match="is missing in a later read"):
        load.check()
    with pytest.raises(AssertionError, match="1 writes from before that moment are lost"):
        load.check_restored(load.now() + 1)
    namespace.raftkv("cli", "LPOP", "list:0:0")
    with pytest.raises(AssertionError, match="list:0:0"):
        load.check()
