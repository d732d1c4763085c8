"""Daily jobs that read a topic up to its end, while a transaction is open before the day's records."""

import asyncio
from contextlib import ExitStack
from functools import partial
from typing import Final

from raftlog import aio
from raftlog.record.types import RecordMetadata
from simulator.checks.bounded_reads import BoundedReader
from simulator.year.workloads.workload import Workload

_TOPIC: Final = "bounded"
_READER: Final = "bounded reader"
_TASK: Final = "task in the way of a read"
_KINDS: Final = ("consumer", "table", "dataset")
"""The reads that keep nothing between visits, as a job in a new process does."""
_ENDINGS: Final = ("commit", "abort", "commit", "abort", "abandon")
_OPEN_S: Final = 0.3
_TIMEOUT_MS: Final = 10_000
_VALUE_BYTES: Final = 6000
"""Large enough that the brokers' journals reach their full size early, even without other workloads."""


class BoundedReads(Workload):
    """The read gets the day's records, and outwaits a transaction that was abandoned."""

    name = "bounded"

    def set_up(self, stack: ExitStack) -> None:
        self.site.create_topic(_TOPIC)
        self._has_input = False

    async def feed(self) -> None:
        self._has_input = True

    def visit(self) -> None:
        site = self.site
        if not self._has_input or site.is_disturbed:
            return
        self._has_input = False
        ending, kind = site.random.choice(_ENDINGS), site.random.choice(_KINDS)
        txn = site.run(_TASK, self._open())
        committed = site.run(self.writer, self._write())
        if ending == "abandon":
            site.loop.abandon(txn)
            site.kill(_TASK)
        else:
            site.loop.run_as(_TASK, self._end(txn, ending))
        reader = BoundedReader(site.connect(_READER), _TOPIC, committed, site.counts)
        site.run(_READER, reader.check(kind))
        site.kill(_READER)

    async def _open(self) -> aio.OnceTransaction:
        name = f"in the way on day {self.site.day}"
        txn = await self.site.connect(_TASK).once(name, transaction_timeout_ms=_TIMEOUT_MS).begin()
        await (await txn.send(_TOPIC, b"", key=b"in the way"))
        return txn

    async def _write(self) -> dict[bytes, RecordMetadata]:
        send = partial(self.producer.send, _TOPIC, self.site.random.randbytes(_VALUE_BYTES))
        return {key: await (await send(key=key)) for key in self.new_values(2)}

    async def _end(self, txn: aio.OnceTransaction, ending: str) -> None:
        await asyncio.sleep(_OPEN_S)
        await (txn.commit() if ending == "commit" else txn.abort())
