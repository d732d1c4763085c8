"""Reads the records around a batch, from which ``schema="json"`` infers the batch's columns."""

import asyncio
from collections.abc import Callable, Container
from contextlib import suppress
from functools import partial
from typing import Any, Final

from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.consumer.offsets import LOOKUP_TIMEOUT_S, OffsetFinder
from raftlog.errors import CorruptBatch, RaftlogError, UnknownTopic
from raftlog.net.rpc_records import OFFSET_EARLIEST, OFFSET_LATEST
from raftlog.processing.calling.caller import Caller
from raftlog.processing.item import stored_record
from raftlog.queues.browsing import read_from
from raftlog.record.types import Record

_OFFSETS_PER_DIRECTION: Final = 200
"""How many offsets are read before a batch, and how many after it, in all partitions together."""
_BACKOFF_S: Final = 0.25
_PARTITIONS_MAX: Final = 16
_READS_MAX: Final = 4
"""The limit for each partition and direction. One read returns about a megabyte."""


class Sampler:
    """Chooses the columns for each batch of one worker, one batch at a time.

    Args:
        columns: the worker's ``ColumnBatches``.
    """

    def __init__(self, cluster: ClusterClient, caller: Caller, columns: Any) -> None:
        self._cluster = cluster
        self._caller = caller
        self._columns = columns
        self._lock = asyncio.Lock()
        self._remembers_earlier_records = False

    async def plan(self, items: list[Record], is_stopping: Callable[[], bool]) -> Any:
        """Return the ``Plan`` for a batch, which says which columns the function receives.

        If the brokers are unreachable, keep retrying, and return None if the worker stops meanwhile.
        """
        records = list(map(stored_record, items))
        async with self._lock:
            # Parse the values where the function runs, because a large batch would delay the heartbeats.
            plan = await self._caller.run(partial(self._columns.plan, records))
            # Without a plan, the records seen so far are not enough to choose the columns. Add those around
            # the batch.
            while plan is None:
                try:
                    around = await self._read_around(records)
                except RaftlogError as error:
                    if not error.retriable:
                        raise
                    await asyncio.sleep(_BACKOFF_S)
                    if is_stopping():
                        return None
                else:
                    plan = await self._caller.run(partial(self._columns.plan, records, around))
                    # From now on the worker remembers earlier records, so only later ones need to be read.
                    self._remembers_earlier_records = True
            return plan

    async def _read_around(self, records: list[Record]) -> tuple[list[Record], list[Record]]:
        """Return the records that precede a batch and those that follow it."""
        offsets: dict[tuple[str, int], list[int]] = {}
        for record in records:
            offsets.setdefault((record.topic, record.partition), []).append(record.offset)
        sampled_partitions = list(offsets)[-_PARTITIONS_MAX:]

        # The partitions share one budget of offsets to read in each direction.
        count = _OFFSETS_PER_DIRECTION // len(sampled_partitions)
        before: list[Record] = []
        after: list[Record] = []
        for partition in sampled_partitions:
            after += await self._read(*partition, max(offsets[partition]) + 1, count)
            if not self._remembers_earlier_records:  # Later, the worker remembers the earlier records itself.
                before += await self._read(*partition, min(offsets[partition]), -count)

        # A few records say little about the columns. If the worker has no earlier ones to go by, add the
        # latest records of the topic's other partitions.
        is_too_small = len(before) + len(records) + len(after) < _OFFSETS_PER_DIRECTION // 4
        if is_too_small and not self._remembers_earlier_records:
            before = await self._read_latest(records[0].topic, except_in=offsets) + before
        return before, after

    async def _read_latest(self, name: str, *, except_in: Container[tuple[str, int]]) -> list[Record]:
        """Return the latest records of a topic's other partitions, to enlarge a sample that is too small."""
        topic = await self._cluster.topic(name, timeout=LOOKUP_TIMEOUT_S)
        others = [view for view in topic.partitions if (view.topic, view.index) not in except_in]
        others = others[:_PARTITIONS_MAX]
        ends = await OffsetFinder(self._cluster).find_each(others, OFFSET_LATEST)

        records: list[Record] = []
        for view, end in zip(others, ends, strict=True):
            latest = await self._read(view.topic, view.index, end, -(_OFFSETS_PER_DIRECTION // len(others)))
            records = latest + records
        return records

    async def _read(self, topic: str, partition: int, offset: int, count: int) -> list[Record]:
        """Read ``count`` offsets from ``offset``, or before it if ``count`` is negative."""
        start, end = sorted((offset, offset + count))
        collected: list[Record] = []
        # The user may have moved the group past a corrupt batch, and a retry may outlive its partition.
        with suppress(CorruptBatch, UnknownTopic, IndexError):
            view = (await self._cluster.topic(topic, timeout=LOOKUP_TIMEOUT_S)).partitions[partition]
            if count < 0:
                start = max(start, await OffsetFinder(self._cluster).find(view, OFFSET_EARLIEST))
            if start >= end:
                return []

            for _ in range(_READS_MAX):
                previous = start
                records, start = await read_from(self._cluster, view, start)
                collected += records
                if start == previous or start >= end:
                    break
        return [record for record in collected if record.offset < end]
