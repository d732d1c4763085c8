"""Plays one case, and judges whether its programs have kept their promise."""

import heapq
import itertools
import logging
import random
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

from raftlog.errors import RaftlogError
from tests.programs.group_loops import PlainLoop, Processor, TransactionLoop, run_with_auto_commit
from tests.programs.other_loops import Orders, QueueLoop
from tests.programs.program import GROUP, OUTPUT, Job, OwnError, Program, is_wanted
from tests.programs.shapes import BUSY_S, ORDERLY_EVENTS, Case, Shape
from tests.programs.stages import Simulated, Threaded

RECORDS = 96
PARTITIONS = 4
PATIENCE_S = 90
"""How long the programs may take after the last event. It covers the timeouts of leases and transactions."""
STUBBORN_PATIENCE_S = 8
"""How long a program gets that may never finish, because it ignores the hints."""
OUTAGE_S = 3.0
"""How long a process is frozen, stalled or cut off. That exceeds the session and the rebalance timeout."""
PROGRAMS: dict[str, type[Program]] = {
    "transactions": TransactionLoop,
    "orders": Orders,
    "queue": QueueLoop,
    "queue_transactions": QueueLoop,
    "process": Processor,
}


class Verdict(NamedTuple):
    faults: list[str]
    """The promises that were broken."""
    excuses: list[str]
    """What went wrong within the limits that the manual states."""
    errors: Counter[str]


def play(case: Case, *, is_blocking: bool = False) -> Verdict:
    if is_blocking and case.shape.kind == "process":  # The blocking ``log.process`` runs the same loop.
        case = case._replace(shape=replace(case.shape, kind="transactions"))
    # A restarted broker of a LocalCluster has another port, which clients can only learn from other brokers.
    if is_blocking and any(event.name == "kill_broker" for event in case.events):
        case = case._replace(shape=replace(case.shape, brokers=3))

    stage = (Threaded if is_blocking else Simulated)(case.seed, case.shape.brokers)
    run = Run(case, stage)
    with hiding_warnings():
        try:
            return run.play()
        finally:
            run.is_over = True
            run.stop_programs()
            stage.close()


class Run:
    def __init__(self, case: Case, stage: Any) -> None:
        self.case = case
        self.shape = case.shape
        self.stage = stage
        self.random = random.Random(f"{case.seed}/events")
        topics = 1 if self.shape.kind.startswith("queue") else self.shape.topics
        self.job = Job([f"input-{number}" for number in range(topics)])
        self.is_over = False

        self._programs: list[Program] = []
        self._ends: dict[str, Any] = {}
        self._killed: set[str] = set()
        self._is_broker_down = False
        self._partitions = PARTITIONS

    def play(self) -> Verdict:
        self._run_to_end("setup", self._create_topics)
        if self.shape.kind != "orders":
            values = [b"%d" % number for number in range(RECORDS)]
            self.job.expected = {value for value in values if is_wanted(self.shape, value)}
            if self.shape.kind == "transactions" and self.shape.had_auto_commit:
                self._run_to_end("first version", partial(self._run_first_version, values[:12]))
                values = values[12:]
            self._spawn("feeder", partial(self._feed, values))
        self._spawn("reader", self._read_results)
        self._start_program(self.shape)
        self._play_events()

        has_finished = self._wait_until_finished(self._patience_s())
        self.stop_programs()
        self._wait_until(self._have_programs_ended, PATIENCE_S)

        # A successor writes again whatever was written without its offsets, and finishes what is left.
        if self.shape.kind != "orders":
            self._start_program(self.shape.successor())
            self._wait_until_finished(
                STUBBORN_PATIENCE_S if self.shape.kind == "at_most_once" else PATIENCE_S
            )
        self.stage.wait(1.5)
        return self._judge(has_finished)

    def stop_programs(self) -> None:
        for program in self._programs:
            program.is_stopping = True

    # -- the oracle ------------------------------------------------------------------------------------------

    def _judge(self, has_finished: bool) -> Verdict:
        shape = self.shape
        job = self.job
        faults = []
        excuses = []

        if len(set(job.effects)) < len(job.effects) and not self._may_repeat():
            faults.append("doubled")

        if job.expected - set(job.effects) and shape.kind != "at_most_once":
            faults.append("lost" if self._run_to_end("audit", self._is_any_result_lost) else "stuck")
        elif not has_finished and shape.kind != "at_most_once":
            (faults if shape.follows_hints else excuses).append("stuck")

        if shape.kind == "transactions" and self._is_manuals_loop() and job.errors["StaleMember"]:
            faults.append("needless StaleMember")
        for name, end in self._ends.items():
            if name not in self._killed and end.done() and end.exception() is not None:
                faults.append(f"{name} raised {end.exception()!r}")
        return Verdict(faults, excuses, job.errors)

    async def _is_any_result_lost(self, log: Any) -> bool:
        """Return whether a result is missing although the group has passed its input."""
        job = self.job
        missing = set(job.expected)
        if self.shape.kind != "orders":
            # The positions come first. Every result that they cover is then readable.
            positions = await self._find_positions(log)
            inputs = await read_all(log, job.topics)
            missing &= {
                record.value
                for record in inputs
                if record.offset < positions.get((record.topic, record.partition), 0)
            }
        results = await read_all(log, [OUTPUT])
        return bool(missing - set(job.effects) - {record.value for record in results})

    async def _find_positions(self, log: Any) -> dict[tuple[str, int], int]:
        """Return the offset in each input partition before which the group has finished every record."""
        if self.shape.kind.startswith("queue"):
            (topic,) = self.job.topics
            queue = await log.describe_queue(topic, GROUP)
            return {(topic, each.partition): each.start for each in queue.partitions}
        group = await log.describe_group(GROUP)
        return {(each.topic, each.partition): each.committed or 0 for each in group.offsets}

    def _may_repeat(self) -> bool:
        if self.shape.kind in ("auto_commit", "queue"):
            return not self._is_orderly()
        return self.shape.kind == "commit"

    def _is_orderly(self) -> bool:
        return all(event.name in ORDERLY_EVENTS for event in self.case.events)

    def _is_manuals_loop(self) -> bool:
        """Return whether each transaction covers one poll, and nothing can cost a member its partitions."""
        shape = self.shape
        rewinds = shape.recovery in ("seek", "restart") and not (shape.aborts and shape.swallows_aborts)
        return shape.has_one_poll and rewinds and self._is_orderly() and self.stage.can_stop_processes

    # -- waiting ---------------------------------------------------------------------------------------------

    def _patience_s(self) -> int:
        shape = self.shape
        must_finish = shape.follows_hints and shape.kind != "at_most_once"
        return PATIENCE_S if must_finish else STUBBORN_PATIENCE_S

    def _wait_until_finished(self, seconds: int) -> bool:
        def has_finished() -> bool:
            is_writing = self.shape.kind == "orders" and not self._have_programs_ended()
            return not is_writing and self.job.expected <= set(self.job.effects)

        return self._wait_until(has_finished, seconds)

    def _have_programs_ended(self) -> bool:
        return all(each.name in self._killed or self._ends[each.name].done() for each in self._programs)

    def _wait_until(self, condition: Callable[[], bool], seconds: int) -> bool:
        for _ in range(4 * seconds):
            if condition():
                return True
            self.stage.wait(0.25)
        return condition()

    # -- processes -------------------------------------------------------------------------------------------

    def _spawn(self, name: str, main: Any) -> None:
        self._ends[name] = self.stage.spawn(name, main)

    def _run_to_end(self, name: str, main: Any) -> Any:
        self._spawn(name, main)
        assert self._wait_until(self._ends[name].done, PATIENCE_S), f"{name} has not ended"
        return self._ends[name].result()

    def _start_program(self, shape: Shape) -> Program:
        program_class = PROGRAMS.get(shape.kind, PlainLoop)
        program = program_class(f"worker-{len(self._programs)}", shape, self.job, self.stage, self.case.seed)
        self._programs.append(program)
        self._spawn(program.name, program.main)
        return program

    async def _create_topics(self, log: Any) -> None:
        await log.create_topic(OUTPUT, partitions=2)
        for topic in self.job.topics:
            await log.create_topic(topic, partitions=PARTITIONS)

    async def _add_partitions(self, log: Any) -> None:
        with suppress(RaftlogError):  # A broker may be down, or an earlier event has added them.
            await log.add_partitions(self.job.topics[0], PARTITIONS + 2, allow_key_reorder=True)
            self._partitions = PARTITIONS + 2

    async def _run_first_version(self, values: list[bytes], log: Any) -> None:
        async with log.producer() as producer:
            await self._send(producer, values)
        await run_with_auto_commit(log, self.job.topics)

    async def _feed(self, values: list[bytes], log: Any) -> None:
        bursts = [values[start : start + 12] for start in range(0, len(values), 12)]
        async with log.producer(transactional_id="feeder" if self.shape.has_markers else None) as producer:
            for burst in bursts:
                if self.shape.has_markers:
                    await self._feed_in_transactions(producer, burst)
                else:
                    await self._send(producer, burst)
                await self.stage.sleep(BUSY_S / len(bursts))

    async def _feed_in_transactions(self, producer: Any, values: list[bytes]) -> None:
        async with producer.transaction() as txn:
            await self._send(txn, values)
        with suppress(OwnError):
            async with producer.transaction() as txn:
                await self._send(txn, values[:4])
                await producer.flush()
                raise OwnError

    async def _send(self, producer: Any, values: list[bytes]) -> None:
        for value in values:
            number = int(value)
            topic = self.job.topics[number // 3 % len(self.job.topics)]
            partitions = self._partitions if topic == self.job.topics[0] else PARTITIONS
            await producer.send(topic, value, partition=number * 5 // 2 % partitions)

    async def _read_results(self, log: Any) -> None:
        async with log.consumer(OUTPUT) as consumer:
            while not self.is_over:
                self.job.effects += [record.value for record in await consumer.poll(0.5)]

    # -- events ----------------------------------------------------------------------------------------------

    def _play_events(self) -> None:
        numbers = itertools.count()
        agenda = [(event.at_s, next(numbers), partial(self._begin, event.name)) for event in self.case.events]
        now_s = 0.0
        while agenda:
            at_s, _, act = heapq.heappop(agenda)
            self.stage.wait(at_s - now_s)
            now_s = at_s
            later = act()
            if isinstance(later, tuple):
                heapq.heappush(agenda, (now_s + later[0], next(numbers), later[1]))

    def _begin(self, event: str) -> tuple[float, Callable[[], Any]] | None:
        """Begin an event. If it has to be ended, return its duration and the function that ends it."""
        if event == "add_partitions":
            self._spawn(f"operator-{len(self._ends)}", self._add_partitions)
            return None
        if event == "kill_broker":
            return self._kill_broker()

        running = [program for program in self._programs if not program.is_stopping]
        newcomer = self._start_program(self.shape)
        if event == "visit":  # Partitions leave and come back, possibly within one transaction.
            return self.random.choice([0.05, 0.3, 1.0]), partial(setattr, newcomer, "is_stopping", True)
        if event == "join" or not running:
            return None
        return self._disturb(self.random.choice(running), event)

    def _disturb(self, program: Program, event: str) -> tuple[float, Callable[[], Any]] | None:
        # A thread can be neither killed, frozen nor cut off.
        if not self.stage.can_stop_processes:
            event = {"crash": "leave", "freeze": "stall", "cut": "stall"}.get(event, event)

        if event == "freeze":
            return OUTAGE_S, self.stage.freeze(program.name)
        if event == "cut":
            return OUTAGE_S, self.stage.cut(program.name)
        if event == "stall":
            program.stall_s = OUTAGE_S
            return None

        program.is_stopping = True
        if event == "crash":
            self._killed.add(program.name)
            self.stage.kill(program.name)
        return None

    def _kill_broker(self) -> tuple[float, Callable[[], Any]] | None:
        if self._is_broker_down:
            return None
        broker_id = self.random.randrange(self.shape.brokers)
        self._is_broker_down = True
        self.stage.kill_broker(broker_id)

        def restart() -> None:
            self.stage.restart_broker(broker_id)
            self._is_broker_down = False

        return self.random.choice([0.5, OUTAGE_S]), restart


async def read_all(log: Any, topics: list[str]) -> list[Any]:
    found = []
    async with log.consumer(topics) as consumer:
        records = consumer.records(until="end")
        while (record := await anext(records, None)) is not None:
            found.append(record)
    return found


@contextmanager
def hiding_warnings() -> Iterator[None]:
    """Keep raftlog's warnings from being printed. No warning excuses a wrong result."""
    handler = logging.NullHandler()
    logger = logging.getLogger("raftlog")
    propagates = logger.propagate
    logger.addHandler(handler)
    logger.propagate = False
    try:
        yield
    finally:
        logger.propagate = propagates
        logger.removeHandler(handler)
