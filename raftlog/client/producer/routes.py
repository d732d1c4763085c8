"""What a producer knows about a topic, and the batches that are on their way into its buffer."""

from typing import Final, NamedTuple

from raftlog.client.cluster.cluster_client import is_beyond, partition_of
from raftlog.client.cluster.metadata_cache import TopicView
from raftlog.client.producer.batches import PartitionQueue
from raftlog.config import ProducerConfig, TopicConfig, is_compacted
from raftlog.errors import RecordTooLarge
from raftlog.record.batch import BATCH_HEADER_BYTES, UnsealedBatch
from raftlog.record.partitioner import DefaultPartitioner

DEFAULT_MESSAGE_BYTES_MAX: Final[int] = TopicConfig.model_fields["max_message_bytes"].default


class Route:
    """The producer's state for one topic: its size limits, its partitioner and its partitions' queues."""

    __slots__ = (
        "__weakref__",
        "_bulk_bytes",
        "_config",
        "bulk_bytes",
        "bytes_max",
        "first",
        "needs_keys",
        "partition_count",
        "partitioner",
        "queues",
        "record_bytes_max",
        "topic",
    )

    open: Final = None
    """Unlike a partition's queue, a route has no open batch, because its partition is not chosen yet."""

    def __init__(
        self, topic: TopicView, partitioner: DefaultPartitioner, config: ProducerConfig, bulk_bytes: int
    ) -> None:
        self.topic = topic
        self.first = topic.partitions[0]
        """The topic's first partition. Checking it is enough to detect that the topic was deleted."""
        self.partition_count = len(topic.partitions)
        """The number of partitions when the producer last loaded the topic.

        The cached topic may have more by now. Records for those still wait for a load, or they could overtake
        deferred records that are waiting for the same partition.
        """
        self.partitioner = partitioner
        self.queues: dict[int, PartitionQueue] = {}
        self._config = config
        self._bulk_bytes = bulk_bytes
        self.config_changed()
        topic.config_users.add(self)

    def config_changed(self) -> None:
        """Update the size limits, and whether records need keys, from the topic's settings."""
        self.needs_keys = is_compacted(self.topic.config)
        topic_max = int(self.topic.config.get("max_message_bytes", DEFAULT_MESSAGE_BYTES_MAX))
        self.bytes_max = min(topic_max, self._config.buffer_bytes)
        self.record_bytes_max = self.bytes_max - BATCH_HEADER_BYTES
        self.bulk_bytes = min(self._bulk_bytes, self.bytes_max)
        for queue in list(self.queues.values()):
            queue.batch_bytes = min(self._config.batch_bytes, self.bytes_max)
            queue.bulk_bytes = self.bulk_bytes

    def lacks(self, partition: int | None) -> bool:
        """Return whether the topic must be loaded again before a record is sent to this partition."""
        return is_beyond(partition, self.partition_count)

    def queue(self, index: int) -> PartitionQueue:
        """Return the queue of a partition. Thread-safe.

        Raises:
            UnknownPartition: The partition does not exist.
        """
        view = partition_of(self.topic, index)
        queue = self.queues.get(view.index)
        if queue is None:
            queue = PartitionQueue(
                view,
                self.topic,
                partitioner=self.partitioner,
                batch_bytes=min(self._config.batch_bytes, self.bytes_max),
                bulk_bytes=self.bulk_bytes,
                window_size=self._config.max_in_flight,
            )
            queue = self.queues.setdefault(view.index, queue)  # Another thread may have added one meanwhile.
        return queue

    def next_queue(self) -> PartitionQueue:
        """Return the queue for a record without a key. The choice moves on once that partition's batch is
        full.
        """
        return self.queue(self.partitioner.partition(None, len(self.topic.partitions)))

    def too_large(self, size: int) -> RecordTooLarge:
        """Build the error for an oversized record or batch of ``size`` bytes."""
        if self.bytes_max == self._config.buffer_bytes:
            return RecordTooLarge(
                f"a record of {size} bytes for topic {self.topic.name!r} is larger than this producer's "
                f"buffer_bytes={self.bytes_max}",
                limit=self.bytes_max,
                hint="create the producer with a larger buffer_bytes",
            )
        return too_large(size, self.bytes_max, self.topic.name)


class EncodedBatch(NamedTuple):
    """A batch that ``send_batch`` has encoded but not yet buffered."""

    queue: PartitionQueue
    batch: UnsealedBatch


def too_large(size: int, bytes_max: int, topic: str) -> RecordTooLarge:
    """Build the error for a record that exceeds the topic's ``max_message_bytes``."""
    return RecordTooLarge(
        f"a record of {size} bytes, before compression, is larger than max_message_bytes={bytes_max} of "
        f"topic {topic!r}",
        limit=bytes_max,
    )
