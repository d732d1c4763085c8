"""Lets a stage's idle partitions catch up with the watermarks of the group's other partitions.

This matters if the stage forwards its watermarks to another stage. An idle partition's own watermark advances
only in real time. When old records are replayed, an open window in that partition would therefore hold back
the whole next stage for the window's full length. A worker that may rest (``forwarding``) also needs all its
partitions to have the same watermark.

The watermarks of other workers are read from the progress records that they commit to the state topic. The
status reports that the coordinator keeps are not used, because they may be left over from before a rewind.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping
from typing import Final

from raftlog.client.work.work import Work
from raftlog.errors import RaftlogError
from raftlog.processing.event_time.clock import combined
from raftlog.processing.event_time.forwarding import may_rest
from raftlog.processing.event_time.partition import PartitionState
from raftlog.processing.stateful.topic import StateTopic
from raftlog.stateful import FOREVER, NEVER

log = logging.getLogger("raftlog.client")

READ_S: Final = 5.0
"""The shortest time between two reads of the other workers' progress."""


class Peers:
    """Advances a worker's idle partitions to the watermarks of the group's other partitions."""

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
        """Advance the watermarks of idle partitions to the lowest watermark of the group's active partitions.

        If all partitions are idle, advance them to the highest watermark.
        """
        time = self._work.config.event_time
        if time is None or not time.forward or time.idle_ms is None or time.lateness_ms is None:
            return
        others, self._others = self._others, {}
        # Select the idle partitions that are worth advancing. Unless the worker may rest, they must have a
        # timer, such as an open window, that waits for the watermark. Their watermark must also be below
        # ``present_ms``, because records with later times may still arrive.
        present_ms = now_ms - time.lateness_ms - time.idle_ms
        behind = [part for part in self._parts.values() if part.is_idle and part.watermark < present_ms]
        if not may_rest(self._work, self._parts.values(), self._topic.partitions):
            behind = [part for part in behind if part.store.first_timer(FOREVER) is not None]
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
