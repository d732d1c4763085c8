"""Tasks that write with ``log.once``, and are retried as Ray would retry them.

Several *runners* work through the same ids at about the same time, so that attempts fence each other, and
begin while another one commits. A runner repeats a block until it ends without an error. Faults kill, pause
and isolate the runners, and one that is restarted repeats some of its earlier tasks. At the end, each id must
have all records of one attempt and no others, and that attempt must be the one that reported the commit.
"""

import asyncio
import random
from collections import Counter, defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from raftlog import aio
from raftlog.errors import RaftlogError
from raftlog.util.names import ONCE_PREFIX
from simulator.checks.observed_state import Violation
from simulator.environment.sim_cluster import SimCluster

TOPIC: Final = "once"
PARTITIONS: Final = 2
RECORDS: Final = 3
"""How many records each attempt sends."""
AUDIT_SECONDS: Final = 120.0
_FAILURE_CHANCE: Final = 0.1
_EMPTY_CHANCE: Final = 0.05


@dataclass(frozen=True)
class OnceProfile:
    """The settings of the tasks that use ``log.once``."""

    tasks: int = 20
    runners: int = 3
    timeout_ms: int = 2_000
    stall: float = 0.05
    """The probability that an attempt pauses after a send, as slow user code would."""


def draw_once(seed: int) -> OnceProfile | None:
    """Draw the tasks of a seed, or return None if it has none."""
    rng = random.Random(f"once {seed}")
    if rng.random() < 0.5:
        return None
    return OnceProfile(
        tasks=rng.choice([10, 25]),
        runners=rng.randint(1, 3),
        timeout_ms=rng.choice([1_000, 10_000]),
        stall=rng.choice([0.0, 0.05, 0.2]),
    )


class _TaskFailed(Exception):
    """The user's code has raised inside a block."""


class OnceTasks:
    """The runners of one run.

    Args:
        cluster: the cluster that they use.
        profile: how many there are, and how they behave.
        replication: the replication factor of their topic.
        rng: decides what they do.
    """

    def __init__(
        self, cluster: SimCluster, profile: OnceProfile, replication: int, rng: random.Random
    ) -> None:
        self.clients: dict[str, asyncio.Task[None]] = {}
        """The task of each runner, by node name."""
        self.committing: set[str] = set()
        """The nodes of the runners that are ending a block."""
        self._cluster = cluster
        self._profile = profile
        self._replication = replication
        self._random = rng
        self._counts = cluster.invariants.counts
        self._next_task: Counter[str] = Counter()
        self._attempts = 0
        self._may_have_committed: set[int] = set()
        """The attempts that reached the end of their block, and were not repeats."""
        self._winners: defaultdict[int, set[int]] = defaultdict(set)
        """For each task, the attempts that were told that they had committed."""
        self._done: set[int] = set()
        """The tasks for which a block with records has ended without an error."""

    def start(self) -> None:
        """Create the topic, and start the runners."""

        async def create() -> None:
            async with _connect(self._cluster, "admin") as log:
                await log.create_topic(TOPIC, PARTITIONS, self._replication)

        self._cluster.run(create(), node="admin")
        for number in range(self._profile.runners):
            self._start(f"runner-{number}")

    def restart(self, node: str) -> None:
        """Kill a runner, and start another one that also repeats tasks whose results were lost."""
        self._cluster.loop.kill(node)
        self.committing.discard(node)
        self._next_task[node] = max(self._next_task[node] - self._random.choice([0, 1, 5]), 0)
        self._start(node)

    def _start(self, node: str) -> None:
        self.clients[node] = self._cluster.loop.run_as(node, self._run_tasks(node))

    async def _run_tasks(self, node: str) -> None:
        rng = self._random
        async with _connect(self._cluster, node) as log:
            while (task := self._next_task[node]) < self._profile.tasks:
                try:
                    if await self._attempt(log, node, task):
                        self._next_task[node] += 1
                except (RaftlogError, _TaskFailed) as error:
                    self._counts[f"log.once: {type(error).__name__}"] += 1
                    # Without a random backoff, two runners could fence each other forever.
                    await asyncio.sleep(rng.uniform(0, 0.5))
                finally:
                    self.committing.discard(node)
                await asyncio.sleep(rng.choice([0, 0.01, 0.1, 0.5]))

    async def _attempt(self, log: aio.Log, node: str, task: int) -> bool:
        """Run one block, and return whether it has sent records."""
        rng, profile = self._random, self._profile
        attempt = self._attempts = self._attempts + 1
        was_done = task in self._done
        async with log.once(
            f"task-{task}",
            linger_ms=rng.choice([0, 5]),
            delivery_timeout_ms=rng.choice([2_000, 20_000]),
            request_timeout_ms=rng.choice([300, 2_000]),
            max_block_ms=20_000,
            transaction_timeout_ms=profile.timeout_ms,
        ) as txn:
            if was_done and not txn.is_repeat:
                raise Violation(f"log.once: task {task} had ended, but attempt {attempt} is not a repeat")
            if rng.random() < _EMPTY_CHANCE:
                return False
            for line in range(RECORDS):
                await txn.send(
                    TOPIC, b"%d %d %d" % (task, attempt, line), partition=rng.randrange(PARTITIONS)
                )
                if rng.random() < profile.stall:
                    await asyncio.sleep(rng.choice([0.05, 0.3, 1.5]))
            if rng.random() < _FAILURE_CHANCE:
                raise _TaskFailed
            if not txn.is_repeat:
                self._may_have_committed.add(attempt)
            self.committing.add(node)
        self._counts["log.once: repeats" if txn.is_repeat else "log.once: commits"] += 1
        self._done.add(task)
        if not txn.is_repeat:
            self._winners[task].add(attempt)
        return True

    def finish(self, wait_until: Callable[[Callable[[], bool]], None]) -> None:
        """Wait until every runner has finished every task."""
        wait_until(lambda: all(each.done() for each in self.clients.values()))
        for each in self.clients.values():
            each.result()

    def audit(self, cluster: SimCluster) -> None:
        """Check that every id is committed, and check the records. ``cluster`` may be a restored one.

        Raises:
            Violation: a task does not have the records of exactly one attempt.
        """
        written = cluster.run(self._read(cluster), node="once auditor", seconds=AUDIT_SECONDS)
        for task in range(self._profile.tasks):
            found = sorted((attempt, line) for each, attempt, line in written if each == task)
            attempt = found[0][0] if found else None
            is_whole = found == [(attempt, line) for line in range(RECORDS)]
            if not is_whole or attempt not in self._may_have_committed or self._winners[task] - {attempt}:
                raise Violation(
                    f"log.once: task {task} has the (attempt, record) pairs {found}, and the attempts "
                    f"{sorted(self._winners[task])} have reported a commit"
                )

    async def _read(self, cluster: SimCluster) -> list[tuple[int, ...]]:
        async with _connect(cluster, "once auditor") as log:
            for task in range(self._profile.tasks):
                # The simulator's restored cluster has not taken the archive over, so it may not commit.
                if cluster is self._cluster:
                    async with log.once(f"task-{task}") as txn:
                        await txn.send(TOPIC, b"%d 0 0" % task)
                state = (await log.describe_transaction(f"{ONCE_PREFIX}task-{task}")).state
                if state not in ("prepare_commit", "complete_commit"):
                    raise Violation(f"log.once: task {task} has ended, but its id is in the state {state}")
            records = log.consumer(TOPIC).records(until="end")
            return [tuple(map(int, record.value.split())) async for record in records]


def _connect(cluster: SimCluster, node: str) -> aio.Log:
    return aio.Log(cluster.bootstrap, lambda _: cluster.client(node))
