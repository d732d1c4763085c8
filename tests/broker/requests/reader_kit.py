"""Single fetches of raftlog's protocol and of Kafka's, with one form of result."""

import asyncio
from datetime import timedelta
from typing import NamedTuple

from raftlog.broker.partitions.record_replica import ignore_result
from raftlog.config import BrokerConfig
from raftlog.net.rpc_records import READ_COMMITTED, FetchPartition, FetchRequest
from raftlog.record.batch import BatchHeader
from raftlog.record.codec import decode_batch
from raftlog.storage.config import StorageConfig
from simulator.environment.sim_cluster import broker_name
from tests.broker.broker_kit import RAW, TOPIC, batch
from tests.broker.coordinators.coordination_kit import CoordinatedWorld, visible
from tests.kafka.kafka_kit import SimClient, fetch_values

PROTOCOLS = ("native", "kafka")
_BUDGET = StorageConfig().read_turn_entries
_KAFKA_ERRORS = {
    "not_leader_or_follower": "NotLeader",
    "offset_out_of_range": "OffsetOutOfRange",
}


class Row(NamedTuple):
    """What a ``read_committed`` consumer gets from one partition."""

    values: list[bytes]
    error: str | None = None


class ReaderWorld(CoordinatedWorld):
    """A simulated cluster with a Kafka port. ``budget`` is the number of entries that a turn may read."""

    def __init__(self, brokers=1, *, budget=_BUDGET, cache_bytes=64 << 20, **options):
        storage = StorageConfig(
            journal_bytes=1 << 20,
            reserve_bytes=2 << 20,
            index_interval_bytes=256 if budget < 64 else 4096,
            cache_bytes=cache_bytes,
            read_turn_entries=budget,
        )
        config = BrokerConfig(kafka_port=9092, internal_partitions=1)
        super().__init__(brokers, config=config, storage=storage, **options)

    def fill(self, count, partition=0, size=8, keys=None):
        """Append batches with one record each directly at the leader, and return their values."""
        leader = self.leader(partition)
        replica = self.replica(leader, partition)
        first = replica.machine.next_offset
        values = [(b"%d" % (first + number)).ljust(size) for number in range(count)]

        async def append():
            for number, value in enumerate(values, 1):
                encoded = batch(value) if keys is None else keys(value)
                replica.produce(encoded, ignore_result, is_count_verified=True)
                if number % 500 == 0:
                    await asyncio.sleep(0.05)

        self.cluster.run(append(), node=broker_name(leader))
        self.until(lambda: replica.machine.next_offset == first + count)
        return values

    def reader(self, protocol, broker_id=0):
        """Connect a reader to a broker."""
        return (NativeReader if protocol == "native" else KafkaReader)(self, broker_id)

    def rows(self, task):
        """Wait for the result of a reader's ``fetch``."""
        self.until(task.done, 60.0)
        return task.result()


class NativeReader:
    def __init__(self, world, broker_id):
        self._world = world
        self._connection = world.dial(broker_id)

    def fetch(self, *offsets, wait_ms=500, bytes_max=1 << 20, session=0):
        """Request partitions 0, 1, ... from these offsets, and return a task whose result is their rows."""
        topic_id = self._world.topic_id
        wanted = [
            FetchPartition(topic_id, index, at, bytes_max=bytes_max) for index, at in enumerate(offsets)
        ]
        request = FetchRequest(wait_ms, 50 << 20, wanted, READ_COMMITTED, session=session)
        return self._world.loop.run_as(RAW, self.send(request))

    async def send(self, request):
        response, payload = await self._connection.call(request, timeout=60.0)
        rows = []
        for row in response.partitions:
            values, _ = visible(payload[: row.length], row.aborted)
            rows.append(Row(values, row.error and row.error.name))
            payload = payload[row.length :]
        return rows

    def close(self):
        self._world.loop.run_as(RAW, _call(self._connection.close))


class KafkaReader:
    def __init__(self, world, broker_id):
        self._world = world
        self._client = SimClient(world.cluster, RAW)
        world.cluster.run(self._client.connect(broker_id), node=RAW)

    def fetch(self, *offsets, wait_ms=500, bytes_max=1 << 20, min_bytes=1):
        """Request partitions 0, 1, ... from these offsets, and return a task whose result is their rows."""
        values = fetch_values(
            TOPIC,
            *offsets,
            each={"partition_max_bytes": bytes_max},
            max_wait=timedelta(milliseconds=wait_ms),
            min_bytes=min_bytes,
            isolation_level=1,
        )
        return self._world.loop.run_as(RAW, self._send(values))

    async def _send(self, values):
        (topic,) = (await self._client.call("fetch", 12, **values)).responses
        return [
            Row(_committed_values(row), _KAFKA_ERRORS[row.error_code.name] if row.error_code else None)
            for row in topic.partitions
        ]

    def close(self):
        self._world.loop.run_as(RAW, _call(self._client._transport.close))


async def _call(function):
    function()


def _committed_values(row):
    """Return the values of a Fetch response as Kafka's clients do, which skip a producer until its marker."""
    aborted = sorted((each.first_offset, each.producer_id) for each in row.aborted_transactions or ())
    skipped = set()
    values = []
    records = memoryview(row.records or b"")
    while records:
        header = BatchHeader.parse(records)
        while aborted and aborted[0][0] < header.next_offset:
            skipped.add(aborted.pop(0)[1])
        if header.is_control:
            skipped.discard(header.producer_id)
        elif not (header.is_transactional and header.producer_id in skipped):
            values += [bytes(each.value) for each in decode_batch(bytes(records[: header.size]), TOPIC, 0)]
        records = records[header.size :]
    return values
