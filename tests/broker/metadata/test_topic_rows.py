"""The topic descriptions that a broker returns to clients."""

import asyncio
from types import SimpleNamespace

import pytest

from raftlog.broker.metadata.topic_rows import TopicRowCache
from raftlog.broker.replication.leader_table import LeaderTable
from raftlog.state.image import Partition, Topic

TOPIC_ID = b"t" * 16
COUNT = 1000


def partition(number: int) -> Partition:
    """Return a partition with replicas on brokers 0, 1 and 2."""
    return Partition.founded(tuple((3 * number + broker_id, broker_id) for broker_id in range(3)))


class Told:
    """A fake broker with a replica of each partition, and the topic description that it reports."""

    def __init__(self) -> None:
        self.topic = Topic("t", TOPIC_ID, {}, False, tuple(map(partition, range(COUNT))))
        self.leaders = LeaderTable(0, lambda _: None, lambda: None)
        self.known: dict[int, tuple[int, int]] = {}
        self.asked = 0
        self._rows = TopicRowCache(
            lambda: {"t": self.topic}, self.leaders, SimpleNamespace(get=self._find_replica)
        )

    def _find_replica(self, replica_id: int) -> SimpleNamespace:
        self.asked += 1
        leader, term = self.known.get(replica_id, (None, 0))
        return SimpleNamespace(leader_broker=leader, node=SimpleNamespace(term=term))

    def elect(self, number: int, broker_id: int, term: int) -> None:
        """Let the broker's own replica, which has the lowest id, learn of a leader."""
        self.known[3 * number] = broker_id, term
        self.leaders.replica_changed(TOPIC_ID, number)

    def rows(self) -> list[tuple[int, int]]:
        """Return the (leader, term) of each partition."""
        return [(row.leader, row.term) for row in self._rows.row(self.topic).partitions]


async def told() -> Told:
    return Told()


@pytest.mark.slow
def test_only_changed_partitions_are_recomputed() -> None:
    """Clients request metadata repeatedly while thousands of partitions elect leaders. Recomputing every
    partition would slow the responses, which would cause even more requests.
    """
    broker = asyncio.run(told())
    expected = [(-1, 0)] * COUNT
    assert broker.rows() == expected
    broker.asked = 0
    for number in range(COUNT):
        broker.elect(number, number % 3, 1)
        expected[number] = number % 3, 1
        assert broker.rows() == expected
    assert broker.asked == 3 * COUNT


def test_each_change_since_the_last_response_counts_once() -> None:
    broker = asyncio.run(told())
    broker.rows()
    broker.elect(7, 1, 1)
    broker.elect(8, 1, 1)
    broker.elect(7, 2, 2)
    broker.asked = 0
    assert [broker.rows()[number] for number in (6, 7, 8)] == [(-1, 0), (2, 2), (1, 1)]
    assert broker.asked == 2 * 3


def test_a_lost_leader_is_no_longer_reported() -> None:
    broker = asyncio.run(told())
    broker.elect(7, 1, 1)
    assert broker.rows()[7] == (1, 1)
    broker.elect(7, -1, 0)
    assert broker.rows()[7] == (-1, 0)


def test_partitions_are_added_and_moved() -> None:
    broker = asyncio.run(told())
    broker.elect(7, 1, 1)
    broker.rows()
    moved = broker.topic.partitions[7].altered(((COUNT * 3, 0), (22, 1), (23, 2)))
    partitions = broker.topic.with_partition(7, moved).partitions
    broker.topic = Topic("t", TOPIC_ID, {}, False, (*partitions, partition(COUNT)))
    broker.known[3 * COUNT] = 2, 4
    broker.asked = 0
    rows = broker.rows()
    assert (rows[7], rows[COUNT], len(rows)) == ((2, 4), (2, 4), COUNT + 1)
    assert broker.asked == 4 + 3, (
        "only the four replicas of the moving partition and the three of the new one should be consulted"
    )
