"""Decides which records a ``regroup`` may aggregate into blocks (``windows/exchange.py``).

Waiting blocks are state of the window, so they are made only for the definition that the window's stage has
stored. Until that stage has stored one, the start record of the internal topic (``stage_start``) has it.

A partition's ``promised`` time is the highest limit that it has ever forwarded, which the next stage's
watermark cannot exceed. A partition that lacks this history, such as an added one, takes the clock instead.
"""

import asyncio
from collections.abc import Collection
from contextlib import aclosing
from typing import Final

import msgspec
from msgspec import UNSET

from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.metadata_cache import PartitionView
from raftlog.client.consumer.offsets import LOOKUP_TIMEOUT_S, OffsetFinder
from raftlog.client.work.work import Work
from raftlog.model.stateful import FOREVER, NEVER
from raftlog.net.rpc_records import OFFSET_EARLIEST, OFFSET_LATEST, READ_COMMITTED, READ_UNCOMMITTED
from raftlog.processing.engine.call import AHEAD_MS
from raftlog.processing.event_time.partition import PartitionState
from raftlog.processing.stateful_stage.progress_records import read_batches, stored_progress
from raftlog.processing.stored_state.layout import BLOCKS_FORMAT, Progress, is_watermark
from raftlog.record.types import Record, TopicPartition

_CHECK_S: Final = 5.0
"""How often a worker that may not make blocks checks whether the window's stage has stored its definition."""


class BlockPermit:
    """Sets ``blocks_after`` and the first ``promised`` time in the partitions of one worker.

    Args:
        identity: that of the window which the worker's program has.
    """

    def __init__(self, cluster: ClusterClient, work: Work, identity: str) -> None:
        self._cluster = cluster
        self._work = work
        self._identity = identity
        self._is_granted = False
        self._check_at = 0.0
        self._examined: set[int] = set()

    async def update(self, parts: Collection[PartitionState]) -> None:
        """Update the partitions before the first step of a transaction."""
        now = asyncio.get_running_loop().time()
        if not self._is_granted and now >= self._check_at:
            self._check_at = now + _CHECK_S
            self._is_granted = await self._is_definition_stored()

        unknown = [part for part in parts if part.saved.promised is UNSET]
        if new := [part for part in unknown if part.index not in self._examined]:
            await self._find_first_promises(new)
        for part in parts:
            if part.saved.promised is UNSET and part.forwarded is not None:
                # The next stage now waits for this partition. Its watermark is at most that of some other
                # partition, and watermarks are capped by the workers' clocks.
                part.saved.promised = max(self._cluster.runtime.wall_ms() + AHEAD_MS, part.forwarded.limit)
            promised = part.saved.promised
            part.blocks_after = promised if self._is_granted and promised is not UNSET else FOREVER

    async def _is_definition_stored(self) -> bool:
        reader = next(stage.group for stage in self._work.stages if self._work.sink in stage.source)
        # A stage never waits for a later one, so this does not wait for that stage's open transactions.
        stored = await stored_progress(self._cluster, reader, READ_COMMITTED)
        if not stored:
            starts = [
                record.value for record in await self._first_records(READ_COMMITTED) if _is_start(record)
            ]
            return bool(starts) and msgspec.json.decode(starts[0] or b"").get("window") == self._identity
        is_current = all(each.identity == self._identity and each.version >= BLOCKS_FORMAT for each in stored)
        return is_current and any(map(_is_established, stored))

    async def _find_first_promises(self, parts: list[PartitionState]) -> None:
        """Give NEVER to those of these partitions that the next stage has been waiting for from its start."""
        self._examined.update(part.index for part in parts)
        # Check for deleted records last, because the next stage may delete them at any time.
        is_sink_new = all(map(_is_start, await self._first_records(READ_UNCOMMITTED)))
        if is_sink_new and await OffsetFinder(self._cluster).find(await self._sink(), OFFSET_EARLIEST) == 0:
            count = max(part.saved.partitions for part in parts)
        else:
            peers = await stored_progress(self._cluster, self._work.group)
            count = max((peer.first_partitions or 0 for peer in peers), default=0)
        for part in parts:
            if part.index < count and part.is_new and part.forwarded is None:
                part.saved.promised = NEVER
                part.saved.first_partitions = count

    async def _sink(self) -> PartitionView:
        """Return the first partition of the internal topic, which has the start record and all watermarks."""
        return await self._cluster.partition(str(self._work.sink), 0, timeout=LOOKUP_TIMEOUT_S)

    async def _first_records(self, isolation: int) -> list[Record]:
        """Return that partition's first records, at least up to one that is not a start record."""
        view = await self._sink()
        end = await OffsetFinder(self._cluster, isolation).find(view, OFFSET_LATEST)
        found: list[Record] = []
        async with aclosing(read_batches(self._cluster, TopicPartition(view.topic, 0), None, end)) as batches:
            async for records in batches:
                found += records
                if not all(map(_is_start, records)):
                    break
        return found


def _is_start(record: Record) -> bool:
    return is_watermark(record) and (record.value or b"").startswith(b"{")


def _is_established(progress: Progress) -> bool:
    """Return whether the stored identity is the first one, or has succeeded, so that no rollback needs
    another.
    """
    return progress.former is UNSET or progress.former.identity in (None, progress.identity)
