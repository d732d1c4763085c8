"""Stand-ins for what the metadata actor asks Ray about itself, because these tests run without Ray."""

from __future__ import annotations

import pytest

from raftlog.actors import broker_processes, metadata_host


class NoAutoscaler:
    async def groups_by_node(self, hosts):
        return dict.fromkeys(hosts)


@pytest.fixture(autouse=True)
def first_process_without_autoscaler(monkeypatch):
    monkeypatch.setattr(broker_processes, "WorkerGroups", NoAutoscaler)
    monkeypatch.setattr(metadata_host, "_was_restarted", lambda: False)
