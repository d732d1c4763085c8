"""Brokers run in network namespaces whose links fail. A leader without a majority acknowledges nothing, the
majority continues, and all replicas end with the same log.
"""

import asyncio
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path

import pytest
from waiting import until

from raftlog.record.types import Record
from raftlog.storage.offline import entries_above, read_offline
from raftlog.storage.real_disk import RealDisk
from tests.netns.netns_kit import Network, Writer, why_not

REASON = why_not()
pytestmark = [pytest.mark.slow, pytest.mark.netns, pytest.mark.skipif(bool(REASON), reason=REASON)]


@pytest.fixture
def network(tmp_path: Path) -> Iterator[Network]:
    made = Network(tmp_path)
    try:
        made.start()
        yield made
    finally:
        made.remove()


def consumed(network: Network) -> list[str]:
    with network.log.consumer("t") as consumer:
        records: list[Record] = list(consumer.records(until="end"))
    assert all(after.offset == before.offset + 1 for before, after in pairwise(records))
    return [(record.value or b"").decode() for record in records]


def check_one_history(network: Network, *writers: Writer) -> None:
    """Assert that every acknowledged record is present, that none is duplicated, and that all replicas have
    identical entries.
    """
    for writer in writers:
        writer.stop()

    def is_level() -> bool:
        partition = network.log.describe_topic("t").partitions[0]
        if partition.leader is None or partition.lagging:
            return False
        # A follower does not count as lagging while it is receiving the entries that it lacks.
        end_offsets = network.end_offsets()
        return len(end_offsets) == network.count and min(end_offsets) >= partition.committed

    until("all replicas have caught up", is_level)
    values = consumed(network)
    assert len(values) == len(set(values)), "records were duplicated"
    for writer in writers:
        assert set(writer.acknowledged) <= set(values), "acknowledged records were lost"
    network.stop_brokers()
    logs = [asyncio.run(frames(network.data / f"broker-{host}")) for host in range(network.count)]
    assert len(logs[0]) >= len(values)
    for other in logs[1:]:
        # The last entries may have been in flight when the brokers stopped.
        common = min(len(logs[0]), len(other))
        assert other[:common] == logs[0][:common]
        assert common >= len(values)


async def frames(folder: Path) -> list[bytes]:
    """Return every frame of the topic's replica on one broker."""
    disk = RealDisk(folder)
    await disk.lock()
    try:
        found = await read_offline(disk)
        replica = next(each for each in found.replicas.values() if each.spec.topic == "t")
        return [bytes(entry.frame) async for entry in entries_above(disk, replica, 0)]
    finally:
        await disk.close()


def check_cut_off(inside: Writer, outside: Writer) -> None:
    """Assert that the majority keeps acknowledging, while the writer next to the isolated leader gets no
    acknowledgements.
    """
    outside.wait_for(20, "the majority goes on")
    before, failed = len(inside.acknowledged), len(inside.failed)
    outside.wait_for(50, "the majority goes on")
    until("the minority fails", lambda: len(inside.failed) > failed)
    assert len(inside.acknowledged) == before, "a leader without a majority acknowledged a record"


def test_the_cluster_survives_a_leader_whose_cable_is_cut(network: Network) -> None:
    leader = network.leader()
    inside, outside = network.writer("inside", leader), network.writer("outside")
    inside.wait_for(20, "it runs inside")
    outside.wait_for(20, "it runs outside")
    network.cut(leader)
    check_cut_off(inside, outside)
    assert network.leader() != leader
    network.mend(leader)
    inside.wait_for(20, "it is healed")
    check_one_history(network, inside, outside)


@pytest.mark.parametrize("direction", ["sends", "hears"])
def test_a_leader_is_cut_off_one_way(network: Network, direction: str) -> None:
    """Either the leader's outgoing or its incoming packets are dropped."""
    leader = network.leader()
    inside, outside = network.writer("inside", leader), network.writer("outside")
    inside.wait_for(20, "it runs inside")
    outside.wait_for(20, "it runs outside")
    others = [host for host in range(network.count) if host != leader]
    cuts = [(leader, other) if direction == "sends" else (other, leader) for other in others]
    for sender, receiver in cuts:
        network.deafen(sender, receiver)
    check_cut_off(inside, outside)
    for sender, receiver in cuts:
        network.undeafen(sender, receiver)
    inside.wait_for(20, "it is healed")
    check_one_history(network, inside, outside)


def test_two_hosts_that_do_not_reach_each_other_but_both_a_third(network: Network) -> None:
    leader = network.leader()
    outside = network.writer("outside")
    outside.wait_for(20, "it runs")
    other = (leader + 1) % network.count
    for sender, receiver in ((leader, other), (other, leader)):
        network.deafen(sender, receiver)
    outside.wait_for(100, "it goes on")
    for sender, receiver in ((leader, other), (other, leader)):
        network.undeafen(sender, receiver)
    outside.wait_for(20, "it is healed")
    check_one_history(network, outside)


def test_a_slow_link_to_one_host_does_not_block_writes(network: Network) -> None:
    leader = network.leader()
    outside = network.writer("outside")
    outside.wait_for(20, "it runs")
    network.slow((leader + 1) % network.count, "64kbit")
    outside.wait_for(200, "it goes on")
    network.unslow((leader + 1) % network.count)
    check_one_history(network, outside)
