"""Lets the idle partitions of a forwarding stage follow the watermarks of the group's other partitions.

An idle partition's own watermark advances only at the speed of the clock. In a replay of old records, its
open windows would therefore hold back the whole next stage for as long as they last.

The watermarks of other workers come from their committed progress records. Unlike the reports that the
coordinator keeps, these cannot be left over from before a rewind.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping
from typing import Final

from raftlog.client.work.work import Work
from raftlog.errors import RaftlogError
from raftlog.processing.state.inputs import combined
from raftlog.processing.state.partition import PartitionState
from raftlog.processing.state.topic import StateTopic
from raftlog.stateful import FOREVER, NEVER

log = logging.getLogger("raftlog.client")

READ_S: Final = 5.0
"""The shortest time between two reads of the other workers' progress."""


class Peers:
    """The other partitions of a group, as one worker sees them."""

    def __init__(self, work: Work, topic: StateTopic, parts: Mapping[int, PartitionState]) -> None:
        self._work = work
        self._topic = topic
        self._parts = parts
        self._others: dict[int, tuple[int, bool]] = {}
        """For each partition of another worker, its watermark and whether it is idle. The values are
        discarded after one use.
        """
        self._reading: asyncio.Task[None] | None = None

    def advance_idle_partitions(self, now_ms: int) -> None:
        """Raise idle partitions to the lowest active watermark, or to the highest one if all are idle."""
        time = self._work.config.event_time
        if time is None or not time.forward or time.idle_ms is None or time.lateness_ms is None:
            return
        others, self._others = self._others, {}
        # Advance only idle partitions that have pending timers and lag behind the clock. The others either
        # hold back no results, or cannot safely advance further.
        present_ms = now_ms - time.lateness_ms - time.idle_ms
        behind = [
            part
            for part in self._parts.values()
            if part.is_idle and part.watermark < present_ms and part.store.first_timer(FOREVER) is not None
        ]
        if not behind:
            return
        known = others | {index: (part.watermark, part.is_idle) for index, part in self._parts.items()}
        if len(known) < self._topic.partitions:
            if self._reading is None or self._reading.done():
                self._reading = asyncio.create_task(self._read_others())
            return
        limits = [FOREVER if is_idle else mark for mark, is_idle in known.values()]
        target = min(combined([mark for mark, _ in known.values()], limits), present_ms)
        for part in behind:
            part.follow_peers(target)

    async def _read_others(self) -> None:
        found = {}
        try:
            for index in [each for each in range(self._topic.partitions) if each not in self._parts]:
                progress = await self._topic.last_progress(index)
                found[index] = (NEVER, False) if progress is None else (progress.watermark, progress.is_idle)
        except RaftlogError as error:
            log.info("group %s: cannot read the watermarks of other workers: %s", self._work.group, error)
        else:
            self._others = found
        await asyncio.sleep(READ_S)

    def close(self) -> None:
        """Stop reading."""
        if self._reading is not None:
            self._reading.cancel()
