"""Divides a consumer's ``prefetch_bytes`` among its partitions.

The partitions that have *waiting records*, in their buffer or at their leader, get equal shares. One busy
partition can therefore use all of ``prefetch_bytes``, however many others are idle. A request for an idle
partition stays at the broker until records arrive, and that can happen in all partitions at once. Such
requests therefore ask for little, and the response shows whether more is waiting.

A response always has a whole batch, and an empty buffer is always refilled, so that no partition starves. The
consumer can therefore hold one batch for each partition beyond the limit.
"""

from collections.abc import Collection, Iterable, Mapping
from typing import Final

from raftlog.client.consumer.assigned_partition import AssignedPartition, FetchBuffer
from raftlog.client.consumer.fetch_session import PendingFetch
from raftlog.config import ConsumerConfig

FETCH_BYTES_MIN: Final = 16 << 10
"""The least that a request asks for one partition, unless ``partition_fetch_bytes`` is even less."""
_IDLE_DIVISOR: Final = 4
"""The requests for idle partitions add up to at most ``prefetch_bytes`` divided by this."""


class PrefetchBudget:
    """Decides when a partition is fetched, and how many bytes its request asks for."""

    def __init__(self, config: ConsumerConfig) -> None:
        self._prefetch_bytes = config.prefetch_bytes
        self._fetch_bytes_max = config.partition_fetch_bytes
        self._idle_bytes = config.partition_fetch_bytes
        self._backlogs: dict[AssignedPartition, FetchBuffer] = {}
        """The partitions whose leader had more records than it sent, each with its buffer at that time."""
        self._held_by_partition: dict[AssignedPartition, int] = {}
        """The bytes that are buffered or on their way, for each partition that has waiting records."""
        self._held_bytes = 0
        self._share_bytes = config.prefetch_bytes
        self._assigned: Collection[AssignedPartition] = ()

    def assign(self, partitions: Collection[AssignedPartition]) -> None:
        """Adapt to a new assignment. The next :meth:`update` must include the removed partitions."""
        self._assigned = partitions
        idle_bytes = self._prefetch_bytes // (_IDLE_DIVISOR * max(len(partitions), 1))
        self._idle_bytes = min(max(idle_bytes, FETCH_BYTES_MIN), self._fetch_bytes_max)

    def note_response(self, partition: AssignedPartition, buffer: FetchBuffer, readable_end: int) -> None:
        """Record whether the leader has further records, after its response was added to ``buffer``."""
        if buffer.fetch_offset < readable_end:
            self._backlogs[partition] = buffer
        else:
            self._backlogs.pop(partition, None)

    def update(
        self, changed: Iterable[AssignedPartition], pending: Mapping[AssignedPartition, PendingFetch]
    ) -> tuple[bool, int]:
        """Count what the changed partitions hold now, including their pending requests.

        Returns:
            Whether the consumer holds less than ``prefetch_bytes``, and how much each partition with waiting
            records may hold.
        """
        held = self._held_by_partition
        for partition in changed:
            if partition in held:
                self._held_bytes -= held.pop(partition)
            if partition not in self._assigned:
                self._backlogs.pop(partition, None)
                continue

            buffer = partition.buffer
            size = buffer.buffered
            # A seek replaces the buffer, and nothing is known about the new position.
            has_backlog = partition in self._backlogs and self._backlogs[partition] is buffer
            if has_backlog and partition in pending:
                size += pending[partition].bytes_max
            if size or has_backlog:
                held[partition] = size
                self._held_bytes += size

        self._share_bytes = self._prefetch_bytes // (len(held) or 1)
        return self._held_bytes < self._prefetch_bytes, self._share_bytes

    def reserve(self, partition: AssignedPartition) -> int:
        """Return how many bytes to request for a partition now, and count them."""
        buffer = partition.buffer
        if self._backlogs.get(partition) is not buffer:
            return self._idle_bytes

        size = self._share_bytes
        # Without the half share, a buffer that is nearly full would be topped up with many small requests.
        if buffered := buffer.buffered:
            size = min(max(size - buffered, size // 2), self._prefetch_bytes - self._held_bytes)
        size = min(max(size, self._idle_bytes), self._fetch_bytes_max)
        self._held_by_partition[partition] = self._held_by_partition.get(partition, 0) + size
        self._held_bytes += size
        return size
