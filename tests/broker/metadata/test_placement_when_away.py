"""Placement of new partitions when too few brokers are both running and not draining."""

import pytest

from raftlog.broker.metadata.placement import BrokerInfo, choose_fallback_brokers
from raftlog.client.admin.topics import Admin
from tests.broker.host_kit import Host


def holders(brokers: int, drained: list[int], down: list[int]) -> set[int]:
    """Drain and stop some brokers, create a topic with three replicas, and return the brokers that hold
    it.
    """
    host = Host(brokers=brokers)
    admin = Admin(host.client("admin"))
    try:
        host.cluster.run(admin.drain(drained), node="admin")
        host.loop.run_for(10.0)  # The draining brokers give up their votes in the metadata group.
        for broker_id in down:
            host.cluster.stop_broker(broker_id)
        host.loop.run_for(10.0)
        host.cluster.run(admin.create_topic("new", 6, 3, None, False, 30.0), node="admin")
        topic = max(host.cluster.brokers.values(), key=lambda each: each.image.applied_index).image.topics[
            "new"
        ]
        return {broker_id for each in topic.partitions for _, broker_id in each.replicas}
    finally:
        host.close()


@pytest.mark.slow
def test_a_broker_that_restarts_is_preferred_to_those_that_have_left() -> None:
    """Drained brokers hold the fewest replicas, so balancing alone would choose them. They may never run
    again, however, and a partition that was placed only on them would never get a leader.
    """
    assert holders(6, drained=[3, 4, 5], down=[2, 3, 4, 5]) == {0, 1, 2}


@pytest.mark.slow
def test_a_running_draining_broker_is_preferred_to_one_that_has_left() -> None:
    assert holders(5, drained=[2, 3, 4], down=[3, 4]) == {0, 1, 2}


@pytest.mark.slow
def test_a_minority_may_be_on_a_broker_that_was_drained_for_a_repair() -> None:
    assert holders(3, drained=[2], down=[2]) == {0, 1, 2}


@pytest.mark.parametrize(("usable", "factor"), [(1, 3), (1, 2), (0, 1), (3, 7), (3, 3), (3, 0)])
def test_no_fallback_broker_is_chosen_if_half_would_have_left_or_it_would_not_help(
    usable: int, factor: int
) -> None:
    gone = [BrokerInfo(each, f"node-{each}") for each in (7, 8, 9)]
    assert choose_fallback_brokers(gone, usable, factor, alive=(), draining=(7, 8, 9)) == []
