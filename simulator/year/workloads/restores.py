"""An operator who makes three mistakes every month, and undoes them from the archive's points."""

from contextlib import ExitStack
from typing import Any, Final

import raftlog
from raftlog import aio
from raftlog.record.types import Record
from simulator.year.site import OUTPUTS
from simulator.year.workloads.workload import Workload

_LEDGER: Final = "ledger"
_AUDITS: Final = "audits"
_GROUP: Final = "balance"
_PERIOD_DAYS: Final = 30
_ENTRIES: Final = 3


def _count(record: Record[bytes], state: Any) -> bytes:
    state.value = (state.value or 0) + 1
    return b"%d" % state.value


def _miscount(record: Record[bytes], state: Any) -> None:
    state.value = -1


class Restores(Workload):
    """A counter's state is spoiled, and its source and its group are deleted. The count must stay exact."""

    name = "restores"

    def set_up(self, stack: ExitStack) -> None:
        self.site.create_topic(_LEDGER)
        self.site.create_topic(_AUDITS)
        self._counts = self.add_outputs(_GROUP, decode=int)
        self._written = 0
        self._next_day = 0

    async def feed(self) -> None:
        """Write nothing, because the input arrives together with the mistakes."""

    def visit(self) -> None:
        if self.site.day >= self._next_day and not self.site.is_disturbed:
            self._next_day = (self.site.day // _PERIOD_DAYS + 1) * _PERIOD_DAYS
            self.site.run(self.writer, self._make_and_undo_mistakes(self.log))
            self.site.counts["restores"] += 1

    async def _write(self, log: aio.Log) -> None:
        async with log.producer() as producer:
            for value in self.new_values(_ENTRIES):
                self._written += 1
                self._counts.expect(self._written)
                await producer.send(_LEDGER, value, key=_GROUP.encode())

    async def _make_and_undo_mistakes(self, log: aio.Log) -> None:
        async def process(function: Any) -> None:
            await log.process(_LEDGER, OUTPUTS, _GROUP, function, state=raftlog.State(), until="end").wait()

        # Retention counts from the latest restore, so it never reaches a topic that is restored every month.
        await log.delete_records(_LEDGER, "latest")
        await self._write(log)
        await process(_count)
        point = await log.mark_point(f"before-day-{self.site.day}", keep="1d")
        await self._write(log)
        await process(_miscount)
        await log.delete_topic(_LEDGER)
        await log.restore_topic(_LEDGER)
        await log.rewind_group(_GROUP, point.name)
        await process(_count)
        await log.delete_group(_GROUP, require_point=True)
        *_, before = (each for each in await log.points() if f"deleting group {_GROUP!r}" in each.precedes)
        await log.rewind_group(_GROUP, before.cut)
        # Only a restore of the whole cluster could undo this, but its restore point must be taken and expire.
        async with log.queue(_AUDITS) as queue:
            await queue.put(b"audit")
        await log.delete_queue(_AUDITS, require_point=True)
