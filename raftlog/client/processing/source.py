"""Where the loop of ``log.process`` gets its records, and says that they are processed.

There are two sources: a group's partitions (``partition_source``), and the tasks of a queue
(``raftlog.client.queue.task_source``).
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import AsyncExitStack
from typing import Any, Final, NamedTuple, Protocol, TypeAlias

from raftlog.client.aio.producer import Producer
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.processing.transformer import Item, RecordT, Transformer
from raftlog.client.processing.work import Work
from raftlog.errors import PermissionDenied, RaftlogError

POLL_S: Final = 0.25
"""How often the loop checks whether it has to stop, or has reached the end."""


class Refused(NamedTuple):
    """An output of the record can never be written."""

    item: Item[Any]
    error: RaftlogError


class Source(Protocol[RecordT]):
    """The records of one worker. Whatever was taken is finished or given back before more is taken."""

    async def open(self, stack: AsyncExitStack) -> None:
        """Connect, and leave what has to be closed on the stack."""

    async def take(self) -> list[RecordT]:
        """The next batch; empty if there is none within :data:`POLL_S`. With *at-most-once* it is finished
        already."""

    def transform(
        self, records: list[RecordT], transformer: Transformer
    ) -> AsyncGenerator[list[Item[RecordT]], None]:
        """Have the function called for a batch, and yield the parts that are written together."""

    async def send_results(self, producer: Producer, done: Sequence[Item[RecordT]]) -> Refused | None:
        """Send what the source itself writes of these. Returns the first for which that can never be sent."""

    def finish_in(self, producer: Producer, done: Sequence[Item[RecordT]]) -> None:
        """Have the producer's open transaction finish these."""

    async def finish(self, done: Sequence[Item[RecordT]]) -> None:
        """The outputs of these are in the log. Finish them, unless ``take`` or a transaction has."""

    async def give_back(self, left: Sequence[Item[RecordT]], pause_s: float) -> None:
        """These could not be written: have them processed again, and return after the pause."""

    async def is_over(self) -> bool:
        """Whether all is processed that was there when it was opened. Asked only with ``until="end"``."""


MakeSource: TypeAlias = Callable[[ClusterClient, Work], Source[Any]]


def may_go_away(error: RaftlogError) -> bool:
    """Whether an output was refused for another reason than what it contains."""
    return error.retriable or error.abortable or error.fatal or isinstance(error, PermissionDenied)
