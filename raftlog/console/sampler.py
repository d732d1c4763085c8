"""Looks at the cluster again and again, once for all pages that are open."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final

from raftlog.client.admin.descriptions import Reader, readers_by_topic
from raftlog.client.admin.groups import GroupAdmin, Span
from raftlog.client.admin.health import Health, judge, unsaved_s
from raftlog.client.admin.queues import QueueAdmin, QueueDescription
from raftlog.client.admin.rates import Rates, broker_rates, partition_rates
from raftlog.client.admin.topics import Admin
from raftlog.client.extension import GROUPS_TOPIC, cluster_of
from raftlog.console.series import Series
from raftlog.errors import RaftlogError
from raftlog.record.task_records import REVIVE_ENDING

if TYPE_CHECKING:
    from raftlog import aio
    from raftlog.client.admin.descriptions import ClusterDescription, GroupDescription, TopicDescription

logger = logging.getLogger("raftlog.console")

INTERVAL_S: Final = 2.0
"""How often it looks while a page is open."""
FIRST_INTERVAL_S: Final = 0.5
"""How soon it looks for the second time: there are no rates before."""
IDLE_INTERVAL_S: Final = 30.0
"""How often it looks while none is, for the lag over the last hour."""
IDLE_AFTER_S: Final = 15.0
"""No page is open if none has asked for so long."""
PARTITIONS_PER_S: Final = 500
"""With more partitions it looks less often, because each one is work for the brokers: at most so many a
second."""
TIMEOUT_S: Final = 5.0
HOUR_S: Final = 3600.0
RECENT_S: Final = 900.0


@dataclass(frozen=True, eq=False)
class Sample:
    """The cluster at one moment.

    Args:
        at: seconds since the epoch.
        clock: the event loop's time.
        cluster, topics, groups, queues: as the brokers describe them, but for the queues that only note
            which dead letters were revived.
        health: what ``raftlog status`` says.
        brokers: broker id -> its rates since the sample before.
        records: (topic, partition) -> records per second since the sample before.
    """

    at: float
    clock: float
    cluster: ClusterDescription
    topics: dict[str, TopicDescription]
    groups: dict[str, GroupDescription]
    queues: list[QueueDescription]
    health: Health
    brokers: dict[int, Rates]
    records: dict[tuple[str, int], float]

    @cached_property
    def topic_rates(self) -> dict[str, float]:
        """Topic -> records per second."""
        rates: dict[str, float] = {}
        for (topic, _), rate in self.records.items():
            rates[topic] = rates.get(topic, 0.0) + rate
        return rates

    @cached_property
    def readers(self) -> dict[str, list[Reader]]:
        """Topic -> the groups that read it, first those that are furthest behind."""
        return readers_by_topic(self.groups.values())

    @cached_property
    def queues_by_topic(self) -> dict[str, list[QueueDescription]]:
        """Topic -> the queues that read it, first those with the most tasks."""
        found: dict[str, list[QueueDescription]] = {}
        for each in sorted(self.queues, key=lambda queue: -queue.size):
            found.setdefault(each.topic, []).append(each)
        return found


class Sampler:
    """Takes samples, and remembers how rates and lag have developed.

    Args:
        log: the cluster.
    """

    def __init__(self, log: aio.Log) -> None:
        self._log = log
        self.latest: Sample | None = None
        """The last sample; None: there is none yet."""
        self.trouble = ""
        """Why no broker answers now; empty if one does."""
        self.traffic: dict[str, Series] = {
            name: Series(RECENT_S) for name in ("records_in", "bytes_in", "bytes_out")
        }
        """Rates of the whole cluster."""
        self.records: dict[str, Series] = {}
        """Topic -> its records per second."""
        self.lag: dict[str, Series] = {}
        """Group -> how many records it is behind."""
        self.partition_lag: dict[tuple[str, str, int], Series] = {}
        """(group, topic, partition) -> how many records the group is behind there."""
        self.tasks: dict[tuple[str, str], Series] = {}
        """(topic, group) of a queue -> its tasks that are not finished."""
        self.unsaved = Series(RECENT_S)
        """Of how many seconds the archive lacks the records."""
        self._nothing_left: dict[Span, bool] = {}
        self._asked_at = 0.0
        self._wanted = asyncio.Event()
        self._looked = asyncio.Event()
        self._looking = asyncio.Lock()

    async def run(self) -> None:
        """Take samples until cancelled."""
        loop = asyncio.get_running_loop()
        while True:
            await self.look()
            await asyncio.sleep(self.pause_s)
            if loop.time() - self._asked_at > IDLE_AFTER_S:
                self._wanted.clear()
                try:
                    async with asyncio.timeout(IDLE_INTERVAL_S - INTERVAL_S):
                        await self._wanted.wait()
                except TimeoutError:
                    continue

    async def look(self) -> None:
        """Take a sample now, or note in ``trouble`` why that cannot be."""
        async with self._looking:
            try:
                await self._look()
            except RaftlogError as error:
                self.trouble = error.message
            except Exception as error:
                logger.exception("the console cannot look at the cluster")
                self.trouble = f"the console cannot look at the cluster ({type(error).__name__}: {error})"
            else:
                self.trouble = ""
        self._looked.set()

    @property
    def pause_s(self) -> float:
        """Seconds from one look to the next while a page is open."""
        if self.latest is None:
            return INTERVAL_S
        partitions = sum(len(topic.partitions) for topic in self.latest.topics.values())
        has_rates = bool(self.traffic["records_in"])
        return max(partitions / PARTITIONS_PER_S, INTERVAL_S if has_rates else FIRST_INTERVAL_S)

    async def sample(self) -> Sample | None:
        """Return the last sample, and keep looking often for a while. Waits for the first one; None: no
        broker has answered yet."""
        self._asked_at = asyncio.get_running_loop().time()
        self._wanted.set()
        if self.latest is None:
            await self._looked.wait()
        return self.latest

    async def _look(self) -> None:
        client = cluster_of(self._log)
        cluster, described = await Admin(client).survey(TIMEOUT_S)
        groups = await self._groups(GroupAdmin(client), cluster, described)
        queues = await QueueAdmin(client).survey(cluster, TIMEOUT_S)
        now, clock = time.time(), asyncio.get_running_loop().time()
        before = self.latest
        brokers: dict[int, Rates] = {}
        records: dict[tuple[str, int], float] = {}
        if before is not None and clock - before.clock < FIRST_INTERVAL_S / 2:  # too short for new rates
            brokers, records = before.brokers, before.records
        elif before is not None:
            seconds = clock - before.clock
            brokers = broker_rates(before.cluster, cluster, seconds)
            records = partition_rates(before.topics.values(), described, seconds)
        self.latest = Sample(
            now,
            clock,
            cluster,
            {topic.name: topic for topic in described},
            {group.name: group for group in groups},
            [each for each in queues if not each.group.endswith(REVIVE_ENDING)],
            judge(cluster, described, groups, queues=queues),
            brokers,
            records,
        )
        self._remember(self.latest)

    async def _groups(
        self, admin: GroupAdmin, cluster: ClusterDescription, topics: list[TopicDescription]
    ) -> list[GroupDescription]:
        """Describe all groups. Those of the last sample if a coordinator does not answer."""
        coordinators = next((each.partitions for each in cluster.internal if each.name == GROUPS_TOPIC), None)
        if coordinators is None:  # there was never a group, and to ask for one would create the topic
            return []
        if all(each.leader is not None for each in coordinators):
            with contextlib.suppress(RaftlogError, TimeoutError):
                async with asyncio.timeout(TIMEOUT_S):
                    return await admin.describe_all(topics, self._nothing_left)
        return [] if self.latest is None else list(self.latest.groups.values())

    def _remember(self, seen: Sample) -> None:
        if seen.brokers:
            for name, series in self.traffic.items():
                series.add(seen.at, sum(getattr(each, name) for each in seen.brokers.values()))
        elif seen.records:  # users who may not describe the cluster do not see the brokers' counters
            self.traffic["records_in"].add(seen.at, sum(seen.topic_rates.values()))
        for topic, rate in seen.topic_rates.items():
            _series(self.records, topic, RECENT_S).add(seen.at, rate)
        for group in seen.groups.values():
            _series(self.lag, group.name, HOUR_S).add(seen.at, group.lag)
            for each in group.offsets:
                key = (group.name, each.topic, each.partition)
                _series(self.partition_lag, key, HOUR_S).add(seen.at, each.lag)
        for queue in seen.queues:
            _series(self.tasks, (queue.topic, queue.group), HOUR_S).add(seen.at, queue.size)
        if (lacking_s := unsaved_s(seen.cluster)) is not None:
            self.unsaved.add(seen.at, lacking_s)
        _forget(self.records, seen.at - RECENT_S)
        for known in (self.lag, self.partition_lag, self.tasks):
            _forget(known, seen.at - HOUR_S)


def _series(known: dict[Any, Series], key: Any, span_s: float) -> Series:
    found = known.get(key)
    if found is None:
        found = known[key] = Series(span_s)
    return found


def _forget(known: dict[Any, Series], before: float) -> None:
    """Drop what was deleted long ago."""
    for key in [key for key, series in known.items() if series.last_at < before]:
        del known[key]
