"""Tests the rates that the console and ``raftlog status`` compute from two descriptions of a topic."""

import pytest

from raftlog.client.admin.descriptions import PartitionDescription, TopicDescription
from raftlog.client.admin.rates import partition_rates


def sample(*leaders_and_ends: tuple[int | None, int]) -> list[TopicDescription]:
    partitions = [
        PartitionDescription(index, leader, [1, 2, 3], 1, 0, end, end, [], records=end)
        for index, (leader, end) in enumerate(leaders_and_ends)
    ]
    return [TopicDescription("orders", "id", {}, partitions)]


def test_a_rate_leaves_out_transaction_markers() -> None:
    now = [
        TopicDescription(
            "orders", "id", {}, [PartitionDescription(0, 1, [1], 1, 0, 140, 140, [], records=120)]
        )
    ]
    assert partition_rates(sample((1, 100)), now, 2.0) == {("orders", 0): 10.0}


def test_a_rate_spans_a_change_of_the_leader() -> None:
    assert partition_rates(sample((1, 10_000)), sample((2, 10_100)), 2.0) == {("orders", 0): 50.0}


@pytest.mark.parametrize("stale_end", [0, 4_000])
def test_a_sample_without_a_leader_gives_no_rate(stale_end: int) -> None:
    first = sample((1, 9_900), (2, 100))
    leaderless = sample((None, stale_end), (2, 200))
    last = sample((3, 10_100), (2, 300))
    assert partition_rates(first, leaderless, 1.0) == {("orders", 1): 100.0}
    assert partition_rates(leaderless, last, 1.0) == {("orders", 1): 100.0}
