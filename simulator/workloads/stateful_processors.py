"""Two stages of ``log.process`` with state under faults, compared with a sequential computation.

The first stage joins two topics, counts each key's records in windows, and forwards its watermarks. Some of
its calls raise after changing the state, and some have an output that is rejected. The second stage regroups
the windows by their start, and adds them up. At the end all workers stop, the first stage's group loses
its offsets, and a new worker drains it.

Workers stall before and during their transactions. In one kind of stall, sending blocks while the heartbeats
continue, and a visiting worker takes some of the partitions, processes them, and hands them back.
"""

import asyncio
import json
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, Final

from raftlog import aio, windows
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.producer.aio_producer import Producer
from raftlog.client.work.work import Output, Work
from raftlog.errors import RaftlogError, TransactionAborted, UnknownGroup, UnknownTopic
from raftlog.model.stateful import FOREVER, EventTime, KeyState, State
from raftlog.processing.calling.calls import Calls
from raftlog.processing.item import Item
from raftlog.processing.planning.arguments import describe_work
from raftlog.processing.source_protocol import RejectedOutput
from raftlog.processing.sources.state_retries import RetryingStateSource
from raftlog.record.types import Record
from simulator.environment.sim_cluster import broker_name
from simulator.workloads.processors import AUDIT_SECONDS, DEAD, PREFIX, Processors, expect_equal

INPUTS: Final = (f"{PREFIX}left", f"{PREFIX}right")
MIDDLE: Final = f"{PREFIX}windows"
TOTALS: Final = f"{PREFIX}totals"
FIRST: Final = f"{PREFIX}join"
SECOND: Final = f"{PREFIX}total"
WINDOW_MS: Final = 100
LATENESS_MS: Final = 60
RAISES_EVERY: Final = 17
REJECTED_EVERY: Final = 29
KEYS: Final = 4
"""The number of keys in use at a time. They change as the run proceeds, so that old keys are deleted."""
STALL_S: Final = 2.5
"""The duration of a stall. It is longer than the session timeout and shorter than the transaction timeout."""
VISIT_S: Final = 2.2
"""How long a temporary worker stays in the group. This is long enough for it to take partitions from a
stalled worker and to commit.
"""
RETURN_S: Final = 1.0
"""The time allowed for partitions to return to the stalled worker after the temporary worker has left.
``VISIT_S + RETURN_S`` is shorter than the transaction timeout.
"""
ABORTED_SHARE: Final = 0.15
"""The share of transactions that fail, so that the worker must roll its state back."""
VISITOR: Final = "processor visitor"

_COUNT: Final = windows.tumbling(
    f"{WINDOW_MS}ms", lambda count, _: count + 1, 0, key=lambda _key, start, _end: b"%d" % start
)
_TOTAL: Final = windows.tumbling(
    f"{WINDOW_MS}ms", lambda total, each: total + json.loads(each.value)["value"], 0
)


def _count(record: Record, state: KeyState) -> Output | None:
    _COUNT(record, state)
    if int(record.value) % RAISES_EVERY == 0:
        raise ValueError("a bad record")
    return Output(b"", topic="missing") if int(record.value) % REJECTED_EVERY == 0 else None


class _BlockingSource(RetryingStateSource):
    """Awaits ``block`` after the outputs of a transaction are sent, as if the producer's buffer were full."""

    def __init__(
        self, block: Callable[[], Awaitable[None]], cluster: ClusterClient, work: Work, calls: Calls
    ) -> None:
        super().__init__(cluster, work, calls)
        self._block = block

    async def send_results(self, producer: Producer, done: Sequence[Item[Record]]) -> RejectedOutput | None:
        if done:
            await self._block()
        return await super().send_results(producer, done)


class StatefulProcessors(Processors):
    """The feeder and the workers of one run. Each worker's process runs both stages."""

    _until: Any = None
    _stalled: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Start the feeder, the workers, and a client that leaves transactions open."""
        self.cluster.invariants.expiry.deleted_groups.add(FIRST)
        super().start()
        if self.profile.only_stalls_at is None:
            self.cluster.loop.run_as("processor blocker", self._block())

    async def _block(self) -> None:
        """Keep a transaction open in the state topic or an input, like a stalled process, then abort it."""
        rng, log = self.random, self.log("processor blocker")

        async def block_once(topic: str) -> None:
            async with log.producer(transactional_id="blocker", transaction_timeout_ms=8_000) as producer:
                transaction = producer.transaction()
                await transaction.begin()
                for partition in range(self.profile.partitions):
                    await transaction.send(topic, b"aborted", b"aborted", partition=partition)
                await producer.flush()
                await asyncio.sleep(2 * STALL_S)
                await transaction.abort()

        while not self._feeder.done():
            await asyncio.sleep(rng.uniform(1.0, 4.0))
            topic = INPUTS[0] if self.profile.idle else rng.choice([INPUTS[0], *[f"{FIRST}.state"] * 2])
            await self.despite_errors(block_once(topic))
        await log.close()

    def _perhaps_stall(self, node: str, step: str) -> None:
        """Sometimes pause a worker just before its transaction, or cut it off from one broker during it."""
        only = self.profile.only_stalls_at
        if only is not None and (step != only or not (self._stalled is None or self._stalled.done())):
            return
        if (
            step in ("transformed", "sent")
            and not self._feeder.done()
            and self.random.random() < self.profile.stalls
        ):
            self._stalled = self.cluster.loop.run_as(
                "processor nemesis", self._stall(node, pauses=step == "transformed")
            )

    async def _stall(self, node: str, *, pauses: bool) -> None:
        loop, network = self.cluster.loop, self.cluster.network
        if pauses:
            loop.pause(node)
        else:
            network.cut(node, broker_name(self.random.choice(sorted(self.cluster.disks))))
            if self.profile.only_stalls_at == "sent":
                # Give the transaction's offsets time to arrive, while the broken link may hold up its state
                # records. Then pause the worker until its group session expires. Its transaction stays open,
                # and can commit after another worker has begun to load the state.
                await asyncio.sleep(0.2)
                loop.pause(node)
        await asyncio.sleep(STALL_S)
        if not pauses:
            network.heal(node)
        if pauses or self.profile.only_stalls_at == "sent":
            loop.resume(node)

    async def _disturb_sending(self) -> None:
        """Sometimes fail the transaction, or block it until another worker has joined the group and left."""
        only, is_free = self.profile.only_stalls_at, self._stalled is None or self._stalled.done()
        if only is None and self.random.random() < ABORTED_SHARE:
            raise TransactionAborted("the simulator has failed a send")
        if only not in (None, "sending") or not is_free or self._feeder.done():
            return
        if self.random.random() < self.profile.stalls:
            self.counts["visits during a transaction"] += 1
            self._stalled = self.cluster.loop.run_as(VISITOR, self._visit())
            await asyncio.sleep(VISIT_S + RETURN_S)

    async def _visit(self) -> None:
        async with self.log(VISITOR) as log:
            processing = self._first_stage(log, VISITOR)
            await asyncio.sleep(VISIT_S)
            await self.despite_errors(processing.stop())

    async def _create(self) -> None:
        async with self.log("admin") as log:
            for topic in (*INPUTS, MIDDLE, TOTALS, DEAD):
                await log.create_topic(topic, self.profile.partitions, self._replication)
            # Create the state and late-record topics now. If the workers created them while brokers are down,
            # the topics would get fewer replicas.
            for group in (FIRST, SECOND):
                for suffix, config in ((".state", {"cleanup_policy": "compact"}), (".late", {})):
                    await log.create_topic(group + suffix, self.profile.partitions, self._replication, config)

    async def _feed(self) -> None:
        rng, log = self.random, self.log("processor feeder")
        async with log, log.producer() as producer:
            for number in range(1, self.profile.records + 1):
                key = number // 15 * KEYS + rng.randrange(KEYS)
                at = 1_000 + 10 * number - rng.choice([0, 0, 50, 200])
                topic, partition = INPUTS[number % 2], key % self.profile.partitions
                await self.despite_errors(
                    producer.send(topic, b"%d" % number, b"%d" % key, (), partition, at)
                )
                await asyncio.sleep(0.1 if self.profile.idle else rng.choice([0, 0, 0.05, 0.3, 0.5]))
            await self.despite_errors(producer.flush())

    def _count_with_service(self, record: Record, state: KeyState) -> Any:
        """Count a record, and then call the service. If the call fails, the worker must roll the count
        back.
        """
        try:
            made = _count(record, state)
        finally:
            failure = self.service.failure([record])
        return failure or made

    async def _work(self, node: str) -> None:
        log = self.log(node)
        await asyncio.gather(self._run_stage(log, node, FIRST), self._run_stage(log, node, SECOND))

    def _settings_of(self, node: str, group: str) -> dict[str, Any]:
        skipping = {"dead_letter_on": (ValueError, UnknownTopic)} if self.profile.trouble else {"retries": 0}
        return self.settings(f"{node}-{group}") | skipping

    def _first_stage(self, log: aio.Log, node: str) -> aio.Processing:
        count = self._count_with_service
        settings = self._settings_of(node, FIRST) | {
            "event_time": EventTime(f"{LATENESS_MS}ms", idle=self.profile.idle, forward=True),
            "state": State(_COUNT.state.on_timer),
            "on_step": None if node == VISITOR else partial(self._perhaps_stall, node),
        }
        work = self.with_batching(describe_work(INPUTS, MIDDLE, FIRST, count, self._until, settings))
        return aio.Processing(log._connected(), work, count, partial(_BlockingSource, self._disturb_sending))

    async def _run_stage(self, log: aio.Log, node: str, group: str) -> None:
        while True:
            if group == FIRST:
                processing = self._first_stage(log, node)
            else:
                settings = self._settings_of(node, group)
                processing = log.process(
                    MIDDLE, TOTALS, group, _TOTAL, event_time=EventTime("upstream"), **settings
                )
            try:
                await processing.wait()
            except RaftlogError as error:
                # A drain that starts during the service's outage has had no success, so it soon gives up.
                began_in_outage = self.profile.trouble is not None and "all calls have failed" in str(error)
                if not (error.retriable or error.fatal or began_in_outage):
                    raise
                self.counts[type(error).__name__] += 1
            await asyncio.sleep(0.5 if self._until is None else 5.0)

    def finish(self, wait_until: Callable[[Callable[[], bool]], None]) -> None:
        """Stop the workers, delete the first stage's offsets, drain it, and check all outputs.

        Raises:
            Violation: the outputs differ from those of a sequential computation.
        """
        wait_until(self._feeder.done)
        self._feeder.result()
        self._stop_workers()
        self._run_until_done(self._lose_offsets(), wait_until)
        self._until = "drain"
        self._start("processor-0")
        self._run_until_done(self._until_drained(), wait_until)
        self._stop_workers()
        self.cluster.run(self._audit(), node="processor auditor", seconds=AUDIT_SECONDS)

    async def _lose_offsets(self) -> None:
        async with self.log("processor auditor") as log:
            while True:
                # Wait for the stopped workers' sessions and transactions to time out.
                await asyncio.sleep(5.0)
                try:
                    await log.delete_group(FIRST)
                except UnknownGroup:
                    return
                except RaftlogError as error:
                    self.counts[type(error).__name__] += 1
                else:
                    return

    async def _until_drained(self) -> None:
        """Wait until every partition of the second stage has stored the final watermark, ``FOREVER``."""
        while True:
            await asyncio.sleep(2.0)
            try:
                records = await self.read(f"{SECOND}.state")
            except RaftlogError as error:
                self.counts[type(error).__name__] += 1
                continue
            drained = {
                each.partition
                for each in records
                if each.key == b"p" and json.loads(each.value)["watermark"] == FOREVER
            }
            if len(drained) == self.profile.partitions:
                # The final watermark fires timers, whose outputs may need several more transactions.
                await asyncio.sleep(10.0)
                return

    async def _audit(self) -> None:
        counts: Counter[tuple[bytes | None, int]] = Counter()
        highest: Counter[tuple[str, int]] = Counter()
        late, dead = [], []
        for record in [*await self.read(INPUTS[0]), *await self.read(INPUTS[1])]:
            place, at, number = (record.topic, record.partition), record.timestamp_ms, int(record.value)
            if at < highest[place] - LATENESS_MS:
                late.append(number)
            elif number % RAISES_EVERY == 0 or number % REJECTED_EVERY == 0:
                dead.append(number)
            else:
                counts[record.key, at - at % WINDOW_MS] += 1
            highest[place] = max(highest[place], at)
        totals: Counter[int] = Counter()
        for (_, start), count in counts.items():
            totals[start] += count
        expect_equal("windows", await self._windows(MIDDLE), sorted((at, n) for (_, at), n in counts.items()))
        expect_equal("totals", await self._windows(TOTALS), sorted(totals.items()))
        for what, topic, numbers in (("late records", f"{FIRST}.late", late), ("dead letters", DEAD, dead)):
            expect_equal(what, sorted(int(each.value) for each in await self.read(topic)), sorted(numbers))
        self.counts["windows of log.process"] += len(counts)

    async def _windows(self, topic: str) -> list[tuple[int, int]]:
        found = [json.loads(each.value) for each in await self.read(topic) if each.value]
        return sorted((each["start"], each["value"]) for each in found)
