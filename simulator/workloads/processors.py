"""The real loop of ``log.process`` under faults, compared with a sequential computation.

A feeder writes numbered records, and workers pass them through a model whose calls overlap and take random
times, or through a plain function. The nemesis kills, pauses and isolates the workers, and in some runs the
function's service fails too. At the end, each partition of the sink must hold exactly the results of the same
source partition, in the order that the mode promises.
"""

import asyncio
import random
from collections import Counter
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, replace
from typing import Any, Final, Literal

from raftlog import aio
from raftlog.client.work.work import Output, Work
from raftlog.errors import RaftlogError
from raftlog.processing.planning.arguments import describe_work
from raftlog.processing.sources.task_source import source_for
from raftlog.record.types import Record
from simulator.checks.observed_state import Violation
from simulator.environment.sim_cluster import SimCluster
from simulator.workloads.failing_service import TIME_LIMIT_S, FailingService, Trouble

PREFIX: Final = "process-"
"""The start of the names of all topics and groups of these workers."""
SOURCE: Final = f"{PREFIX}in"
SINK: Final = f"{PREFIX}out"
DEAD: Final = f"{PREFIX}dead"
GROUP: Final = f"{PREFIX}model"
BAD_EVERY: Final = 23
"""The model raises for every record whose number is a multiple of this."""
KEYS: Final = 12
"""The number of keys in the source, which is enough to reach all of its partitions."""
AUDIT_SECONDS: Final = 120.0


@dataclass(frozen=True)
class ProcessorsProfile:
    """The workers of ``log.process`` in one run."""

    partitions: int = 2
    workers: int = 2
    records: int = 120
    batch_size: int | None = 3
    """The batch size of the model. With None, the workers run a plain function of one record instead, whose
    calls overlap with the previous commit."""
    threads: int = 4
    batch_records: int = 20
    combines_batches: bool = False
    """Whether a worker with a backlog commits several batches in one transaction, as it does by default."""
    is_stateful: bool = False
    """Whether the workers run the stages of ``stateful_processors`` instead of a model."""
    grows: bool = False
    """Whether the workers run the pipeline of ``growing_pipeline`` instead. Its workers create their own
    topics, which would get too few replicas while a broker is down, so use it only with faults of clients.
    """
    stalls: float = 0.02
    """The probability that a stateful worker stalls at a step of its transaction."""
    only_stalls_at: str | None = None
    """If set, the only transaction step at which stateful workers stall. Only one worker then stalls at a
    time, and no extra client holds transactions open, so that another worker can take over promptly.
    """
    idle: str | None = None
    """The ``idle`` setting of stateful workers. Use it only in runs in which no fault can delay the
    feeder."""
    order: Literal["partition", "none", "key"] = "partition"
    trouble: Trouble | None = None
    """How the service that the workers call fails. If None, the service never fails, and the workers retry a
    bad record a fixed number of times.
    """


def draw_processors(seed: int, brokers: int) -> ProcessorsProfile | None:
    """Draw the ``log.process`` workers of a seed, or return None if it has none."""
    rng = random.Random(f"processors {seed}")
    if rng.random() > 0.15:
        return None
    profile = ProcessorsProfile(
        partitions=rng.randint(1, 3),
        workers=rng.randint(1, 3),
        batch_size=rng.choice([None, None, 1, 3, 8]),
        threads=rng.choice([1, 4]),
        batch_records=rng.choice([2, 5, 20, 100]),
        is_stateful=rng.random() < 0.4 and brokers <= 3,  # with more brokers, a run takes minutes
        only_stalls_at=rng.choice([None, None, "sent"]),
        combines_batches=seed % 2 == 1,
    )
    if rng.random() < 0.3:
        return profile
    trouble = Trouble(
        outage_s=rng.choice([0.1, 2.0, 4.0, 30.0]),
        begins_at_record=rng.randint(1, profile.records // 2),
        kind=rng.choice(["raises", "returns an exception", "rejected output"]),
        hangs=not profile.is_stateful and rng.random() < 0.5,
    )
    if profile.is_stateful:
        return replace(profile, trouble=trouble)
    return replace(profile, trouble=trouble, order=rng.choice(["partition", "partition", "none", "key"]))


class Processors:
    """The feeder and the workers of one run."""

    def __init__(
        self, cluster: SimCluster, profile: ProcessorsProfile, replication: int, rng: random.Random
    ) -> None:
        self.cluster = cluster
        self.profile = profile
        self.random = rng
        self.clients: dict[str, asyncio.Task[None]] = {}
        """The task of each worker's node."""
        self.counts: Counter[str] = Counter()
        self.service = FailingService(profile.trouble, self.counts)
        self._replication = replication
        self._feeder: asyncio.Task[None]

    def log(self, node: str) -> aio.Log:
        """Return a client in the simulated process ``node``."""
        return aio.Log(self.cluster.bootstrap, lambda _: self.cluster.client(node))

    def start(self) -> None:
        """Create the topics, and start the feeder and the workers."""
        self.cluster.run(self._create(), node="admin")
        self._feeder = self.cluster.loop.run_as("processor feeder", self._feed())
        for number in range(self.profile.workers):
            self._start(f"processor-{number}")

    def restart(self, node: str) -> None:
        """Kill a worker and start another one in its place."""
        self.cluster.loop.kill(node)
        self._start(node)

    def _start(self, node: str) -> None:
        self.clients[node] = self.cluster.loop.run_as(node, self._work(node))

    async def _create(self) -> None:
        async with self.log("admin") as log:
            for topic in (SOURCE, SINK, DEAD):
                await log.create_topic(topic, self.profile.partitions, self._replication)

    async def _feed(self) -> None:
        """Write the records. Some may fail, so the audit reads which ones the source really holds."""
        rng, log = self.random, self.log("processor feeder")
        async with log, log.producer() as producer:
            for number in range(1, self.profile.records + 1):
                try:
                    await producer.send(SOURCE, b"%d" % number, b"%d" % (number % KEYS))
                except RaftlogError as error:
                    self.counts[type(error).__name__] += 1
                if self.profile.batch_size is not None:
                    await asyncio.sleep(rng.choice([0, 0, 0, 0.05, 0.5]))
                # Pause rarely, so that a backlog builds up. Workers prefetch only when they have one.
                elif rng.random() < 0.1:
                    await asyncio.sleep(rng.uniform(0.2, 2.0))
            await self.despite_errors(producer.flush())

    async def despite_errors(self, job: Coroutine[Any, Any, object]) -> None:
        """Run a job. If it raises a RaftlogError, count the error instead of propagating it."""
        try:
            await job
        except RaftlogError as error:
            self.counts[type(error).__name__] += 1

    async def _model(self, records: list[Record]) -> list[Any]:
        await asyncio.sleep(self.random.choice([0, 0.01, 0.05, 0.4]))
        await self.service.perhaps_hang(records)
        if (failure := self.service.failure(records)) is not None:
            return [failure] * len(records)
        if any(int(each.value) % BAD_EVERY == 0 for each in records):
            raise ValueError("a bad record")
        return [Output(each.value, partition=each.partition) for each in records]

    async def _function(self, record: Record) -> Any:
        await asyncio.sleep(self.random.choice([0, 0, 0.002, 0.05]))
        await self.service.perhaps_hang([record])
        if (failure := self.service.failure([record])) is not None:
            return failure
        if int(record.value) % BAD_EVERY == 0:
            raise ValueError("a bad record")
        return bytes(record.value)

    def settings(self, node: str) -> dict[str, Any]:
        """Return the settings of a worker, with short timeouts so that partitions move often."""
        return {
            "transactional_id": node,
            "transaction_timeout_ms": 4_000,
            "batch_records": self.profile.batch_records,
            "dead_letters": DEAD,
            "consumer": {"session_timeout_ms": 1_000, "rebalance_timeout_ms": 1_000},
        }

    def with_batching(self, work: Work) -> Work:
        """Return the work, after allowing it to combine batches if the profile asks for that.

        Workers combine batches only if ``batch_records`` has its default, but a run has too few records to
        fill a batch of that size. The profile's smaller value is therefore marked as the default.
        """
        if self.profile.combines_batches and work.config.batch_size is None:
            work.config.model_fields_set.discard("batch_records")
        return work

    async def _work(self, node: str) -> None:
        log, profile = self.log(node), self.profile
        settings = self.settings(node) | {"order": profile.order}
        if profile.trouble is None:
            # Killing a worker uses up an attempt of its records. Allow enough retries that random kills do
            # not get a valid record dead-lettered.
            settings |= {"retries": 6, "retry_delay": 0.01}
        else:
            settings["dead_letter_on"] = ValueError
        if profile.trouble is not None and profile.trouble.hangs:
            settings["time_limit"] = TIME_LIMIT_S
        if profile.order != "partition":
            del settings["consumer"]
        function: Any = self._function
        if profile.batch_size is not None:
            function = self._model
            settings |= {"batch_size": profile.batch_size, "threads": profile.threads}
        while True:
            work = self.with_batching(describe_work(SOURCE, SINK, GROUP, function, None, settings))
            processing = aio.Processing(log._connected(), work, function, source_for)
            await self.despite_errors(processing.wait())
            await asyncio.sleep(0.5)

    def finish(self, wait_until: Callable[[Callable[[], bool]], None]) -> None:
        """Wait until the workers have caught up, stop them, and check their outputs.

        Raises:
            Violation: the outputs differ from those of a sequential computation.
        """
        wait_until(self._feeder.done)
        self._feeder.result()
        self._run_until_done(self._catch_up(), wait_until)
        self._stop_workers()
        self.cluster.run(self._audit(), node="processor auditor", seconds=AUDIT_SECONDS)

    def _run_until_done(
        self, job: Coroutine[Any, Any, None], wait_until: Callable[[Callable[[], bool]], None]
    ) -> None:
        """Run a job of the auditor, and raise any error that ends it or a worker."""
        tasks = [self.cluster.loop.run_as("processor auditor", job), *self.clients.values()]
        wait_until(lambda: any(task.done() for task in tasks))
        for task in tasks:
            if task.done():
                task.result()

    def _stop_workers(self) -> None:
        for node, task in self.clients.items():
            if task.done():
                task.result()
            self.cluster.loop.kill(node)
        self.clients.clear()

    async def _catch_up(self) -> None:
        async with self.log("processor auditor") as log:
            while True:
                # Let abandoned transactions time out, because an open one hides later outputs from readers.
                await asyncio.sleep(5.0)
                try:
                    is_done = await self._has_caught_up(log)
                except RaftlogError as error:
                    self.counts[type(error).__name__] += 1
                    continue
                if is_done:
                    await asyncio.sleep(10.0)
                    return

    async def _has_caught_up(self, log: aio.Log) -> bool:
        if self.profile.order != "partition":
            queue = await log.describe_queue(SOURCE, GROUP)
            return not (queue.waiting or queue.running or queue.delayed)
        group = await log.describe_group(GROUP)
        return len(group.offsets) == self.profile.partitions and not group.lag

    async def read(self, topic: str) -> list[Record]:
        """Return the committed records of a topic, sorted by partition and offset."""
        async with self.log("processor auditor") as log, log.consumer(topic) as consumer:
            records = [record async for record in consumer.records(until="end")]
        return sorted(records, key=lambda each: (each.partition, each.offset))

    async def _audit(self) -> None:
        numbers = [int(each.value) for each in await self.read(SOURCE)]
        results = [int(each.value) for each in await self.read(SINK)]
        letters = await self.read(DEAD)
        bad = {each for each in numbers if not each % BAD_EVERY}
        good = [each for each in numbers if each not in bad]
        if self.profile.order != "partition":
            # A record's key is its number modulo KEYS, and a stable sort keeps the order within each key. If
            # no order is promised, a modulus above all numbers sorts the records completely.
            modulus = KEYS if self.profile.order == "key" else self.profile.records + 1
            for each in (results, good):
                each.sort(key=lambda number: number % modulus)
        expect_equal("dead letters", sorted(int(each.value) for each in letters), sorted(bad))
        expect_equal("results", results, good)
        self.counts["records through log.process"] += len(numbers)


def expect_equal(what: str, found: list[Any], expected: list[Any]) -> None:
    """Raise a Violation that shows the first difference, unless the lists are equal."""
    if found != expected:
        at = next(
            (i for i, pair in enumerate(zip(found, expected, strict=False)) if pair[0] != pair[1]), None
        )
        at = min(len(found), len(expected)) if at is None else at
        raise Violation(
            f"log.process wrote wrong {what}: expected {len(expected)} and found {len(found)}; from number "
            f"{at} on, expected {expected[at : at + 2]} and found {found[at : at + 2]}"
        )
