"""The producer's batches, and the queue of each partition."""

import asyncio
from collections import deque
from math import inf
from typing import Final

from raftlog.client.cluster.metadata_cache import PartitionView, TopicView
from raftlog.client.cluster.producer_id_pool import Identity
from raftlog.client.producer.delivery import Completion
from raftlog.client.producer.gate import Gate
from raftlog.client.producer.inflight_window import InflightWindow
from raftlog.net.connection import RpcConnection
from raftlog.net.rpc_records import ProducePartition
from raftlog.record.batch import SEQUENCE_MODULUS, Compression, UnsealedBatch
from raftlog.record.codec import BatchBuilder
from raftlog.record.frame import Buffer
from raftlog.record.partitioner import DefaultPartitioner

NO_SEQUENCE: Final = -1


class ProducerBatch(Completion):
    """A batch of one partition, from its first record until it is acknowledged or has failed."""

    __slots__ = (
        "attempt",
        "builder",
        "bytes",
        "closed",
        "deadline",
        "encoded",
        "gate",
        "generation",
        "hurried",
        "identity",
        "in_doubt",
        "in_doubt_before_attempt",
        "last_error",
        "linger_until",
        "may_have_waited_in_inbox",
        "order",
        "queue",
        "sent_at",
        "sequence",
        "unsealed",
        "wall_ms",
    )

    def __init__(self, queue: PartitionQueue, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__(queue.view.topic, queue.view.index, loop)
        self.queue = queue
        self.builder: BatchBuilder | None = None
        """Collects the records while the batch is open."""
        self.unsealed: UnsealedBatch | None = None
        self.encoded: tuple[Buffer, ...] = ()
        """The encoded batch, as a sequence of buffers to send."""
        self.bytes = 0
        """The number of bytes that the batch takes in the producer's buffer."""
        self.gate: Gate | None = None
        """The gate of the ``send_batch`` that added this batch. It is None for batches built from single
        records.
        """
        self.generation = 0
        """The waiting line's generation when the batch was buffered. See ``waiting_line``."""
        self.closed = False
        """True once no more records can be added to the batch."""
        self.hurried = False
        """True if the batch should skip its linger time, usually because a caller is waiting for it."""
        self.may_have_waited_in_inbox = False
        """True if the first record may have waited in the inbox since the sender's previous pass. The linger
        time then counts from that pass.
        """
        self.linger_until = inf
        self.deadline = inf
        self.identity: Identity | None = None
        self.sequence = NO_SEQUENCE
        self.order = 0
        """The batch's position in the order of batches sent to its partition."""
        self.attempt = 0
        """The number of the current send attempt. A response to an earlier attempt is stale."""
        self.sent_at = 0.0
        self.wall_ms = 0
        """The wall-clock time from which the batch's age is measured. A batch that is too old is not resent,
        because the broker could no longer detect a duplicate.
        """
        self.in_doubt = False
        """True if the batch may have been written: it was sent, and no response has ruled that out."""
        self.in_doubt_before_attempt = False
        """The value of ``in_doubt`` before the last attempt."""
        self.last_error: BaseException | None = None

    @property
    def lane(self) -> PartitionQueue:
        """The partition's queue."""
        return self.queue

    def encode(
        self,
        compression: Compression,
        identity: Identity | None,
        sequence: int,
        transactional: bool = False,
    ) -> None:
        """Encode the batch under this identity and sequence. Retries send the same bytes."""
        self.identity = identity
        self.sequence = sequence
        if self.unsealed is None:
            assert self.builder is not None, "a batch has its records or their bytes"
            self.unsealed = self.builder.finish(compression)
            self.builder = None

        if identity is None:
            self.encoded = self.unsealed.seal()
        else:
            self.encoded = self.unsealed.seal(*identity, sequence, transactional)

    def move(self, queue: PartitionQueue) -> None:
        """Reassign the batch to another partition, and reset its sequence state."""
        self.queue = queue
        self.identity = None
        self.sequence = NO_SEQUENCE
        self.in_doubt = self.in_doubt_before_attempt = False

    def sequence_after(self) -> int:
        """Return the sequence number of the partition's next batch."""
        return (self.sequence + self.count) % SEQUENCE_MODULUS


class PartitionQueue:
    """All batches of one partition that are not yet acknowledged or failed. Used only on the event loop."""

    __slots__ = (
        "batch_bytes",
        "bulk_bytes",
        "connection",
        "dirty",
        "failures",
        "is_paused",
        "open",
        "partitioner",
        "pause_until",
        "ready",
        "request_partition",
        "topic",
        "used_at",
        "view",
        "window",
    )

    def __init__(
        self,
        view: PartitionView,
        topic: TopicView,
        partitioner: DefaultPartitioner,
        batch_bytes: int,
        bulk_bytes: int,
        window_size: int,
    ) -> None:
        self.view = view
        self.topic = topic
        self.partitioner = partitioner
        self.batch_bytes = batch_bytes
        """The maximum size of the batches that collect records from ``send``."""
        self.bulk_bytes = bulk_bytes
        """The maximum size of the batches that ``send_batch`` builds."""
        # This caches the part of a produce request that names the partition.
        self.request_partition: ProducePartition | None = None
        self.connection: RpcConnection | None = None
        """The connection on which all in-flight batches were sent."""
        self.is_paused = False
        """True while the queue sends nothing because it is waiting for a leader, a producer id or a
        backoff.
        """
        self.pause_until = 0.0
        self.used_at = 0.0
        """When the queue last had something to send."""
        self.failures = 0
        """The number of failed sends since the last acknowledgement."""
        # A batch is first ``open`` for more records, then ``ready`` to be sent, and then in the ``window``
        # until it is acknowledged or has failed.
        self.open: ProducerBatch | None = None
        self.ready: deque[ProducerBatch] = deque()
        self.window: InflightWindow[ProducerBatch] = InflightWindow(window_size)
        self.dirty = False
        """True if the queue has changed since the sender last examined it."""

    def is_empty(self) -> bool:
        """Return whether every record has been acknowledged or has failed."""
        window = self.window
        return not (window.in_flight or window.retry or self.ready or self.open is not None)
