"""A broker returns and has to catch up in many partitions at once."""

import pytest

from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.broker.replication.peers import Peers
from raftlog.client.admin.topics import Admin
from raftlog.client.producer.core import ProducerCore
from raftlog.config import ProducerConfig
from raftlog.net.server import ServerConnection
from simulator.environment import network
from tests.broker.host_kit import Host

pytestmark = pytest.mark.slow

RECORD_BYTES = 1_040_000


class Wide(Host):
    """A cluster in which broker 2 restarts after it has missed a large record in each of many partitions."""

    def __init__(self, partitions: int) -> None:
        super().__init__(1, 3)
        self.partitions = partitions
        self.cluster.run(self._create_wide(), node="creator", seconds=300.0)
        self.loop.run_for(5.0)
        self.cluster.kill_broker(2)
        self.loop.run_for(5.0)
        self.cluster.run(self._fill(), node="producer", seconds=600.0)
        self.cluster.start_broker(2)

    async def _create_wide(self) -> None:
        client = self.client("creator")
        await Admin(client).create_topic("wide", self.partitions, 3, {}, False, 60.0)
        await client.close()

    async def _fill(self) -> None:
        client = self.client("producer")
        config = ProducerConfig(linger_ms=0, compression="none")
        producer = ProducerCore(client, config, self.loop, self.loop.call_soon)
        await producer.load_topic("wide", 60.0)
        for number in range(self.partitions):
            await producer.send(
                producer.accumulator.gate, "wide", b"x" * RECORD_BYTES, None, (), number, None
            )
        producer.sender.stop()
        await client.close()

    def is_level(self) -> bool:
        """Return whether broker 2 has caught up in every partition."""
        found = [each for each in self.cluster.brokers[2].replicas if isinstance(each, PartitionReplica)]
        level = [each for each in found if each.log.spec.topic == "wide" and each.machine.next_offset == 1]
        return len(level) == self.partitions


def test_catch_up_traffic_of_many_partitions_respects_the_frame_size_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """If everything were sent in one frame, the receiver would reject it as too large and close the
    connection, and the leader would send it again.
    """
    monkeypatch.setattr(network, "WINDOWS", (1 << 30,))
    garbage: list[object] = []
    monkeypatch.setattr(ServerConnection, "_on_protocol_error", lambda _, error: garbage.append(error))
    host = Wide(210)
    host.wait(host.is_level)
    assert not garbage
    host.close()


def test_entries_in_flight_are_not_resent(monkeypatch: pytest.MonkeyPatch) -> None:
    """If they were resent with every heartbeat, a slow link would fill the leader's memory."""
    monkeypatch.setattr(network, "WINDOWS", (64 << 10,))
    most = 0
    flush = Peers.flush

    def measured(peers: Peers) -> None:
        nonlocal most
        flush(peers)
        bulk = [link.bulk for link in peers._links.values() if link.bulk is not None]
        most = max([most, *(each.buffered_bytes for each in bulk)])

    monkeypatch.setattr(Peers, "flush", measured)
    host = Wide(70)
    host.wait(host.is_level)
    assert most <= 2 * 70 * RECORD_BYTES
    host.close()
