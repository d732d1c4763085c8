"""Tests the sampler, which polls the cluster for all pages."""

import pytest
from waiting import until

import raftlog
from raftlog.client.admin.topics import Admin
from raftlog.testing import LocalCluster
from tests.console.console_kit import Browser


@pytest.mark.slow
def test_sampler_continues_after_any_error(cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    survey = Admin.survey
    errors = [TimeoutError("late"), ExceptionGroup("several", [ValueError("x")])]

    async def fail_first(self: Admin, timeout: float) -> object:
        if errors:
            raise errors.pop()
        return await survey(self, timeout)

    monkeypatch.setattr(Admin, "survey", fail_first)
    with raftlog.console(cluster.log) as console:
        browser = Browser(console)
        assert "several" in browser.get("status")["trouble"]
        until("the status is healthy", lambda: browser.get("status")["state"] == "well")
        assert browser.get("status")["trouble"] == ""
