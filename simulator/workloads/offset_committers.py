"""Consumer groups that commit offsets without transactions.

Members of the *at-least-once* group process what they polled and then commit. Members of the *at-most-once*
group commit first, as ``poll`` does for them. Faults interrupt them in between.
"""

import asyncio
from collections import Counter
from collections.abc import Callable
from contextlib import AbstractContextManager
from random import Random
from typing import Final

from raftlog import aio
from raftlog.broker.coordinators.group_replica import GroupReplica
from raftlog.client.consumer.aio_consumer import Consumer
from raftlog.config import Semantics
from raftlog.errors import RaftlogError
from simulator.checks.delivery_rules import AT_LEAST_ONCE, AT_MOST_ONCE
from simulator.checks.history import History
from simulator.workloads.pipeline_profile import PipelineProfile

GROUPS: Final = (AT_LEAST_ONCE, AT_MOST_ONCE)
"""The groups are named after their guarantees."""
ABANDONED: Final = "visitors"
"""A group whose only member commits once and never returns."""
LEAVE_CHANCE: Final = 0.03
WORK_CHANCE: Final = 0.3
"""Probability that processing a record takes time, so that faults can happen before the commit."""


class OffsetCommitter:
    """One member of a group that commits offsets without transactions.

    Args:
        group: one of ``GROUPS``.
        topic: the topic that it consumes.
        profile: the pipeline's profile.
        history: where it records what it processed.
        rng: decides what it does.
        counts: counts what it did.
        joined: called with each new consumer.
        failed: called with each error.
        committing: a context manager around each commit.
    """

    def __init__(
        self,
        group: Semantics,
        topic: str,
        profile: PipelineProfile,
        history: History,
        rng: Random,
        counts: Counter[str],
        *,
        joined: Callable[[Consumer], None],
        failed: Callable[[RaftlogError], None],
        committing: Callable[[], AbstractContextManager[None]],
    ) -> None:
        self._group = group
        self._topic = topic
        self._profile = profile
        self._history = history
        self._random = rng
        self._counts = counts
        self._joined = joined
        self._failed = failed
        self._committing = committing
        history.promises[group] = group

    async def work(self, log: aio.Log) -> None:
        """Consume until the client is killed; now and then leave the group and join it again."""
        rng, profile = self._random, self._profile
        while True:
            try:
                async with log.consumer(
                    self._topic,
                    group=self._group,
                    semantics=self._group,
                    isolation="read_committed",
                    session_timeout_ms=profile.session_timeout_ms,
                    rebalance_timeout_ms=profile.rebalance_timeout_ms,
                    fetch_wait_ms=100,
                ) as consumer:
                    self._joined(consumer)
                    while rng.random() > LEAVE_CHANCE:
                        await self._take(consumer)
            except RaftlogError as error:
                self._failed(error)
                await asyncio.sleep(rng.uniform(0.05, 1.0))

    async def _take(self, consumer: Consumer) -> None:
        rng = self._random
        for record in await consumer.poll(0.5, rng.randint(1, 8)):
            place = f"{record.topic}/{record.partition}"
            self._counts[f"records processed {self._group}"] += 1
            self._history.processed.append((self._group, place, record.offset, bytes(record.value)))
            if rng.random() < WORK_CHANCE:
                await asyncio.sleep(rng.choice([0.01, 0.1, 1.0]))
        if self._group == AT_LEAST_ONCE:
            await self._commit(consumer)

    async def _commit(self, consumer: Consumer) -> None:
        with self._committing():
            await consumer.commit(timeout=self._random.choice([0.5, 5.0]))


async def visit(log: aio.Log, topic: str) -> None:
    """Join the abandoned group, commit an offset, and never come back."""
    async with log.consumer(topic, group=ABANDONED) as consumer:
        while not await consumer.assignment():
            await consumer.poll(0.1)
        await consumer.commit(dict.fromkeys(await consumer.assignment(), 0))
    await log.close()


def is_forgotten(replicas: list[GroupReplica]) -> bool:
    """Return whether the abandoned group has been removed from every coordinator."""
    return not any(
        ABANDONED in replica.machine.groups or ABANDONED in replica.machine.offsets for replica in replicas
    )
