"""Nothing that a user without permissions tries takes effect, and the simulator notices a missing check."""

from __future__ import annotations

from typing import Any

import pytest

from raftlog.broker.requests.dispatcher import RequestDispatcher
from raftlog.broker.requests.permissions import PERMISSIONS, Needs
from raftlog.net import rpc_metadata, rpc_records
from raftlog.net.catalogue import REQUESTS
from raftlog.net.rpc_queues import DescribeQueuesRequest
from simulator.run import Verdict, run_once
from simulator.swarm import Profile
from simulator.workloads import restricted_client
from simulator.workloads.pipeline_profile import PipelineProfile

PROFILE = Profile(3, fault_count=4, values=60, is_restricted=True, weights={"kill": 1.0, "isolate": 1.0})


@pytest.mark.slow
def test_every_request_is_tried_and_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    tried: set[type[Any]] = set()
    make = restricted_client._make

    def noted(kind: type[Any], *arguments: Any) -> Any:
        tried.add(kind)
        return make(kind, *arguments)

    monkeypatch.setattr(restricted_client, "_make", noted)
    pipeline = PipelineProfile(partitions=1, feeders=1, transactions=8, workers=1)
    result = run_once(Profile(2, fault_count=6, values=120, is_restricted=True, pipeline=pipeline))
    assert result.verdict is Verdict.GOOD, result.text
    assert set(REQUESTS.values()) <= tried
    assert result.counts["requests refused to a user"] > len(REQUESTS)


@pytest.mark.slow
def test_empty_list_of_queues_is_not_a_violation(monkeypatch: pytest.MonkeyPatch) -> None:
    """Seed 9000123 reported an empty response to DescribeQueuesRequest as a violation."""
    monkeypatch.setattr(restricted_client, "REQUESTS", {DescribeQueuesRequest.api: DescribeQueuesRequest})
    result = run_once(PROFILE)
    assert result.verdict is Verdict.GOOD, result.text


@pytest.mark.quick_cases("DeleteTopicRequest")
@pytest.mark.parametrize(
    "kind", [rpc_metadata.DeleteTopicRequest, rpc_metadata.MetadataRequest, rpc_records.ProduceRequest]
)
def test_a_missing_check_is_found(monkeypatch: pytest.MonkeyPatch, kind: type[Any]) -> None:
    monkeypatch.setitem(PERMISSIONS, kind, Needs())
    assert run_once(PROFILE).verdict is not Verdict.GOOD


@pytest.mark.slow
def test_batches_that_are_written_without_a_check_are_found(monkeypatch: pytest.MonkeyPatch) -> None:
    """No response reveals these writes, so the checker must find them in the log."""

    def find(self: RequestDispatcher, _connection: object, _operation: object, *place: Any) -> Any:
        return self._broker.replicas.partition(*place)

    monkeypatch.setattr(RequestDispatcher, "_find_permitted", find)
    # Normally, fewer than one in a hundred messages is a write without acknowledgement, and a short run may
    # have none that reaches a leader. Let the user send nothing else.
    monkeypatch.setattr(restricted_client, "_ONE_WAY_CHANCE", 1.0)
    monkeypatch.setattr(
        restricted_client, "ONE_WAY", {rpc_records.ProduceRequest.api: rpc_records.ProduceRequest}
    )
    result = run_once(PROFILE)
    assert result.verdict is Verdict.CORRECTNESS
    assert "stranger/" in result.text
