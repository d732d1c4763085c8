"""Finds out whether a drain is complete in the partitions that other members of the group hold.

A member that has died keeps its partitions until its session ends. A worker whose own share is drained
therefore stays in the group until all partitions are, so that it can take over the rest.
"""

import asyncio
import logging
from collections.abc import Callable, Collection
from typing import Final

from raftlog.client.work.work import Work
from raftlog.processing.event_time.partition import PartitionState
from raftlog.processing.stateful_stage.report import STALLED_S, some_of
from raftlog.processing.stateful_stage.topic import StateTopic

log = logging.getLogger("raftlog.client")

CHECK_S: Final = 0.5


class GroupDrain:
    """Watches the progress records of a group, and calls ``wake`` when all say that they are drained."""

    def __init__(self, work: Work, topic: StateTopic, wake: Callable[[], object]) -> None:
        self._work = work
        self._topic = topic
        self._wake = wake
        self._drained: set[int] = set()
        self._watching: asyncio.Task[None] | None = None

    def is_complete(self, own: Collection[PartitionState]) -> bool:
        """Return whether all partitions are drained, and start watching the others if they are not."""
        if not all(part.saved.is_drained for part in own):
            return False
        self._drained.update(part.index for part in own)

        if self._watching is not None and self._watching.done():
            watching = self._watching
            self._watching = None
            watching.result()  # This raises the task's error, if it has failed.
        if self._undrained() and self._watching is None:
            self._watching = asyncio.create_task(self._watch())
            self._watching.add_done_callback(lambda _: self._wake())
        return not self._undrained()

    def _undrained(self) -> list[int]:
        return [index for index in range(self._topic.partitions) if index not in self._drained]

    async def _watch(self) -> None:
        """Poll the progress records until all partitions are drained, and warn once if that takes long."""
        clock = asyncio.get_running_loop().time
        warn_at: float | None = clock() + STALLED_S
        while undrained := self._undrained():
            progress = await self._topic.last_progress(undrained[0])
            if progress is not None and progress.is_drained:
                self._drained.add(undrained[0])
                continue

            if warn_at is not None and clock() >= warn_at:
                warn_at = None
                log.warning(
                    "group %s: the drain is waiting for another member to finish %s: stop any workers that "
                    "run without until='drain'",
                    self._work.group,
                    some_of([f"{name}[{undrained[0]}]" for name in self._work.source]),
                )
            await asyncio.sleep(CHECK_S)

    def close(self) -> None:
        """Stop watching."""
        if self._watching is not None and not self._watching.cancel() and not self._watching.cancelled():
            self._watching.exception()  # the result no longer matters
