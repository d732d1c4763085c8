"""What one transaction writes for keyed state, apart from the outputs."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final

import msgspec

from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.consumer.group_membership import OwnedPositions
from raftlog.client.consumer.offsets import LOOKUP_TIMEOUT_S, UNKNOWN_TERM
from raftlog.client.producer.aio_producer import Producer
from raftlog.model.time_status import LateRecords
from raftlog.processing.event_time.inputs import Input
from raftlog.processing.event_time.partition import PartitionState, Promise
from raftlog.processing.stored_state.layout import PROGRESS_KEY, WATERMARK_HEADER, Forwarded
from raftlog.record.types import TopicPartition


def _pass_transaction_markers(source: Input, position: int) -> None:
    """Move a fully processed input to the consumer's position, or its last markers would count as lag."""
    # A run with ``until`` must not commit beyond the offset at which it stops reading.
    if source.stop is not None:
        position = min(position, source.stop)
    source.offset = max(source.offset, position)


class Commit:
    """The changed entries, the progress, the offsets and the forwarded watermarks of some partitions.

    Args:
        owned: the consumer's positions, read while it still owned the partitions for which it has this state.
            Sending can block for long, so the identity must not be read again afterwards.
        parts: the partitions whose progress the transaction writes.
        promises: the watermarks to forward, which may include those of other partitions.
    """

    def __init__(
        self,
        owned: OwnedPositions,
        parts: Sequence[PartitionState],
        promises: Mapping[PartitionState, Promise],
    ) -> None:
        """Collect the offsets and the progress records to commit.

        ``owned`` has the consumer's positions, and ``promises`` has the watermark that each partition
        forwards to the next stage.
        """
        inputs = [source for part in parts for source in part.inputs]
        # First advance each fully processed input to the consumer's position. Otherwise the transaction
        # markers after its last record would count as lag.
        for source in inputs:
            if not source.waiting and source.place in owned.positions:
                position, _ = owned.positions[source.place]
                _pass_transaction_markers(source, position)

        self.member: Final = owned.member
        self.offsets: Final = {source.place: (source.offset, UNKNOWN_TERM) for source in inputs}
        """Offsets that have not moved are included, because that is how the coordinator rejects a former
        owner.
        """
        # A former owner must not forward a watermark either, so also commit the unchanged offsets of the
        # partitions that only forward theirs.
        for place, offset in _saved_offsets(promises):
            self.offsets.setdefault(place, (offset, UNKNOWN_TERM))

        self.promises: Final = promises
        self.late: Final = sum((part.late for part in parts if part.late), LateRecords())
        self._progress = {part: part.progress() for part in parts}
        for part, progress in self._progress.items():
            if part in promises and progress.promised is not msgspec.UNSET:
                progress.promised = max(progress.promised, promises[part].limit)

    async def send_state(self, producer: Producer, topic: str) -> None:
        """Send each partition's changed entries, followed by its progress."""
        for part, progress in self._progress.items():
            entries = part.store.entries
            addresses = [address for address, old in part.store.undo.items() if entries.get(address) != old]
            values = [*map(entries.get, addresses), msgspec.json.encode(progress)]
            await producer.send_batch(topic, values, [*addresses, PROGRESS_KEY], part.index)

    @staticmethod
    async def send_watermarks(
        producer: Producer, cluster: ClusterClient, sink: str, forwarded: Forwarded
    ) -> None:
        """Send the watermarks to every partition of the sink."""
        header = WATERMARK_HEADER, msgspec.json.encode(forwarded)
        for view in (await cluster.topic(sink, timeout=LOOKUP_TIMEOUT_S)).partitions:
            await producer.send(sink, b"", headers=[header], partition=view.index)

    def note_committed(self) -> None:
        """Make what was sent the state to which the partitions would roll back."""
        for part, progress in self._progress.items():
            part.note_committed(progress)


def _saved_offsets(parts: Iterable[PartitionState]) -> Iterator[tuple[TopicPartition, int]]:
    """Yield each input of these partitions, with the offset in its stored progress."""
    for part in parts:
        for source in part.inputs:
            yield source.place, part.saved.inputs[source.place.topic].offset
