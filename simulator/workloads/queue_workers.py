"""A task queue under faults: clients that put tasks, workers that run them, and their checks.

Some workers simply acknowledge each task. Others finish it in a transaction, together with an output. In some
runs, some workers are members of a share group and use Kafka's protocol. Workers sometimes fail, stall or
die. The final checks are:

- each task whose ``put`` returned was done by a worker, was cancelled, or is a dead letter (*nothing lost*);
- no transactional output and no result appears twice (*finished once*), and if all workers write results,
  each task has one;
- no worker started a task of an aborted transaction, or one that was cancelled before its delivery;
- a dead letter has used up all of its attempts, also in a share group;
- the queue's start has reached the end of the log, past any transaction markers;
- all partitions have the same stored settings, although workers may have kept changing them;
- a second group has done every task too, and ``result`` gives each group its own outcome;
- an id that is put twice, around the addition of a partition, is one task.

Throughout the run, a leader never has two leases on one task, or on one key if the queue is ordered by key.
If no process and no link fails, no task is started twice, however often leaders change.
"""

import asyncio
import random
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any, Final

from raftlog import aio
from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.errors import RaftlogError, TaskFailed
from raftlog.model.runs import Runs
from raftlog.model.task_records import QUEUE_HEADER
from raftlog.queues.task import Task
from raftlog.state.metadata_commands import ChangeGroupSettings
from simulator.checks.observed_state import Violation
from simulator.environment.sim_cluster import SimCluster, broker_name

TOPIC: Final = "jobs"
OUT: Final = "jobs-out"
RESULTS: Final = "jobs.results"
GROUP: Final = "task-workers"
SECOND_GROUP: Final = "task-auditors"
_CHANGED_SETTINGS: Final[tuple[dict[str, Any], ...]] = (
    {},
    {"retries": 4, "retry_delay": 0.05},
    {"time_limit": 2.0},
    {"rate_limit": 200},
    {"key_rate_limit": 20},
    {"key_rate_limit": 100},
    {"order": "key"},
    {"order": "priority"},
)
"""Each new worker draws one of these, if the settings change during the run."""
_CLEARED_SETTINGS: Final[dict[str, Any]] = dict.fromkeys(("time_limit", "rate_limit", "key_rate_limit"))
"""The settings that such a worker clears, because the queue would keep those of an earlier worker."""
_CUSTOM_IDS: Final = 6
_LONG_DELAY_S: Final = 3_600
SLEEPER_S: Final = 45.0
"""The delay of the tasks that stay pending for a long time, in seconds. Meanwhile, later tasks finish and are
removed from the log.
"""
_RETRIES: Final = 2
_LOOK_SECONDS: Final = 0.05
LETTERS: Final = "dlq.jobs"
"""The dead-letter topic of the share group."""
_ATTEMPTS_MAX: Final = 5
"""The maximum number of delivery attempts in a share group."""
_MEMBER_FAILS_BELOW: Final = 3
"""Members deliberately fail a record only while its delivery count is below this, so that it does not run out
of attempts. The limit does not apply if the group has a dead-letter topic.
"""


@dataclass(frozen=True)
class QueueProfile:
    """The queue of one run."""

    partitions: int = 2
    putters: int = 2
    tasks: int = 60
    """The number of tasks that each producing client puts on the queue."""
    workers: int = 3
    transactional: float = 0.5
    """The fraction of the workers that finish their tasks in transactions."""
    slow: float = 0.3
    """The fraction of the tasks that take some time."""
    failures: float = 0.05
    """The probability that a worker fails or stalls on a task. It is also the rate per second at which each
    worker is killed."""
    aborted: float = 0.2
    """The fraction of the tasks that are put in a transaction which is then aborted."""
    members: int = 0
    """The number of workers that are Kafka share consumers. They support neither delays nor key order, so
    runs with such workers use neither."""
    buries: bool = False
    """Whether the share group writes the records that its members keep failing to a dead-letter topic."""
    is_ordered: bool = False
    """Whether tasks with the same key run one at a time."""
    is_once: bool = False
    """Whether to check that no task is started twice. Set this only for runs in which nothing fails."""
    sleeper_s: float = 0.0
    """If not 0, each producing client delays its first task by this many seconds. Retention must keep that
    task until it has run.
    """
    has_results: bool = False
    """Whether workers without transactions finish their tasks with a result."""
    turns: dict[str, Any] = field(default_factory=dict)
    """The queue's settings for priorities and rate limits."""
    settings: dict[str, Any] = field(default_factory=dict)
    """The settings of the topic."""
    changes_settings: bool = False
    """Whether workers start with different queue settings, so that each overwrites those of the others."""
    adds_partition: bool = False
    has_second_group: bool = False


def draw_queue(seed: int) -> QueueProfile | None:
    """Draw the queue of a seed, or return None if it has none."""
    rng = random.Random(f"queue {seed}")
    if rng.random() < 0.7:
        return None
    settings: dict[str, Any] = {"segment_bytes": 64 << 10}
    if rng.random() < 0.5:
        settings["retention_ms"] = rng.choice([500, 3_000])
    profile = QueueProfile(
        partitions=rng.randint(1, 3),
        putters=rng.randint(1, 2),
        tasks=rng.choice([30, 80]),
        workers=rng.randint(1, 4),
        transactional=rng.choice([0.0, 0.5, 1.0]),
        failures=rng.choice([0.0, 0.05, 0.2]),
        aborted=rng.choice([0.0, 0.3]),
        is_ordered=rng.random() < 0.3,
        settings=settings,
    )
    if not profile.is_ordered and random.Random(f"share group {seed}").random() < 0.5:
        return replace(profile, members=rng.randint(1, 2), buries=random.Random(f"dlq {seed}").random() < 0.5)
    rng = random.Random(f"turns {seed}")
    turns: list[dict[str, Any]] = [{}, {"rate_limit": 100}, {"key_rate_limit": 30}, {"order": "priority"}]
    profile = replace(
        profile, has_results=rng.random() < 0.7, turns=rng.choice(turns[:3] if profile.is_ordered else turns)
    )
    rng = random.Random(f"queue changes {seed}")
    profile = replace(
        profile,
        changes_settings=rng.random() < 0.4,
        adds_partition=rng.random() < 0.4,
        has_second_group=rng.random() < 0.4,
    )
    has_sleeper = "retention_ms" in settings and random.Random(f"sleeper {seed}").random() < 0.5
    return replace(profile, sleeper_s=SLEEPER_S) if has_sleeper else profile


class QueueClients:
    """The clients of one run that use the queue.

    Args:
        cluster: the cluster that they use.
        profile: how many clients there are, and what they do.
        rng: decides what they do.

    Attributes:
        counts: the event counters for the report.
    """

    def __init__(self, cluster: SimCluster, profile: QueueProfile, rng: random.Random) -> None:
        self.counts: Counter[str] = Counter()
        self._cluster = cluster
        self._profile = profile
        self._random = rng
        self._put: set[bytes] = set()
        """Tasks whose ``put`` returned."""
        self._forbidden: set[bytes] = set()
        """The tasks that no worker may start, because they were aborted or cancelled."""
        self._may_have_uncancelled_task = False
        """True if a put with a long delay failed. Its task may exist, but has no known id to cancel it by."""
        self._begun: Counter[bytes] = Counter()
        self._places: dict[tuple[int, int], bytes] = {}
        """The value of the task at each (partition, offset)."""
        self._spent: set[bytes] = set()
        """The tasks that may have reached the share group's last delivery attempt, after which the group may
        drop them."""
        self._done: set[bytes] = set()
        """The tasks that a non-transactional worker has completed, whether or not its acknowledgement
        arrived. For transactional workers, the outputs show this."""
        self._keys: dict[tuple[int, int], bytes | None] = {}
        """The key of each task that was started, by (partition, offset)."""
        self._broken: list[str] = []
        """The violations that workers have found. A worker cannot raise them, because the queue would only
        retry the task."""
        self._ids: dict[bytes, str] = {}
        """The id of each task that is not cancelled, by value."""
        self._custom_ids: dict[str, tuple[int, int]] = {}
        """The partition and offset of each task with a custom id that a worker has started."""
        self._putters: list[asyncio.Task[None]] = []
        self._names = 0
        self._workers: dict[str, asyncio.Task[None]] = {}

    def start(self) -> None:
        """Create the topics and start the clients."""
        self._cluster.run(self._create(), node="admin")
        if self._profile.buries:
            broker_id, broker = min(self._cluster.brokers.items())
            settings: dict[str, str | None] = {
                "errors.deadletterqueue.topic.name": LETTERS,
                "errors.deadletterqueue.copy.record.enable": "true",
            }
            change = broker.metadata.call(ChangeGroupSettings(GROUP, settings))
            self._cluster.run(change, node=broker_name(broker_id))
        loop = self._cluster.loop
        for number in range(self._profile.putters):
            node = f"putter-{number}"
            self._putters.append(loop.run_as(node, self._fill(node)))
        if self._profile.adds_partition:
            self._putters.append(loop.run_as("queue-grower", self._add_partition("queue-grower")))
        if self._profile.has_second_group:
            loop.run_as("queue-second", self._work_as_second_group("queue-second"))
        for _ in range(self._profile.workers + self._profile.members):
            self._start_worker()
        self._keeper = loop.run_as("queue-keeper", self._keep())

    def are_putters_done(self) -> bool:
        """Return whether all tasks have been put."""
        return all(task.done() for task in self._putters)

    def finish(self, wait_until: Callable[[Callable[[], bool]], None]) -> None:
        """Check the queue after all faults have ended.

        Args:
            wait_until: runs the cluster until a condition holds.

        Raises:
            Violation: a guarantee was broken.
        """
        for task in self._putters:
            task.result()
        if self._may_have_uncancelled_task:
            self._cluster.loop.leap(_LONG_DELAY_S)
        wait_until(self._is_finished)
        if self._keeper.done():
            self._keeper.result()
        self._check_leases()
        self._cluster.loop.kill("queue-keeper")
        if self._profile.has_second_group:
            self._cluster.loop.kill("queue-second")
        for node in self._workers:
            self._cluster.loop.kill(node)
        wait_until(self._are_outputs_decided)
        out, letters, buried = self._cluster.run(self._read(), node="queue-auditor", seconds=120.0)
        twice = [value for value, count in Counter(out).items() if count > 1]
        if twice:
            raise Violation(f"queue: {twice[0].decode()} was finished by two transactions")
        done = self._done | {value.removeprefix(b"done ") for value in out}
        lost = self._put - done - letters.keys() - buried.keys() - self._spent
        if lost:
            raise Violation(f"queue: no worker has done {min(lost).decode()} and {len(lost) - 1} other tasks")
        for value, attempts in letters.items():
            if attempts < _RETRIES + 1:
                raise Violation(
                    f"queue: {value.decode()} is a dead letter after {attempts} attempts, before its "
                    "retries were used up"
                )
        for value, attempts in buried.items():
            if attempts < _ATTEMPTS_MAX:
                raise Violation(
                    f"queue: the share group dead-lettered {value.decode()} after {attempts} attempts, "
                    "before its delivery limit"
                )
        if self._profile.has_results:
            self._check_results()
        if self._profile.has_second_group:
            self._cluster.run(self._check_both_groups(), node="queue-auditor", seconds=600.0)
        self.counts["tasks done"] += len(done)
        self.counts["dead letters"] += len(letters)
        self.counts["dead letters of the share group"] += len(buried)

    def _check_results(self) -> None:
        results = self._cluster.run(self._read_results(), node="queue-auditor", seconds=120.0)
        twice = [place for place, count in results.items() if count > 1]
        if twice:
            raise Violation(f"queue: task {twice[0]} has two results")
        missing = self._places.keys() - results.keys()
        if missing and not (self._profile.transactional or self._profile.members):
            raise Violation(f"queue: task {min(missing)} has no result, nor have {len(missing) - 1} others")
        self.counts["results of tasks"] += len(results)

    async def _check_both_groups(self) -> None:
        """Check that each group gets its own result for every task."""
        async with self._log("queue-auditor") as log:
            first, second = log.queue(TOPIC, group=GROUP), log.queue(TOPIC, group=SECOND_GROUP)
            for value, task_id in self._ids.items():
                if (found := await second.result(task_id)) != b"second " + value:
                    raise Violation(f"queue: the second group's result of {value.decode()} is {found!r}")
                with suppress(TaskFailed):
                    if (found := await first.result(task_id)) not in (value, None):
                        raise Violation(f"queue: the first group's result of {value.decode()} is {found!r}")
                self.counts["results of two groups"] += 1

    async def _read_results(self) -> Counter[tuple[int, ...]]:
        """Count the first group's results for each task, by (partition, offset)."""
        async with self._log("queue-auditor") as log:
            if RESULTS not in await log.topics():
                return Counter()
            async with log.consumer(RESULTS) as consumer:
                keys = [
                    record.key or b""
                    async for record in consumer.records(until="end")
                    if not (dict(record.headers).get(QUEUE_HEADER) or b"").endswith(SECOND_GROUP.encode())
                ]
        return Counter(tuple(map(int, key.split(b"-"))) for key in keys)

    def _log(self, node: str) -> aio.Log:
        return aio.Log(self._cluster.bootstrap, lambda _: self._cluster.client(node))

    async def _create(self) -> None:
        log = self._log("admin")
        await log.create_topic(TOPIC, self._profile.partitions, config=self._profile.settings)
        await log.create_topic(OUT)
        if self._profile.buries:
            await log.create_topic(LETTERS, config={"errors.deadletterqueue.group.enable": "true"})
        async with log.queue(TOPIC, group=GROUP) as queue:
            # The first request creates the queue's state. Send one now, so that the queue begins at the first
            # task whether a native worker or a Kafka consumer connects first.
            await queue.size()
        if self._profile.has_second_group:
            async with log.queue(TOPIC, group=SECOND_GROUP) as queue:
                await queue.create()
        await log.close()

    async def _read(self) -> tuple[list[bytes], dict[bytes, int], dict[bytes, int]]:
        """Return all outputs, the native workers' dead letters, and the share group's dead letters. Each dead
        letter maps to its number of attempts."""
        async with self._log("queue-auditor") as log:
            async with log.consumer(OUT) as consumer:
                out = [record.value async for record in consumer.records(until="end")]
            letters = await self._read_letters(log, f"{TOPIC}.dead", "dead.attempts")
            buried = await self._read_letters(log, LETTERS, "__dlq.errors.delivery.count")
        return out, letters, buried

    async def _read_letters(self, log: aio.Log, topic: str, count: str) -> dict[bytes, int]:
        if topic not in await log.topics():
            return {}
        async with log.consumer(topic) as consumer:
            return {
                record.value: int(dict(record.headers)[count] or 0)
                async for record in consumer.records(until="end")
            }

    # -- putters ---------------------------------------------------------------------------------------------

    async def _fill(self, node: str) -> None:
        rng, profile = self._random, self._profile
        async with self._log(node) as log:
            queue = self._open(log)
            queues = [queue, log.queue(TOPIC, group=SECOND_GROUP)] if profile.has_second_group else [queue]
            producer = log.producer(transactional_id=node)
            if profile.sleeper_s:
                with suppress(RaftlogError):
                    await queue.put(f"{node}/sleeper".encode(), None, profile.sleeper_s)
                    self._put.add(f"{node}/sleeper".encode())
            for number in range(profile.tasks):
                value, key = f"{node}/{number}".encode(), b"k%d" % rng.randrange(4)
                try:
                    if rng.random() < profile.aborted:
                        self._forbidden.add(value)
                        transaction = producer.transaction()
                        await transaction.begin()
                        await transaction.send(TOPIC, value, key)
                        await producer.flush()
                        await transaction.abort()
                    elif rng.random() < 0.1 and not profile.members:
                        await self._put_and_cancel(queues, value, key)
                    else:
                        delay = 0 if profile.members else rng.choice([0, 0, 0, 0.5])
                        priority = rng.randint(-1, 2) if "order" in profile.turns else 0
                        self._ids[value] = await queue.put(value, key, delay, priority=priority)
                        partition, offset, *_ = self._ids[value].split("-")
                        self._places[int(partition), int(offset)] = value
                        self._put.add(value)
                except RaftlogError:
                    self.counts["tasks in doubt"] += 1
                    await asyncio.sleep(rng.uniform(0.01, 0.5))
                if rng.random() < 0.3:
                    await asyncio.sleep(rng.uniform(0, 0.2))

    async def _put_and_cancel(self, queues: list[aio.Queue], value: bytes, key: bytes) -> None:
        """Put a task with a delay of one hour, so that no worker starts it, and then cancel it in every
        group.
        """
        try:
            task_id = await queues[0].put(value, key, _LONG_DELAY_S)
        except RaftlogError:
            self._may_have_uncancelled_task = True
            raise
        for queue in queues:
            is_in_doubt = False
            while True:
                try:
                    if not await queue.cancel(task_id) and not is_in_doubt:
                        raise Violation(f"queue: {value.decode()} was finished before it was due")
                    break
                except RaftlogError:
                    # The cancellation may have failed, so retry it. An uncancelled task would still be
                    # pending at the end of the run.
                    is_in_doubt = True
                    await asyncio.sleep(0.1)
        self._forbidden.add(value)
        self.counts["tasks cancelled"] += 1

    async def _add_partition(self, node: str) -> None:
        """Add a partition, and then put the same task ids through two clients. One of them has stale metadata
        that lacks the new partition.
        """
        async with self._log(node) as stale_log, self._log(node) as log:
            stale = self._open(stale_log)
            await asyncio.sleep(self._random.uniform(0.0, 2.0))
            with suppress(RaftlogError):
                await stale.size()
                await log.add_partitions(TOPIC, 1, allow_key_reorder=True)
                self.counts["partitions added to the queue"] += 1
                fresh = self._open(log)
                for task_id in (f"custom/{number}" for number in range(_CUSTOM_IDS)):
                    await fresh.put(task_id.encode(), id=task_id)
                    self._put.add(task_id.encode())
                    await stale.put(task_id.encode(), id=task_id)

    # -- workers ---------------------------------------------------------------------------------------------

    def _start_worker(self) -> None:
        self._names += 1
        node = f"queue-worker-{self._names}"
        is_member = sum(name.startswith("queue-member") for name in self._workers) < self._profile.members
        is_transactional = self._random.random() < self._profile.transactional
        if is_member:
            node = f"queue-member-{self._names}"
            work = self._share(node)
        else:
            work = self._transact(node) if is_transactional else self._work(node)
        self._workers[node] = self._cluster.loop.run_as(node, work)

    async def _keep(self) -> None:
        """Replace workers that have died, kill some at random, and check the leaders' leases."""
        rng, loop = self._random, self._cluster.loop
        while True:
            await asyncio.sleep(_LOOK_SECONDS)
            for node, task in list(self._workers.items()):
                if task.done() or (rng.random() < self._profile.failures * _LOOK_SECONDS):
                    del self._workers[node]
                    if task.done():
                        task.result()
                    loop.kill(node)
                    self._start_worker()
            self._check_leases()

    def _begin(self, value: bytes) -> None:
        self._begun[value] += 1
        if value in self._forbidden:
            self._broken.append(
                f"queue: {value.decode()} was started although it had been aborted or cancelled"
            )
        if self._profile.is_once and self._begun[value] > 1:
            self._broken.append(f"queue: {value.decode()} was started twice, although nothing has failed")

    async def _do(self, task: Task) -> None:
        """Simulate the work on a task, which sometimes fails or stalls."""
        rng = self._random
        self._keys[task.partition, task.offset] = task.key
        self._begin(bytes(task.value))
        place = task.partition, task.offset
        if task.id.startswith("custom/") and self._custom_ids.setdefault(task.id, place) != place:
            self._broken.append(f"queue: the id {task.id} has two tasks")
        if rng.random() < self._profile.failures:
            if rng.random() < 0.5:
                raise _Failure
            await asyncio.sleep(rng.choice([0.5, 3.0]))
        elif rng.random() < self._profile.slow:
            await asyncio.sleep(rng.choice([0.001, 0.05]))

    def _open(self, log: aio.Log, *, is_worker: bool = False) -> aio.Queue:
        turns: Any = {"order": "key" if self._profile.is_ordered else "none", **self._profile.turns}
        settings = {"retries": _RETRIES, "retry_delay": 0.2, **turns}
        if is_worker and self._profile.changes_settings:
            settings = _CLEARED_SETTINGS | settings | self._random.choice(_CHANGED_SETTINGS)
            # Do not let the new settings turn off key order, because the whole run checks it.
            if self._profile.is_ordered:
                settings["order"] = "key"
            self.counts["workers with changed settings"] += 1
        elif self._profile.changes_settings and not self._profile.is_ordered:
            del settings["order"]  # A putter's order must not contradict the one that a worker has stored.
        return log.queue(TOPIC, group=GROUP, **settings)

    async def _work_as_second_group(self, node: str) -> None:
        """Finish every task with a result that the first group never produces."""
        async with self._log(node) as log:
            while True:
                try:
                    async with log.queue(TOPIC, group=SECOND_GROUP, retries=1_000) as queue:
                        async for task in queue:
                            task.done(b"second " + task.value)
                except RaftlogError:
                    await asyncio.sleep(self._random.uniform(0.05, 0.5))

    async def _work(self, node: str) -> None:
        """Run tasks, and finish each without a transaction."""
        async with self._log(node) as log:
            while True:
                try:
                    async with self._open(log, is_worker=True) as queue:
                        async for task in queue:
                            async with task:
                                await self._do(task)
                                self._done.add(bytes(task.value))
                                task.result = task.value if self._profile.has_results else None
                except RaftlogError:
                    await asyncio.sleep(self._random.uniform(0.05, 0.5))

    async def _transact(self, node: str) -> None:
        """Run tasks, and finish each in a transaction together with an output."""
        async with self._log(node) as log:
            while True:
                try:
                    async with (
                        self._open(log, is_worker=True) as queue,
                        log.producer(transactional_id=node, transaction_timeout_ms=3_000) as producer,
                    ):
                        async for task in queue:
                            async with task:
                                await self._do(task)
                                async with producer.transaction() as txn:
                                    await txn.send(OUT, b"done " + task.value)
                                    await txn.finish(task)
                except RaftlogError:
                    await asyncio.sleep(self._random.uniform(0.05, 0.5))

    async def _share(self, node: str) -> None:
        """Run tasks as a member of the share group."""
        # Imported late, because loading Kafka's schemas takes a second.
        from simulator.kafka.client import KafkaClient
        from simulator.kafka.invariants import KafkaInvariants
        from simulator.kafka.share_member import ACCEPT, JAVA, RELEASE, ShareMember

        cluster, rng = self._cluster, random.Random(self._random.getrandbits(64))
        network, invariants = cluster.network.for_node(node, node), KafkaInvariants(cluster.invariants)
        client = KafkaClient(network, node, JAVA, lambda: cluster.kafka_servers, rng, invariants)
        member = ShareMember(client, GROUP, TOPIC)
        while True:
            for record in await member.poll():
                self._begin(record.value)
                may_fail = self._profile.buries or record.delivery < _MEMBER_FAILS_BELOW
                if may_fail and rng.random() < self._profile.failures:
                    member.end(record, RELEASE)
                    continue
                if rng.random() < 0.3:
                    await asyncio.sleep(rng.choice([0.001, 0.05]))
                self._done.add(record.value)
                self.counts["tasks done by share consumers"] += 1
                member.end(record, ACCEPT)

    # -- leaders ---------------------------------------------------------------------------------------------

    def _leaders(self, topic: str = TOPIC) -> list[PartitionReplica]:
        """The replicas that lead partitions of the topic; while leaders change, there may be several."""
        return [
            replica
            for _, broker in sorted(self._cluster.brokers.items())
            for replica in broker.replicas
            if isinstance(replica, PartitionReplica)
            and replica.log.spec.topic == topic
            and replica.staged is not None
        ]

    def _check_leases(self) -> None:
        if self._broken:
            raise Violation(self._broken[0])
        for replica in self._leaders():
            queue = replica.queues.get(GROUP)
            if queue is None:
                continue
            partition = replica.log.spec.partition
            spent = () if self._profile.buries else replica.machine.queues.queue(GROUP).returned.items()
            self._spent.update(
                self._places[partition, offset]
                for offset, (attempts, _) in spent
                if attempts >= _ATTEMPTS_MAX - 1 and (partition, offset) in self._places
            )
            leased, keys = Runs(), Counter[bytes]()
            for tasks in queue.leases.values():
                if tasks.common(leased):
                    raise Violation(f"queue: {replica.name} has given {tasks.common(leased)} to two workers")
                leased.update(tasks)
            if self._profile.is_ordered:
                known = ((replica.log.spec.partition, each) for each in leased.offsets())
                keys.update(key for each in known if (key := self._keys.get(each)) is not None)
                if max(keys.values(), default=0) > 1:
                    raise Violation(
                        f"queue: {replica.name} has leased several tasks of one key at once: "
                        f"{keys.most_common(1)}"
                    )

    def _is_finished(self) -> bool:
        """Return whether all partitions have a leader that knows every task to be finished in every group,
        and whether those leaders agree on the queue's settings.
        """
        leaders = {replica.log.spec.partition: replica.machine for replica in self._leaders()}
        topics = (broker.image.topics.get(TOPIC) for broker in self._cluster.brokers.values())
        count = max((len(topic.partitions) for topic in topics if topic is not None), default=-1)
        groups = (GROUP, SECOND_GROUP) if self._profile.has_second_group else (GROUP,)
        is_done = len(leaders) == count and all(
            group in machine.queues.by_group
            and machine.queues.queue(group).start == machine.next_offset
            and not machine.queues.outbox.results
            for machine in leaders.values()
            for group in groups
        )
        return is_done and len({machine.queues.queue(GROUP).settings for machine in leaders.values()}) == 1

    def _are_outputs_decided(self) -> bool:
        """Return whether all transactions with outputs have ended. The transaction of a killed worker stays
        open until it times out, and hides later outputs from readers."""
        leaders = [replica.machine for topic in (OUT, RESULTS) for replica in self._leaders(topic)]
        return bool(leaders) and all(each.last_stable_offset == each.next_offset for each in leaders)


class _Failure(Exception):
    """The error that a worker raises to fail a task."""
