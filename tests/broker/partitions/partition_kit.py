"""A simulated cluster with a compacted topic, and helpers that damage its volumes."""

from typing import Any

from raftlog.client.consumer.core import ConsumerCore
from raftlog.client.producer.core import ProducerCore
from raftlog.config import DAY_MS, ConsumerConfig, ProducerConfig
from raftlog.record.types import Record
from raftlog.storage.volumes.volume_file import volume_path
from tests.broker.host_kit import TOPIC
from tests.broker.replication.replication_kit import Moving

VALUE_BYTES = 4000


class Compacted(Moving):
    """A cluster with one compacted topic, and a record of the newest value that was sent for each key."""

    def __init__(
        self, seed: int, brokers: int = 3, *, producer_expiry_ms: int = DAY_MS, **settings: Any
    ) -> None:
        self.newest: dict[bytes, tuple[int, bytes | None]] = {}
        topic = {"cleanup_policy": "compact", **settings}
        super().__init__(seed, brokers, topic=topic, producer_expiry_ms=producer_expiry_ms)

    def put(self, rounds: int, keys: int = 10) -> None:
        """Write ``rounds`` records for each key, and wait for their acknowledgements."""
        values = [(b"%d" % key, b"%d:" % self.count + b"x" * VALUE_BYTES) for key in range(keys)] * rounds
        self.send(values)

    def send(self, records: list[tuple[bytes, bytes | None]]) -> None:
        self.cluster.run(self._send(records), node=f"producer-{self.count}", seconds=300.0)

    async def _send(self, records: list[tuple[bytes, bytes | None]]) -> None:
        client = self.client(f"producer-{self.count}")
        config = ProducerConfig(linger_ms=0, compression="none")
        producer = ProducerCore(client, config, self.loop, self.loop.call_soon)
        await producer.load_topic(TOPIC, 60.0)
        for key, value in records:
            sent = await producer.send(producer.accumulator.gate, TOPIC, value, key, (), 0, None)
            assert sent.offset == self.count
            self.newest[key] = sent.offset, value
            self.count += 1
        producer.sender.stop()
        await client.close()

    def find_time(self, timestamp_ms: int) -> int:
        """Return the offset of the first record whose timestamp is at least ``timestamp_ms``."""
        return self.cluster.run(self._find_time(timestamp_ms), node="searcher")

    async def _find_time(self, timestamp_ms: int) -> int:
        client = self.client("searcher")
        consumer = ConsumerCore(client, ConsumerConfig(), (TOPIC,), self.loop, self.loop.call_soon)
        await consumer.start()
        ((_, offset),) = await consumer.find_time(timestamp_ms, ())
        await consumer.close()
        await client.close()
        return offset

    def check(self, records: list[Record]) -> None:
        """Check that the records are in order, and end with the newest value of each key at its original
        offset.
        """
        offsets = [record.offset for record in records]
        assert offsets == sorted(offsets)
        found = {record.key: (record.offset, record.value) for record in records}
        for key, (offset, value) in self.newest.items():
            assert found.get(key) == (offset, value) or (value is None and key not in found), key

    def are_compacted(self, end: int) -> bool:
        """Return whether all replicas are running, are equal, and serve the offsets below ``end`` from the
        same volumes.
        """
        if not self.has_settled():
            return False
        logs = [self.replica(broker_id).log for broker_id in self.holders]
        return all(log.volumes.listed == logs[0].volumes.listed and log.start_offset >= end for log in logs)


def compacted(seed: int) -> Compacted:
    """Create a cluster whose replicas all serve the same compacted volumes."""
    host = Compacted(seed)
    host.put(30)
    host.wait(lambda: host.are_compacted(200))
    return host


def first_volume(host: Compacted, broker_id: int) -> str:
    """Return the path of the first volume of the broker's replica."""
    log = host.replica(broker_id).log
    return volume_path(log.spec.replica_id, log.volumes.listed[0])


def damage(host: Compacted, broker_id: int, place: float) -> None:
    """Flip a bit in the first volume. ``place`` is a fraction of the file's size."""
    disk, path = host.cluster.disks[broker_id], first_volume(host, broker_id)
    disk.flip(path, int(len(disk.content(path)) * place))
