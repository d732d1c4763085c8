"""A pipeline with ``regroup`` that grows twice under faults, compared with a sequential computation.

The first stage regroups a source whose partitions have very different densities, and forwards its watermarks.
The second adds the records up in hopping windows with many steps. No record is late.
After each third of the records, all workers are replaced by ones that ask for twice as many partitions.
"""

import asyncio
import json
from collections import Counter
from collections.abc import Callable
from typing import Any, Final

from raftlog import agg, aio, regroup, windows
from raftlog.errors import RaftlogError
from raftlog.model.pipeline_layout import state_topic_of
from raftlog.model.stateful import EventTime
from simulator.workloads.processors import AUDIT_SECONDS, GROUP, SINK, SOURCE, Processors, expect_equal

KEYS: Final = 5
STEP_MS: Final = 10_000
SIZE_MS: Final = 32 * STEP_MS
LATENESS_MS: Final = 2 * STEP_MS
SPARSE_SHARE: Final = 0.2
"""The share of records that go to any partition of the source. The others go to partition 0."""

_WINDOW: Final = windows.hopping(f"{SIZE_MS}ms", f"{STEP_MS}ms", agg.sum("number"))


class GrowingPipeline(Processors):
    """The feeder and the workers of one run. Each worker's process runs both stages."""

    _until: Any = None
    _growths = 0

    async def _feed(self) -> None:
        rng, log, records = self.random, self.log("processor feeder"), self.profile.records
        async with log, log.producer() as producer:
            for number in range(records):
                value = json.dumps({"key": str(rng.randrange(KEYS)), "number": number}).encode()
                at = SIZE_MS + LATENESS_MS + number * STEP_MS - rng.randrange(LATENESS_MS)
                partition = rng.randrange(self.profile.partitions) if rng.random() < SPARSE_SHARE else 0
                await self.despite_errors(producer.send(SOURCE, value, None, (), partition, at))
                await asyncio.sleep(rng.choice([0, 0, 0.05, 0.3, 1.0]))
                if (growths := 3 * number // records) > self._growths:
                    self._growths = growths
                    for node in list(self.clients):
                        self.restart(node)
                    while not await self._has_grown(log):  # noqa: ASYNC110  only the brokers know
                        await asyncio.sleep(1.0)  # the next records arrive during the move
            await self.despite_errors(producer.flush())

    @property
    def _partitions(self) -> int:
        return self.profile.partitions << self._growths

    async def _has_grown(self, log: aio.Log) -> bool:
        try:
            return len((await log.describe_topic(state_topic_of(GROUP))).partitions) >= self._partitions
        except RaftlogError as error:
            self.counts[type(error).__name__] += 1
            return False

    async def _work(self, node: str) -> None:
        log = self.log(node)
        source = regroup(SOURCE, key="key", partitions=self._partitions)
        settings = self.settings(node)
        settings |= {"event_time": EventTime(f"{LATENESS_MS}ms"), "until": self._until}
        while True:
            try:
                await log.process(source, SINK, GROUP, _WINDOW, **settings).wait()
            except RaftlogError as error:
                if not (error.retriable or error.fatal):
                    raise
                self.counts[type(error).__name__] += 1
                await asyncio.sleep(0.5)
            else:
                return

    def finish(self, wait_until: Callable[[Callable[[], bool]], None]) -> None:
        """Replace the workers by one that drains the pipeline, and check all outputs.

        Raises:
            Violation: the outputs differ from those of a sequential computation.
        """
        wait_until(self._feeder.done)
        self._feeder.result()
        self._stop_workers()
        self._until = "drain"
        self._start("processor-0")
        wait_until(self.clients["processor-0"].done)
        self._stop_workers()
        # Let abandoned transactions time out, because an open one hides later outputs from readers.
        self._run_until_done(asyncio.sleep(10.0), wait_until)
        self.cluster.run(self._audit(), node="processor auditor", seconds=AUDIT_SECONDS)

    async def _audit(self) -> None:
        sums: Counter[tuple[bytes | None, int]] = Counter()
        for record in await self.read(SOURCE):
            fields, last = json.loads(record.value), record.timestamp_ms // STEP_MS * STEP_MS
            for start in range(last, last - SIZE_MS, -STEP_MS):
                sums[fields["key"].encode(), start] += fields["number"]
        results = [(each.key, json.loads(each.value)) for each in await self.read(SINK)]
        found = sorted(((key, window["start"]), window["value"]) for key, window in results)
        expect_equal("hopping windows", found, sorted(sums.items()))
        self.counts["windows of a growing pipeline"] += len(sums)
