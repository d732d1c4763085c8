"""Polls the state of the cluster periodically, and shares each sample between all open pages."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final

from raftlog.api.extension import GROUPS_TOPIC, cluster_of
from raftlog.client.admin.deployment_reader import CODE_TOPIC
from raftlog.client.admin.descriptions import DeadLetterCount, Reader, readers_by_topic
from raftlog.client.admin.groups import GroupAdmin, Span
from raftlog.client.admin.health import Health, Problem, judge, survey_readers, unsaved_s
from raftlog.client.admin.queues import QueueDescription
from raftlog.client.admin.rates import Rates, broker_rates, partition_rates
from raftlog.client.admin.stages import by_pipeline
from raftlog.client.admin.topics import Admin
from raftlog.client.admin.unknown import (
    cluster_without_brokers,
    group_without_coordinator,
    queue_without_leaders,
    topic_without_brokers,
    total_lag,
)
from raftlog.console.series import Series
from raftlog.errors import AuthenticationFailed, RaftlogError
from raftlog.model.task_records import DEAD_LETTER_GROUP_SUFFIX

if TYPE_CHECKING:
    from raftlog import aio
    from raftlog.client.admin.descriptions import ClusterDescription, GroupDescription, TopicDescription
    from raftlog.console.deployment_watcher import DeploymentWatcher

logger = logging.getLogger("raftlog.console")

INTERVAL_S: Final = 2.0
"""The polling interval while a page is open."""
FIRST_INTERVAL_S: Final = 0.5
"""The delay before the second poll. It is short because rates cannot be shown until there are two samples."""
IDLE_INTERVAL_S: Final = 30.0
"""The polling interval while no page is open. Polling continues so that the charts of consumer lag have a
history.
"""
IDLE_AFTER_S: Final = 15.0
"""The sampler assumes that no page is open after this many seconds without a request."""
PARTITIONS_PER_S: Final = 500
"""The maximum number of partitions to poll per second.

Each partition costs the brokers some work, so large clusters are polled less often.
"""
TIMEOUT_S: Final = 5.0
HOUR_S: Final = 3600.0
RECENT_S: Final = 900.0
TREND_WINDOW_S: Final = 60.0
"""The time window over which the trend of a group's lag is computed."""


@dataclass(frozen=True, eq=False)
class Sample:
    """The state of the cluster at one moment.

    Args:
        at: The time of the sample, in seconds since the epoch.
        clock: The time of the sample on the event loop's clock.
        cluster, topics, groups, queues: The descriptions that the brokers returned. ``queues`` omits the
            internal queues that only track which dead letters were revived.
        health: The cluster's health, as ``raftlog status`` reports it.
        brokers: Maps each broker id to the broker's rates since the previous sample.
        records: Maps (topic, partition) to the records written per second since the previous sample.
        dead_letters: The dead letters of all groups.
        has_coordinators: False if the groups could not be described. ``groups`` then has only the names from
            the previous sample.
        has_response: False if the poll has failed. The sample then has only the names from the previous one.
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
    dead_letters: list[DeadLetterCount] = field(default_factory=list)
    has_coordinators: bool = True
    has_response: bool = True

    @cached_property
    def unseen_topics(self) -> set[str]:
        """The topics in which no leader has responded, so that they may have queues which nobody reports."""
        return {
            name
            for name, topic in self.topics.items()
            if all(partition.records is None for partition in topic.partitions)
        }

    @cached_property
    def topic_rates(self) -> dict[str, float]:
        """The records written per second, for each topic whose partitions all have a rate."""
        return {
            name: sum(self.records[name, partition.index] for partition in topic.partitions)
            for name, topic in self.topics.items()
            if all((name, partition.index) in self.records for partition in topic.partitions)
        }

    @cached_property
    def pipelines(self) -> dict[str, list[GroupDescription]]:
        """Maps each group that is not a stage of another to itself, followed by the groups of its stages."""
        return {stages[0].name: stages for stages in by_pipeline(list(self.groups.values()))}

    def with_stages(self, group: GroupDescription) -> list[GroupDescription]:
        """Return the group, followed by the groups of its stages if it has any."""
        return self.pipelines.get(group.name, [group])

    @cached_property
    def readers(self) -> dict[str, list[Reader]]:
        """The groups that read each topic, sorted by lag in descending order."""
        return readers_by_topic(self.groups.values())

    @cached_property
    def queues_by_topic(self) -> dict[str, list[QueueDescription]]:
        """The queues that read each topic, sorted by their number of unfinished tasks in descending order."""
        by_topic: dict[str, list[QueueDescription]] = {}
        for queue in sorted(self.queues, key=lambda queue: -queue.size):
            by_topic.setdefault(queue.topic, []).append(queue)
        return by_topic


class Sampler:
    """Samples the state of the cluster, and keeps a history of rates and lag.

    Args:
        log: The cluster to sample.
        deployments: Supplies the problems of deployments, if the console may inspect them.
    """

    def __init__(self, log: aio.Log, deployments: DeploymentWatcher | None = None) -> None:
        self._log = log
        self._deployments = deployments
        self.latest: Sample | None = None
        """The most recent sample, or None until the first poll succeeds."""
        self.last_error = ""
        """The error message of the last poll, or an empty string if it succeeded."""
        self.is_login_rejected = False
        """Whether the last poll has failed because the brokers reject the console's login."""
        self.last_response_at: float | None = None
        """The time of the last successful poll, in seconds since the epoch."""
        self.traffic: dict[str, Series] = {
            name: Series(RECENT_S) for name in ("records_in", "bytes_in", "bytes_out")
        }
        """The history of the whole cluster's record and byte rates."""
        self.records: dict[str, Series] = {}
        """The history of records written per second, by topic."""
        self.lag: dict[str, Series] = {}
        """The history of each group's total lag, by group name."""
        self.recent_lag: dict[str, Series] = {}
        """Each group's total lag since it has been known in the same partitions, for the trend."""
        self.partition_lag_history: dict[tuple[str, str, int], Series] = {}
        """The history of each group's lag per partition, by (group, topic, partition)."""
        self.task_count_history: dict[tuple[str, str], Series] = {}
        """The history of each queue's number of unfinished tasks, by (topic, group)."""
        self.archive_lag = Series(RECENT_S)
        """The history of how many seconds the archive lags behind the acknowledged writes."""
        # This records which offset ranges hold no readable record, so that describing the groups need not
        # check them in every poll.
        self._empty_span_cache: dict[Span, bool] = {}
        self._last_request_at = 0.0
        self._page_opened = asyncio.Event()
        self._first_poll_done = asyncio.Event()
        self._poll_lock = asyncio.Lock()

    async def run(self) -> None:
        """Take samples until cancelled."""
        loop = asyncio.get_running_loop()
        while True:
            await self.poll()
            await asyncio.sleep(self.poll_interval_s)
            if loop.time() - self._last_request_at > IDLE_AFTER_S:
                self._page_opened.clear()
                try:
                    async with asyncio.timeout(IDLE_INTERVAL_S - INTERVAL_S):
                        await self._page_opened.wait()
                except TimeoutError:
                    continue

    async def poll(self) -> None:
        """Take a sample now. If that fails, store the error message in ``last_error``."""
        async with self._poll_lock:
            try:
                await self._take_sample()
            except Exception as error:
                if isinstance(error, RaftlogError):
                    self.last_error = error.message
                else:
                    logger.exception("the console failed to poll the cluster")
                    self.last_error = (
                        f"the console failed to poll the cluster ({type(error).__name__}: {error})"
                    )
                self.is_login_rejected = isinstance(error, AuthenticationFailed)
                self._forget_figures()
            else:
                self.last_error = ""
                self.is_login_rejected = False
                self.last_response_at = time.time()
        self._first_poll_done.set()

    def _forget_figures(self) -> None:
        """Replace the latest sample with one in which everything except the names is unknown."""
        previous = self.latest
        if previous is None or not previous.has_response:
            return
        self.recent_lag.clear()
        self.latest = Sample(
            at=previous.at,
            clock=previous.clock,
            cluster=cluster_without_brokers(previous.cluster),
            topics={name: topic_without_brokers(topic) for name, topic in previous.topics.items()},
            groups={name: group_without_coordinator(group) for name, group in previous.groups.items()},
            queues=list(map(queue_without_leaders, previous.queues)),
            health=previous.health,
            brokers={},
            records={},
            has_coordinators=False,
            has_response=False,
        )

    @property
    def poll_interval_s(self) -> float:
        """The number of seconds to wait between polls while a page is open."""
        if self.latest is None:
            return INTERVAL_S
        partitions = sum(len(topic.partitions) for topic in self.latest.topics.values())
        has_rates = bool(self.traffic["records_in"])
        return max(partitions / PARTITIONS_PER_S, INTERVAL_S if has_rates else FIRST_INTERVAL_S)

    async def sample(self) -> Sample | None:
        """Return the latest sample of the cluster's state. A call shows that a page is open, so the sampler
        polls more often for a while.

        Waits for the first poll to finish. Returns None if no poll has succeeded yet.
        """
        self._last_request_at = asyncio.get_running_loop().time()
        self._page_opened.set()
        if self.latest is None:
            await self._first_poll_done.wait()
        return self.latest

    async def _take_sample(self) -> None:
        """Poll the cluster, store the result in ``latest`` with the rates since the previous sample, and add
        it to the history.
        """
        client = cluster_of(self._log)
        cluster, described = await Admin(client).survey(TIMEOUT_S)
        listed = await self._groups(GroupAdmin(client), cluster, described)
        groups, queues, dead_letters = await survey_readers(client, cluster, listed or [], TIMEOUT_S)
        now = time.time()
        clock = asyncio.get_running_loop().time()
        deployments = await self._deployment_problems(cluster, described)

        previous = self.latest
        brokers: dict[int, Rates] = {}
        records: dict[tuple[str, int], float] = {}
        # The previous sample is too recent to compute meaningful rates, so reuse its rates.
        if previous is not None and clock - previous.clock < FIRST_INTERVAL_S / 2:
            brokers = previous.brokers
            records = previous.records
        elif previous is not None:
            seconds = clock - previous.clock
            brokers = broker_rates(previous.cluster, cluster, seconds)
            records = partition_rates(previous.topics.values(), described, seconds)

        sample = Sample(
            at=now,
            clock=clock,
            cluster=cluster,
            topics={topic.name: topic for topic in described},
            groups={group.name: group for group in groups},
            # Leave out the internal queues that only track which dead letters were retried.
            queues=[queue for queue in queues if not queue.group.endswith(DEAD_LETTER_GROUP_SUFFIX)],
            health=judge(
                cluster, described, groups, queues=queues, dead_letters=dead_letters, deployments=deployments
            ),
            brokers=brokers,
            records=records,
            dead_letters=dead_letters,
            has_coordinators=listed is not None,
        )
        self.latest = sample if previous is None else _with_unreported_readers(sample, previous)
        self._record_history(self.latest, previous)

    async def _deployment_problems(
        self, cluster: ClusterDescription, topics: list[TopicDescription]
    ) -> list[Problem]:
        # A cluster that has never had a deployment gives no reason to attach to Ray.
        if self._deployments is None or all(topic.name != CODE_TOPIC for topic in topics):
            return []
        if cluster.metadata is not None and cluster.metadata.leader is None:
            return []  # The supervisor would only wait for the metadata, which is reported as the cause.
        return await self._deployments.problems()

    async def _groups(
        self, admin: GroupAdmin, cluster: ClusterDescription, topics: list[TopicDescription]
    ) -> list[GroupDescription] | None:
        """Describe all groups, or return None if a coordinator does not respond."""
        coordinators = next(
            (topic.partitions for topic in cluster.internal if topic.name == GROUPS_TOPIC), None
        )
        # No group has ever existed, and listing groups would create their internal topic.
        if coordinators is None:
            return []
        if all(partition.leader is not None for partition in coordinators):
            with contextlib.suppress(RaftlogError, TimeoutError):
                async with asyncio.timeout(TIMEOUT_S):
                    return await admin.describe_all(topics, self._empty_span_cache)
        return None

    def _record_history(self, sample: Sample, previous: Sample | None) -> None:
        """Add a sample's rates and lags to the time series behind the charts, and drop the series that have
        ended.
        """
        self._record_traffic(sample)

        for topic, rate in sample.topic_rates.items():
            _series(self.records, topic, RECENT_S).add(sample.at, rate)
        for group in sample.groups.values():
            self._record_lag(group, sample, previous)
        for queue in sample.queues:
            if not queue.unavailable:
                _series(self.task_count_history, (queue.topic, queue.group), HOUR_S).add(
                    sample.at, queue.size
                )
        if (archive_lag_s := unsaved_s(sample.cluster)) is not None:
            self.archive_lag.add(sample.at, archive_lag_s)

        _drop_stale(self.records, sample.at - RECENT_S)
        for series_by_key in (self.lag, self.recent_lag, self.partition_lag_history, self.task_count_history):
            _drop_stale(series_by_key, sample.at - HOUR_S)

    def _record_lag(self, group: GroupDescription, sample: Sample, previous: Sample | None) -> None:
        """Add a group's lags to their series, as far as they are known."""
        for offset in group.offsets:
            if offset.lag is not None:
                key = (group.name, offset.topic, offset.partition)
                _series(self.partition_lag_history, key, HOUR_S).add(sample.at, offset.lag)

        lag = total_lag(sample.with_stages(group)).exact
        partitions = _partitions_read(sample, group.name)
        # The total jumps when a stage or a topic joins it, which is no trend.
        if lag is None or partitions != _partitions_read(previous, group.name):
            self.recent_lag.pop(group.name, None)
        if lag is not None and partitions:
            _series(self.lag, group.name, HOUR_S).add(sample.at, lag)
            _series(self.recent_lag, group.name, TREND_WINDOW_S).add(sample.at, lag)

    def _record_traffic(self, sample: Sample) -> None:
        """Add the whole cluster's rates to their time series, if the sample has any rates."""
        if sample.brokers:
            for name, series in self.traffic.items():
                series.add(sample.at, sum(getattr(rates, name) for rates in sample.brokers.values()))
        elif sample.records:
            # Users who may not describe the cluster cannot see the brokers' rates, so use the partitions'.
            self.traffic["records_in"].add(sample.at, sum(sample.records.values()))


def _with_unreported_readers(sample: Sample, previous: Sample) -> Sample:
    """Add the previous sample's groups and queues that are missing only because of an outage."""
    groups = sample.groups
    if not sample.has_coordinators:
        groups = {
            name: group_without_coordinator(group) for name, group in (previous.groups | groups).items()
        }
    reported = {(queue.topic, queue.group) for queue in sample.queues}
    unreported = [
        queue_without_leaders(queue)
        for queue in previous.queues
        if queue.topic in sample.unseen_topics and (queue.topic, queue.group) not in reported
    ]
    return replace(sample, groups=groups, queues=[*sample.queues, *unreported])


def _partitions_read(sample: Sample | None, group: str) -> int:
    """Return the number of partitions that a group and its stages read."""
    if sample is None or group not in sample.groups:
        return 0
    return sum(len(stage.offsets) for stage in sample.with_stages(sample.groups[group]))


def _series(known: dict[Any, Series], key: Any, span_s: float) -> Series:
    series = known.get(key)
    if series is None:
        series = known[key] = Series(span_s)
    return series


def _drop_stale(known: dict[Any, Series], before: float) -> None:
    """Drop the series that have had no new value since ``before``, such as those of deleted topics."""
    for key in [key for key, series in known.items() if series.last_at < before]:
        del known[key]
