"""Bounded reads of a topic in which transactions stay open, are aborted, or are abandoned.

Several writers share two partitions, so that committed records keep arriving behind open transactions. One
reader performs all kinds of bounded reads in turn, which ``checks.bounded_reads`` judges.
"""

import asyncio
import itertools
import random
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from raftlog import aio
from raftlog.errors import ConfigError, RaftlogError
from raftlog.record.types import RecordMetadata
from simulator.checks.bounded_reads import KINDS, BoundedReader
from simulator.environment.sim_cluster import SimCluster

TOPIC: Final = "bounded"
PARTITIONS: Final = 2
_READER: Final = "bounded reader"


@dataclass(frozen=True)
class ReadsProfile:
    """The settings of the bounded reads, and of the writers whose transactions are in their way."""

    kinds: tuple[str, ...] = KINDS
    writers: int = 3
    writes: int = 8
    """How many times each writer writes."""
    timeout_ms: int = 3_000
    """The transaction timeout. Reads wait this long for an abandoned transaction."""


def draw_reads(seed: int) -> ReadsProfile | None:
    """Draw the bounded reads of a seed, or return None if it has none."""
    rng = random.Random(f"bounded reads {seed}")
    if rng.random() < 0.75:
        return None
    return ReadsProfile(
        tuple(rng.sample(KINDS, 4)), rng.randint(2, 3), timeout_ms=rng.choice([3_000, 15_000])
    )


class _Aborted(Exception):
    """The user's code has raised inside a transaction."""


class BoundedReads:
    """The writers and the reader of one run.

    Args:
        cluster: the cluster that they use.
        profile: how many there are, and how they behave.
        replication: the replication factor of their topic.
        rng: decides what they do.
    """

    def __init__(
        self, cluster: SimCluster, profile: ReadsProfile, replication: int, rng: random.Random
    ) -> None:
        self._cluster = cluster
        self._profile = profile
        self._replication = replication
        self._random = rng
        self._committed: dict[bytes, RecordMetadata] = {}
        self._keys = (b"%d" % number for number in itertools.count())
        self._writers: list[asyncio.Task[None]] = []

    def start(self) -> None:
        """Create the topic, and start the writers and the reader."""

        async def create() -> None:
            async with self._connect("admin") as log:
                await log.create_topic(TOPIC, PARTITIONS, self._replication)

        loop = self._cluster.loop
        self._cluster.run(create(), node="admin")
        for number in range(self._profile.writers):
            node = f"bounded writer {number}"
            self._writers.append(loop.run_as(node, self._write(node)))
        self._reader = loop.run_as(_READER, self._read())

    def _connect(self, node: str) -> aio.Log:
        return aio.Log(self._cluster.bootstrap, lambda _: self._cluster.client(node))

    async def _write(self, node: str) -> None:
        rng = self._random
        async with self._connect(node) as log:
            for _ in range(self._profile.writes):
                how = rng.choices(["plain", "commit", "abort", "abandon"], [3, 4, 2, 1])[0]
                with suppress(RaftlogError, _Aborted):
                    await (self._write_plain(log) if how == "plain" else self._transact(log, how))
                await asyncio.sleep(rng.choice([0, 0.1, 1.0]))

    async def _write_plain(self, log: aio.Log) -> None:
        key = next(self._keys)
        async with log.producer() as producer:
            sent = await producer.send(TOPIC, key, key=key, partition=self._random.randrange(PARTITIONS))
            self._committed[key] = await sent

    async def _transact(self, log: aio.Log, how: str) -> None:
        rng, keys = self._random, [next(self._keys), next(self._keys)]
        block = log.once(f"bounded {keys[0].decode()}", transaction_timeout_ms=self._profile.timeout_ms)
        written: dict[bytes, RecordMetadata] = {}

        async def write(txn: aio.OnceTransaction) -> None:
            for key in keys:
                written[key] = await (
                    await txn.send(TOPIC, key, key=key, partition=rng.randrange(PARTITIONS))
                )
                await asyncio.sleep(rng.choice([0, 0.3, 1.0]))

        if how == "abandon":
            self._cluster.loop.abandon(block)
            await write(await block.begin())
            return
        async with block as txn:
            await write(txn)
            if how == "abort":
                raise _Aborted
        self._committed.update(written)

    async def _read(self) -> None:
        counts = self._cluster.invariants.counts
        async with self._connect(_READER) as log:
            reader = BoundedReader(log, TOPIC, self._committed, counts)
            is_last_round = False
            while not is_last_round:
                is_last_round = all(each.done() for each in self._writers)
                for kind in self._profile.kinds:
                    try:
                        await reader.check(kind)
                    except ConfigError:
                        raise
                    except RaftlogError as error:
                        counts[f"bounded reads: {type(error).__name__}"] += 1
                    await asyncio.sleep(self._random.choice([0.05, 0.5]))

    def finish(self, wait_until: Callable[[Callable[[], bool]], None]) -> None:
        """Wait for the writers, and for a last round of reads.

        Raises:
            Violation: a read has broken the rule.
        """
        for task in (*self._writers, self._reader):
            wait_until(task.done)
            task.result()
