"""Tasks that write with ``log.once``. Their ids must hold during a visit, and must not pile up."""

from __future__ import annotations

from contextlib import ExitStack
from typing import Final

from raftlog import aio
from raftlog.errors import CommitInDoubt, ProducerFenced, TransactionAborted
from simulator.year.workloads.workload import OUTPUTS, Workload

_WORKER: Final = "worker of a retried task"


class Once(Workload):
    """Every task runs several times, and its record must arrive once."""

    name = "once"

    def set_up(self, stack: ExitStack) -> None:
        self._written = self.add_outputs(self.name)
        self._to_retry: list[bytes] = []

    async def feed(self) -> None:
        for value in self.new_values(3):
            self._written.expect(value)
            await self._run_task(self.log, value)
            self._to_retry.append(value)

    async def _run_task(self, log: aio.Log, value: bytes) -> None:
        while True:
            try:
                async with log.once(value.decode()) as txn:
                    await txn.send(OUTPUTS, value, key=self.name.encode())
            except (CommitInDoubt, ProducerFenced, TransactionAborted):
                if not self.site.is_disturbed:
                    raise
            else:
                return

    def visit(self) -> None:
        """Repeat the day's tasks in another process, which then dies in a block that is never retried."""
        values, self._to_retry = self._to_retry, []
        if values:
            self.site.run(_WORKER, self._retry(values))
            self.site.kill(_WORKER)

    async def _retry(self, values: list[bytes]) -> None:
        log = self.site.connect(_WORKER)
        for value in values:
            await self._run_task(log, value)
        await log.once(f"abandoned on day {self.site.day}").begin()
