"""The interface through which ``log.process`` gets its records and marks them as processed.

The implementations read a consumer group's partitions (``sources.partition_source``), do so with keyed state
(``stateful_stage.source``), take tasks from a queue (``sources.task_source``), or read Kafka
(``mirror.source``).
"""

from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from typing import Any, Final, NamedTuple, Protocol, TypeAlias

from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.producer.aio_producer import Producer
from raftlog.client.work.work import Work
from raftlog.errors import RaftlogError
from raftlog.processing.calling.calls import Calls
from raftlog.processing.item import Item, RecordT

POLL_S: Final = 0.25
"""How often an idle loop checks whether it has reached the end."""


class RejectedOutput(NamedTuple):
    """A record with an output that was permanently rejected, and the error."""

    item: Item[Any]
    error: RaftlogError


class Source(Protocol[RecordT]):
    """Supplies the records of one worker. The items that :meth:`collect` returns are finished or given back
    before :meth:`take` is called again.
    """

    async def open(self, stack: AsyncExitStack) -> None:
        """Connect to the cluster, and register any cleanup on ``stack``."""

    async def take(self, *, is_stopping: bool) -> None:
        """Submit the available records for which there is room, without waiting for more.

        The source sets ``Calls.changed`` when more records arrive. In at-most-once mode, the submitted
        records are already marked as processed.
        """

    def take_ahead(self) -> None:
        """Optionally submit one further batch, so that its calls overlap with the commit that is in flight.

        This must not follow a rebalance, or change which records that commit finishes. A series of batches
        calls it again after each result.
        """

    def collect(self) -> list[Item[RecordT]] | None:
        """Remove and return the items that can be written now, or None if there is nothing to write."""

    async def send_results(self, producer: Producer, done: Sequence[Item[RecordT]]) -> RejectedOutput | None:
        """Send any records that the source itself adds, such as task results. Return the first item whose
        record is permanently rejected, or None.
        """

    def note_rejected(self, item: Item[RecordT], error: RaftlogError) -> None:
        """Note that an item becomes a dead letter because an output was rejected. If that invalidates other
        items, raise an abortable error, so that all are given back.
        """

    def finish_in_transaction(self, producer: Producer, done: Sequence[Item[RecordT]]) -> None:
        """Mark these records as processed, as part of the producer's open transaction."""

    async def finish(self, done: Sequence[Item[RecordT]]) -> None:
        """Mark these records as processed now that their outputs are written, unless ``take`` or a
        transaction already did.
        """

    async def give_back(self, left: Sequence[Item[RecordT]], pause_s: float) -> None:
        """Arrange for these records to be processed again, because writing failed. Return after ``pause_s``
        seconds.
        """

    async def is_over(self) -> bool:
        """Return whether all records that existed when the source was opened are processed. Only called with
        ``until="end"``.
        """


MakeSource: TypeAlias = Callable[[ClusterClient, Work, Calls], Source[Any]]
