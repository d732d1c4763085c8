"""Repeats the health check in the background, and turns its result into metrics.

The metadata actor runs the monitor, so every problem reaches Prometheus even if nobody runs ``raftlog
health``. A check sends a few requests to each broker and coordinator, and larger clusters are checked less
often.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from typing import Final

from raftlog.client.admin.descriptions import ClusterDescription, GroupDescription
from raftlog.client.admin.groups import GroupAdmin, Span
from raftlog.client.admin.health import Problem, judge, survey_readers
from raftlog.client.admin.topics import Admin
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.coordinators import GROUPS_TOPIC
from raftlog.errors import RaftlogError
from raftlog.telemetry import catalogue as c
from raftlog.telemetry.catalogue import Sample
from raftlog.telemetry.problem_kinds import PROBLEM_KINDS

log = logging.getLogger("raftlog.client")

INTERVAL_MIN_S: Final = 60.0
INTERVAL_MAX_S: Final = 240.0
"""The longest interval between two health checks. The Prometheus alert ``RaftlogHealthProblem`` waits longer
than this before it fires, so a single check never triggers it.
"""
_ITEMS_PER_S: Final = 100
"""Larger clusters are checked less often. The interval in seconds is the number of partitions and committed
offsets, divided by this constant.
"""
_STEP_TIMEOUT_S: Final = 25.0
_REQUEST_TIMEOUT_S: Final = 30.0
"""The timeout of each request of a health check. It is deliberately longer than ``_STEP_TIMEOUT_S``, so that
a slow response makes the whole check fail, instead of being silently left out of the result.
"""


class HealthMonitor:
    """Checks the health of one cluster until it is cancelled.

    Args:
        client: A client that only the monitor uses, because a request that times out closes its connection.
        deployment_problems: Returns the problems of the deployments.
    """

    def __init__(
        self, client: ClusterClient, deployment_problems: Callable[[], Awaitable[list[Problem]]]
    ) -> None:
        self._client = client
        self._deployment_problems = deployment_problems
        self._clock = asyncio.get_running_loop().time
        self._problem_counts: Counter[str] | None = None
        """The number of problems of each kind, or None before the first check."""
        self._is_failing = False
        self._completed_at = self._clock()
        self._interval_s = INTERVAL_MIN_S
        self._empty_span_cache: dict[Span, bool] = {}

    async def run(self) -> None:
        """Run health checks until cancelled. If a check fails, the previous result stays in place, and the
        metric for its age keeps growing.
        """
        while True:
            try:
                await self._check()
            except (RaftlogError, TimeoutError) as error:
                log.warning("the periodic health check has failed: %r", error)
            except Exception:
                # Catch everything, so that a bug in one health check does not end the periodic checks or stop
                # the controller.
                log.exception("the periodic health check has failed")
            await asyncio.sleep(self._interval_s)

    def samples(self) -> Iterator[Sample]:
        """Yield the metrics, without any I/O."""
        yield Sample(c.HEALTH_CHECK_AGE, (self._clock() - self._completed_at,))
        if self._problem_counts is not None:
            yield Sample(c.HEALTH_FAILING, (int(self._is_failing),))
            for kind in dict.fromkeys([*PROBLEM_KINDS, *self._problem_counts]):
                yield Sample(c.HEALTH_PROBLEMS, (self._problem_counts[kind],), (kind,))

    async def _check(self) -> None:
        """Run one health check, store its counts of problems for the metrics, and choose the next
        interval.
        """
        async with asyncio.timeout(_STEP_TIMEOUT_S):
            cluster, topics = await Admin(self._client).survey(_REQUEST_TIMEOUT_S)

        partitions = [partition for topic in (*topics, *cluster.internal) for partition in topic.partitions]
        if _lacks_internal_leader(cluster):
            # Consumer groups and data losses cannot be checked now. Keep the problems that earlier checks
            # found. Dropping them would resolve their alerts, only for the alerts to fire again later.
            health = judge(cluster, topics)
            # The union of two counters keeps the higher count of each kind.
            self._problem_counts = Counter(problem.kind for problem in health.problems) | (
                self._problem_counts or Counter()
            )
            self._is_failing = health.state == "failing"
            return

        groups: list[GroupDescription] = []
        # List the consumer groups only if the internal topic that stores groups exists. Otherwise the request
        # would create that topic as a side effect.
        if any(topic.name == GROUPS_TOPIC for topic in cluster.internal):
            async with asyncio.timeout(_STEP_TIMEOUT_S):
                groups = await GroupAdmin(self._client).describe_all(topics, self._empty_span_cache)
        async with asyncio.timeout(_STEP_TIMEOUT_S):
            groups, queues, letters = await survey_readers(self._client, cluster, groups, _REQUEST_TIMEOUT_S)
        deployments = await self._deployment_problems()

        health = judge(cluster, topics, groups, queues=queues, dead_letters=letters, deployments=deployments)
        self._problem_counts = Counter(problem.kind for problem in health.problems)
        self._completed_at = self._clock()
        self._is_failing = health.state == "failing"

        # A check costs the brokers work for each partition and committed offset, so check large clusters less
        # often.
        items = len(partitions) + sum(len(group.offsets) for group in groups)
        self._interval_s = min(max(items / _ITEMS_PER_S, INTERVAL_MIN_S), INTERVAL_MAX_S)


def _lacks_internal_leader(cluster: ClusterDescription) -> bool:
    """Return whether the metadata, or a partition of an internal topic, has no leader."""
    internal = [
        cluster.metadata,
        *(partition for topic in cluster.internal for partition in topic.partitions),
    ]
    return any(partition is None or partition.leader is None for partition in internal)
