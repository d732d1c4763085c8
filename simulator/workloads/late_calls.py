"""Transactions that end while calls of every kind are still running.

A program starts calls in tasks of their own, and ends its block without waiting for them. The calls wait
because the program has never used their topics, or because its buffer is full. The next transaction begins at
once, so that a late call could join it. A committed transaction must have all of every call that had begun,
and an aborted one must leave nothing: no record, no finished task and no offset.
"""

import asyncio
import random
from collections import Counter
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field
from typing import Any, Final

from raftlog import aio
from raftlog.client.producer.aio_producer import Transaction
from raftlog.errors import CommitInDoubt, ConfigError, RaftlogError
from raftlog.net.network import ignore_exception
from raftlog.queues.task import Task
from simulator.checks.observed_state import Violation
from simulator.environment.sim_cluster import SimCluster

PREFIX: Final = "late-"
OUTPUTS: Final = tuple(f"{PREFIX}output-{number}" for number in range(3))
INPUT: Final = f"{PREFIX}input"
"""The topic for which the transactions commit offsets. A transaction commits its own number."""
TASKS: Final = f"{PREFIX}tasks"
KINDS: Final = (
    "send",
    "send of the producer",
    "send from a callback",
    "batch",
    "generator",
    "finish",
    "offsets",
)
AUDIT_SECONDS: Final = 120.0
_NODE: Final = "late caller"
_BUFFER_BYTES: Final = 64 << 10
_RECORD_BYTES_MAX: Final = 24 << 10


@dataclass(frozen=True)
class LateCallsProfile:
    """The settings of the programs that leave calls running."""

    programs: int = 4
    """How many programs run one after the other. Each begins without any topic's metadata."""
    transactions: int = 4
    """How many transactions each program runs."""
    max_block_ms: int = 20_000


def draw_late_calls(seed: int) -> LateCallsProfile | None:
    """Draw the programs of a seed, or return None if it has none."""
    rng = random.Random(f"late calls {seed}")
    if rng.random() < 0.5:
        return None
    return LateCallsProfile(programs=rng.randint(2, 4), max_block_ms=rng.choice([300, 20_000]))


@dataclass
class _Transaction:
    """What the calls of one transaction have tried to do, and how it has ended."""

    number: int
    values: list[bytes] = field(default_factory=list)
    task_id: str | None = None
    has_offsets: bool = False
    calls: list[asyncio.Task[object]] = field(default_factory=list)
    is_ending: bool = False
    is_committed: bool = False

    def start_call(self, call: Coroutine[Any, Any, object]) -> None:
        task = asyncio.create_task(call)
        task.add_done_callback(ignore_exception)
        self.calls.append(task)


@dataclass(frozen=True)
class _Program:
    producer: aio.Producer
    consumer: aio.Consumer[bytes]
    queue: aio.Queue[bytes]


class _BlockFailed(Exception):
    """The user's code has raised inside a block."""


class LateCalls:
    """The programs of one run.

    Args:
        cluster: the cluster that they use.
        profile: how many there are, and how they behave.
        replication: the replication factor of their topics.
        rng: decides what they do.
    """

    def __init__(
        self, cluster: SimCluster, profile: LateCallsProfile, replication: int, rng: random.Random
    ) -> None:
        self._cluster = cluster
        self._profile = profile
        self._replication = replication
        self._random = rng
        self._counts = cluster.invariants.counts
        self._transactions: list[_Transaction] = []

    def start(self) -> None:
        """Create the topics, and start the first program."""

        async def create() -> None:
            async with self._connect("admin") as log:
                for topic in (*OUTPUTS, INPUT, TASKS):
                    await log.create_topic(topic, 1, self._replication)
                count = self._profile.programs * self._profile.transactions
                async with log.producer() as producer:
                    await producer.send_batch(INPUT, [b""] * count)
                async with self._open_queue(log) as queue:
                    await queue.create()
                    await queue.put_many([b""] * count)  # Custom ids could expire before the audit.

        self._cluster.run(create(), node="admin")
        self._runner = self._cluster.loop.run_as(_NODE, self._run_programs())

    def _connect(self, node: str) -> aio.Log:
        return aio.Log(self._cluster.bootstrap, lambda _: self._cluster.client(node))

    def _open_queue(self, log: aio.Log) -> aio.Queue[bytes]:
        return log.queue(TASKS, results="keep", retries=1_000)

    async def _run_programs(self) -> None:
        for _ in range(self._profile.programs):
            try:
                await self._run_program()
            except ConfigError:
                raise
            except RaftlogError as error:
                self._counts[f"late calls: {type(error).__name__} in a program"] += 1
            await asyncio.sleep(self._random.choice([0, 0.5]))

    async def _run_program(self) -> None:
        async with self._connect(_NODE) as log:
            producer = log.producer(
                transactional_id=_NODE,
                buffer_bytes=_BUFFER_BYTES,
                batch_bytes=1 << 10,
                compression="none",
                max_block_ms=self._profile.max_block_ms,
            )
            consumer = log.consumer(INPUT, group=_NODE, auto_commit=False, session_timeout_ms=3_000)
            program = _Program(producer, consumer, self._open_queue(log))
            await consumer.poll(timeout=5.0)
            tasks = await program.queue.take(self._profile.transactions, timeout=5.0)

            for _ in range(self._profile.transactions):
                await self._transact(program, tasks.pop() if tasks else None)

            calls = [call for known in self._transactions for call in known.calls]
            await asyncio.gather(*calls, return_exceptions=True)
            await self._check_offset(consumer)

    async def _transact(self, program: _Program, task: Task[bytes] | None) -> None:
        rng = self._random
        known = _Transaction(len(self._transactions) + 1)
        self._transactions.append(known)
        txn = program.producer.transaction()

        try:
            async with txn:
                for kind in rng.sample(KINDS, rng.randint(1, len(KINDS))):
                    known.start_call(self._call(kind, program, txn, known, task))
                await asyncio.sleep(rng.choice([0, 0, 0.002, 0.05]))

                known.is_ending = True
                has_failed_call = any(call.done() and call.exception() for call in known.calls)
                ending = "abort" if has_failed_call or rng.random() < 0.5 else "commit"
                running_count = sum(not call.done() for call in known.calls)
                self._counts[f"late calls: running at the {ending}"] += running_count
                if ending == "abort":
                    raise _BlockFailed
            known.is_committed = True
        except CommitInDoubt:
            known.is_committed = await _find_outcome(txn)
        except (RaftlogError, _BlockFailed) as error:
            self._counts[f"late calls: {type(error).__name__}"] += 1

    async def _call(
        self, kind: str, program: _Program, txn: Transaction, known: _Transaction, task: Task[bytes] | None
    ) -> None:
        topic = self._random.choice(OUTPUTS)
        key = self._random.choice([None, b"a", b"b"])
        match kind:
            case "send":
                await txn.send(topic, self._new_value(known), key)
            case "send of the producer":
                await program.producer.send(topic, self._new_value(known), key)
            case "send from a callback":
                delivery = await txn.send(topic, self._new_value(known), key)
                delivery.add_done_callback(lambda _: self._send_later(txn, known))
            case "batch":
                values = [self._new_value(known) for _ in range(8)]
                await txn.send_batch(topic, values, [key] * len(values))
            case "generator":
                values = [self._new_value(known) for _ in range(8)]
                await txn.send_batch(topic, iter(values))
            case "finish" if task is not None:
                known.task_id = task.id
                task.result = b"%d" % known.number
                await txn.finish(task)
            case "offsets" if await program.consumer.assignment() and not known.is_ending:
                known.has_offsets = True
                await program.consumer.seek((INPUT, 0), known.number)
                await txn.send_offsets(program.consumer)

    def _send_later(self, txn: Transaction, known: _Transaction) -> None:
        """Send a record as a callback of asyncio would. The transaction may have ended meanwhile."""

        async def send() -> object:
            value = self._new_value(known)
            if known.is_ending:
                known.values.remove(value)  # The call is too late, so its record must never be read.
            return await txn.send(self._random.choice(OUTPUTS), value)

        known.start_call(send())

    def _new_value(self, known: _Transaction) -> bytes:
        name = b"%d/%d " % (known.number, len(known.values))
        value = name + bytes(self._random.randrange(_RECORD_BYTES_MAX))
        known.values.append(value)
        return value

    async def _check_offset(self, consumer: aio.Consumer[bytes]) -> None:
        offset = await consumer.committed((INPUT, 0))
        numbers = [known.number for known in self._transactions if known.is_committed and known.has_offsets]
        # The offset is None if the group has expired between two programs.
        if offset is not None and [offset] != numbers[-1:]:
            raise Violation(f"late calls: the offset is {offset}, but the committed ones are {numbers}")

    def finish(self, wait_until: Callable[[Callable[[], bool]], None]) -> None:
        """Wait for the last program."""
        wait_until(self._runner.done)
        self._runner.result()

    def audit(self) -> None:
        """Check the records and the tasks.

        Raises:
            Violation: a committed transaction lacks part of a call, or an aborted one has left something.
        """
        self._cluster.run(self._audit(), node="late auditor", seconds=AUDIT_SECONDS)

    async def _audit(self) -> None:
        committed = [known for known in self._transactions if known.is_committed]
        async with self._connect("late auditor") as log:
            records = log.consumer(list(OUTPUTS)).records(until="end")
            read = Counter([_name_of(record.value) async for record in records])
            expected = Counter(_name_of(value) for known in committed for value in known.values)
            if read != expected:
                raise Violation(
                    f"late calls: the records {sorted(read - expected)} were not committed but are read, and "
                    f"{sorted(expected - read)} were committed but are missing"
                )

            queue = self._open_queue(log)
            finished_ids = {known.task_id for known in committed}
            for task_id in sorted({known.task_id for known in self._transactions if known.task_id}):
                status = await queue.status(task_id)
                if (status == "finished") != (task_id in finished_ids):
                    raise Violation(f"late calls: {task_id} is {status}, unlike what its transactions report")


async def _find_outcome(txn: Transaction) -> bool:
    """Repeat a commit until its outcome is known, and return whether it has succeeded."""
    while True:
        try:
            await txn.commit()
        except CommitInDoubt:
            continue
        except RaftlogError:
            return False
        return True


def _name_of(value: bytes) -> str:
    return value.partition(b" ")[0].decode()
