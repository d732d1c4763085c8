"""Fetches the descriptions that the health rules need from a running cluster."""

import asyncio
import contextlib
from collections.abc import Sequence
from typing import NamedTuple

from raftlog.client.admin.dead_letter_counts import count_dead_letters
from raftlog.client.admin.descriptions import (
    ClusterDescription,
    DeadLetterCount,
    GroupDescription,
    TopicDescription,
)
from raftlog.client.admin.group_status import with_all_statuses
from raftlog.client.admin.groups import CONCURRENT_GROUPS_MAX, GroupAdmin, OutageGroupAdmin
from raftlog.client.admin.health.deployments import find_deployment_problems
from raftlog.client.admin.health.report import Health, Problem
from raftlog.client.admin.health.rules import judge
from raftlog.client.admin.health.survey import LAG_MAX
from raftlog.client.admin.queues import QueueAdmin, QueueDescription
from raftlog.client.admin.topics import Admin
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.process_client import HasProcessClient
from raftlog.errors import RaftlogError


def check(log: HasProcessClient, lag_max: int = LAG_MAX, timeout: float = 10.0) -> Health:
    """Fetch the descriptions of a cluster and evaluate its health. See :func:`raftlog.health`."""
    cluster, topics = look_at(log, timeout)
    groups, queues, dead_letters = readers_of(log, cluster, timeout)
    deployments = check_deployments(log, cluster, topics, timeout)
    return judge(
        cluster,
        topics,
        groups,
        lag_max=lag_max,
        queues=queues,
        dead_letters=dead_letters,
        deployments=deployments,
    )


def check_deployments(
    log: HasProcessClient, cluster: ClusterDescription, topics: Sequence[TopicDescription], timeout: float
) -> list[Problem]:
    """Return the problems of the cluster's deployments, given its current description."""
    if cluster.metadata is not None and cluster.metadata.leader is None:
        return []  # the supervisor would only wait for the metadata, which is reported as the cause
    return find_deployment_problems(log._connected().cluster.bootstrap, topics, timeout)


def look_at(log: HasProcessClient, timeout: float) -> tuple[ClusterDescription, list[TopicDescription]]:
    """Query all brokers, and return descriptions of the cluster and its topics.

    Brokers that do not respond in time are described as lost.

    Raises:
        ConnectionLost, RequestTimeout: No broker responds.
    """
    client = log._connected()
    return client.io.call(Admin(client.cluster).survey(timeout))


class Readers(NamedTuple):
    """Everything that reads from a cluster, and the records that it has failed to process."""

    groups: list[GroupDescription]
    queues: list[QueueDescription]
    dead_letters: list[DeadLetterCount]


def readers_of(log: HasProcessClient, cluster: ClusterDescription, timeout: float) -> Readers:
    """Describe the groups, queues and dead letters of the cluster, given its current description.

    Whatever a broker does not report in time is omitted. The health check reports that broker separately.
    """
    client = log._connected()
    groups: list[GroupDescription] = []
    if _has_coordinators(cluster):
        groups = client.io.call(_describe_groups(OutageGroupAdmin(client.cluster), timeout))
    return client.io.call(survey_readers(client.cluster, cluster, groups, timeout))


async def survey_readers(
    client: ClusterClient, cluster: ClusterDescription, groups: list[GroupDescription], timeout: float
) -> Readers:
    """Describe the queues and dead letters of the cluster, and add the status of each of ``groups``."""
    queues, letters = await asyncio.gather(
        QueueAdmin(client).survey(cluster, timeout), count_dead_letters(client, timeout)
    )
    if _has_coordinators(cluster):
        groups = await with_all_statuses(
            client, groups, queues=queues, dead_letter_survey=letters, timeout=timeout
        )
    return Readers(groups, queues, letters.counts)


def _has_coordinators(cluster: ClusterDescription) -> bool:
    """Return whether every partition of the internal topics has a leader that this client can reach."""
    absent = {None, *(broker.id for broker in cluster.brokers if broker.is_unreachable)}  # None is no leader.
    return all(partition.leader not in absent for topic in cluster.internal for partition in topic.partitions)


async def _describe_groups(groups: GroupAdmin, timeout: float) -> list[GroupDescription]:
    described: list[GroupDescription] = []
    slots = asyncio.Semaphore(CONCURRENT_GROUPS_MAX)

    async def describe(name: str) -> None:
        async with slots:
            try:
                described.append(await groups.describe_group(name))
            except RaftlogError:
                return  # the group was just deleted, or its coordinator's partition has no leader

    with contextlib.suppress(TimeoutError, RaftlogError):
        async with asyncio.timeout(timeout):
            await asyncio.gather(*map(describe, await groups.groups()))
    return sorted(described, key=lambda group: group.name)
