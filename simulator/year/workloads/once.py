"""Tasks that write with ``log.once``. Their ids must hold for a day, and must not pile up."""

from contextlib import ExitStack
from typing import Final

from raftlog import aio
from raftlog.errors import CommitInDoubt, ProducerFenced, TransactionAborted
from simulator.year.site import OUTPUTS
from simulator.year.workloads.workload import Workload

_WORKER: Final = "worker of a retried task"
_RETRY_MS: Final = 23 * 3_600_000
"""For how long a task is repeated. A visit on the next day may still be in time, and finds its id packed."""


class Once(Workload):
    """Every task runs several times, and its record must arrive once."""

    name = "once"

    def set_up(self, stack: ExitStack) -> None:
        self._written = self.add_outputs(self.name)
        self._to_retry: dict[bytes, int] = {}
        """The time at which each task first began."""

    async def feed(self) -> None:
        for value in self.new_values(3):
            self._written.expect(value)
            began_ms = self.site.now_ms
            await self._run_task(self.log, value)
            self._to_retry[value] = began_ms

    async def _run_task(self, log: aio.Log, value: bytes) -> None:
        while True:
            try:
                async with log.once(value.decode()) as txn:
                    await txn.send(OUTPUTS, value, key=self.name.encode())
            except CommitInDoubt, ProducerFenced, TransactionAborted:
                if not self.site.is_disturbed:
                    raise
            else:
                return

    def visit(self) -> None:
        """Repeat the recent tasks in another process, which then dies in a block that is never retried."""
        self._to_retry = {
            each: at for each, at in self._to_retry.items() if self.site.now_ms - at < _RETRY_MS
        }
        if values := list(self._to_retry):
            self.site.run(_WORKER, self._retry(values))
            self.site.kill(_WORKER)

    async def _retry(self, values: list[bytes]) -> None:
        log = self.site.connect(_WORKER)
        for value in values:
            await self._run_task(log, value)
        self.site.loop.abandon(await log.once(f"abandoned on day {self.site.day}").begin())
