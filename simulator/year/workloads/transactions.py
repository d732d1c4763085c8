"""Transactional producers: one that lives for the whole year, and one that crashes in every transaction."""

import asyncio
from contextlib import ExitStack, suppress
from functools import cached_property
from typing import Final

from raftlog import aio
from raftlog.errors import AlreadyCommitted, TransactionAborted
from raftlog.net.network import ignore_exception
from simulator.year.workloads.workload import Workload

_TOPIC: Final = "transfers-log"
"""An open transaction here hides all later records, so the topic is not shared with other workloads."""
_CRASHER: Final = "crashing writer"


class Transactions(Workload):
    """Only the records of committed transactions may be read."""

    name = "transactions"

    def set_up(self, stack: ExitStack) -> None:
        self._committed = self.site.add_results(self.name)
        self.site.audit(_TOPIC, None, self._committed.arrive)
        self._is_busy = False

    @cached_property
    def producer(self) -> aio.Producer:
        return self.log.producer(transactional_id="bookkeeper")

    async def feed(self) -> None:
        self._is_busy = True
        committed, aborted, interrupted = self.new_values(3)
        self._committed.expect(committed)
        self._committed.expect(interrupted)
        await self._write(committed, commit=True)
        await self._write(aborted, commit=False)
        await self._write_after_timeout(interrupted)

    async def _write_after_timeout(self, value: bytes) -> None:
        """Cancel a commit, and repeat the work unless the next transaction reports that it has committed."""
        try:
            async with asyncio.timeout(None) as timeout, self.producer.transaction() as transaction:
                await (await transaction.send(_TOPIC, value))
                timeout.reschedule(asyncio.get_running_loop().time())
        except TimeoutError, TransactionAborted:
            with suppress(AlreadyCommitted):
                await self._write(value, commit=True)

    async def _write(self, value: bytes, *, commit: bool) -> None:
        while True:
            try:
                async with self.producer.transaction() as transaction:
                    # The transaction may end before this call does, for example while the topic is looked up.
                    sending = asyncio.create_task(transaction.send(_TOPIC, value))
                    sending.add_done_callback(ignore_exception)
                    await asyncio.sleep(0)
                    if not commit:
                        await (await sending)  # The aborted record has to reach the log.
                        await transaction.abort()
            except TransactionAborted:
                if not self.site.is_disturbed:
                    raise
            else:
                return

    def visit(self) -> None:
        """Leave a transaction open. It must time out, or it would hide all later records from the auditor."""
        if self._is_busy:
            self._is_busy = False
            self.site.run(_CRASHER, self._leave_open())
            self.site.kill(_CRASHER)

    async def _leave_open(self) -> None:
        producer = self.site.connect(_CRASHER).producer(transactional_id=f"crasher-{self.site.day}")
        self.site.loop.abandon(producer)
        transaction = await producer.transaction().__aenter__()
        await (await transaction.send(_TOPIC, b"never committed"))
