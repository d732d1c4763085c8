"""Summarises the problems of a cluster in one sentence."""

from collections.abc import Callable, Sequence
from typing import Final

from raftlog.client.admin.descriptions import ClusterDescription, PartitionDescription, TopicDescription
from raftlog.client.admin.health.brokers import lost_brokers
from raftlog.client.admin.health.disks import FREE_SPACE_ADVICE, find_full_majorities, is_nearly_full
from raftlog.client.admin.health.partitions import recovery_advice
from raftlog.client.admin.health.phrases import (
    brokers_phrase,
    counted,
    is_or_are,
    nodes_phrase,
    unresponsive_phrase,
)
from raftlog.client.admin.health.report import Problem
from raftlog.util.commands import shell_command

_UNRESPONSIVE_BROKER_KINDS: Final = ("metadata", "unwritable", "lost", "behind")
"""The values of ``Problem.kind`` that can be caused by brokers that do not respond."""


def summarize(
    problems: Sequence[Problem], cluster: ClusterDescription, topics: Sequence[TopicDescription]
) -> str:
    """Summarise the problems in one sentence.

    The sentence names the cause of the most severe problem and how much it affects. Problems with other
    causes are only counted.
    """
    kind = problems[0].kind
    if kind in _UNRESPONSIVE_BROKER_KINDS:
        same = [problem for problem in problems if problem.kind in _UNRESPONSIVE_BROKER_KINDS]
        text = str(same[0]) if len(same) == 1 else _summarize_missing_brokers(same, cluster, topics)
    elif kind in ("disk", "room"):
        same = [problem for problem in problems if problem.kind == kind]
        text = str(same[0]) if len(same) == 1 else _summarize_several_disks(same, cluster, topics)
    else:
        same = [problems[0]]
        text = str(same[0])

    others = len(problems) - len(same)
    return f"{text}; {counted(others, 'more problem')}" if others else text


def _summarize_missing_brokers(
    problems: Sequence[Problem], cluster: ClusterDescription, topics: Sequence[TopicDescription]
) -> str:
    """Summarise the problems that unresponsive brokers cause: what cannot be written, or else what is
    under-replicated, and what to do. ``problems`` begins with the most severe one.
    """
    lost = lost_brokers(cluster)
    cause = f"{unresponsive_phrase(lost)}, so " if lost else ""

    if problems[0].severity == "failing":
        leaderless, count = _count_partitions(cluster, topics, lambda partition: partition.leader is None)
        stuck = [leaderless] if count else []
        if problems[0].kind == "metadata":
            stuck.append("the metadata")
        start = shell_command("raftlog start", cluster=cluster.name)
        if lost:
            do = f"start {nodes_phrase(lost)}, then {start}, {recovery_advice(cluster)}"
        else:
            do = problems[0].do
        return f"{cause}{' and '.join(stuck)} cannot be written: {do}"

    behind, count = _count_partitions(cluster, topics, lambda partition: bool(partition.lagging))
    return f"{cause}{behind} {is_or_are(count)} under-replicated: {problems[0].do}"


def _count_partitions(
    cluster: ClusterDescription,
    topics: Sequence[TopicDescription],
    matches: Callable[[PartitionDescription], bool],
) -> tuple[str, int]:
    """Count the partitions for which ``matches`` returns True, and return (a phrase for a message, the
    count).

    The phrase counts the partitions of internal topics separately, because they do not appear in topic
    listings.
    """
    total = sum(matches(partition) for topic in topics for partition in topic.partitions)
    internal = sum(matches(partition) for topic in cluster.internal for partition in topic.partitions)
    if 0 < internal == total:
        return counted(internal, "internal partition"), total
    more = f" (and {counted(internal, 'internal partition')})" if internal else ""
    return counted(total - internal, "partition") + more, total - internal


def _summarize_several_disks(
    problems: Sequence[Problem], cluster: ClusterDescription, topics: Sequence[TopicDescription]
) -> str:
    """Summarise a problem that several brokers' disks have. ``problems`` begins with the most severe one."""
    if problems[0].kind == "room":
        return _summarize_nearly_full_disks(cluster)

    faulty = {broker.id: broker.storage_fault for broker in cluster.brokers if broker.storage_fault}
    are_full = all(broker.is_disk_full for broker in cluster.brokers if broker.id in faulty)
    unwritable_count = sum(partition.leader in faulty for topic in topics for partition in topic.partitions)
    user_topics = [topic for topic in topics if topic not in cluster.internal]
    unwritable_count += len(find_full_majorities(cluster.brokers, user_topics))
    if len(faulty) == 1:
        what = f"the disk of {brokers_phrase(list(faulty))} {'is full' if are_full else 'cannot be written'}"
    else:
        what = (
            f"the disks of {brokers_phrase(list(faulty))} {'are full' if are_full else 'cannot be written'}"
        )
    if unwritable_count:
        what += f", and {counted(unwritable_count, 'partition')} cannot be written"
    return f"{what}: {problems[0].do if are_full else 'check these disks'}"


def _summarize_nearly_full_disks(cluster: ClusterDescription) -> str:
    low = [
        broker.id
        for broker in cluster.brokers
        if not broker.storage_fault and is_nearly_full(broker.free_bytes)
    ]
    return f"the disks of {brokers_phrase(low)} are nearly full: {FREE_SPACE_ADVICE}"
