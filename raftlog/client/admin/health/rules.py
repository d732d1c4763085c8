"""Lists all health rules, and applies them to the descriptions of a cluster."""

from collections.abc import Iterable, Sequence
from typing import Final

from raftlog.client.admin.descriptions import (
    ClusterDescription,
    DeadLetterCount,
    GroupDescription,
    TopicDescription,
)
from raftlog.client.admin.health import (
    archive,
    brokers,
    deployments,
    disks,
    groups,
    partitions,
    queues,
    tls,
    topics,
    wrong_results,
)
from raftlog.client.admin.health.report import Health, Problem
from raftlog.client.admin.health.summary import summarize
from raftlog.client.admin.health.survey import LAG_MAX, Rule, Survey
from raftlog.client.admin.queues import QueueDescription

RULES: Final[tuple[Rule, ...]] = (
    partitions.leaderless_metadata,
    partitions.power_losses,
    partitions.damaged_partitions,
    partitions.leaderless_partitions,
    disks.full_or_failed_disks,
    disks.full_majorities,
    brokers.unreachable_brokers,
    disks.failing_reads,
    disks.overdue_scrubs,
    partitions.blocked_repairs,
    partitions.missing_records,
    disks.former_data,
    brokers.silent_controller,
    brokers.background_failures,
    disks.copies_awaiting_room,
    brokers.unresponsive_brokers,
    brokers.stuck_drains,
    partitions.lagging_replicas,
    tls.broker_certificates,
    tls.client_certificates,
    archive.archive_faults,
    topics.incomplete_topics,
    archive.long_volume_lists,
    topics.blocking_transactions,
    topics.many_once_ids,
    wrong_results.stored_losses,
    wrong_results.unstored_skipped_records,
    wrong_results.unstored_table_findings,
    wrong_results.long_table_histories,
    wrong_results.unmatched_inputs,
    wrong_results.expiring_tombstones,
    wrong_results.forgotten_task_ids,
    deployments.troubled_deployments,
    groups.stalled_groups,
    groups.stalled_watermarks,
    groups.late_records,
    groups.scattered_keys,
    groups.backlogs,
    groups.lagging_groups,
    queues.blocked_queues,
    queues.failing_tasks,
    topics.unprotected_queues,
    topics.mixed_partitioners,
    queues.dead_letters,
    disks.removed_folders,
    # A cluster of two nodes always fails the following rule. The rule comes last, so that the one-line health
    # summary shows any other problem in preference.
    brokers.single_node_risks,
)
"""All health rules. Problems of equal severity are reported in this order, and the one-line health summary
describes the first problem.
"""


def judge(
    cluster: ClusterDescription,
    topics: Sequence[TopicDescription],
    groups: Iterable[GroupDescription] = (),
    lag_max: int = LAG_MAX,
    queues: Iterable[QueueDescription] = (),
    dead_letters: Iterable[DeadLetterCount] | None = None,
    deployments: Iterable[Problem] = (),
) -> Health:
    """Evaluate the health of a cluster from its descriptions.

    Args:
        cluster: The result of ``log.describe_cluster()``.
        topics: The result of ``log.describe_topic(name)`` for each topic.
        groups: The result of ``log.describe_group(name)`` for each group.
        lag_max: The largest lag of a group, in records, that is not reported as a problem.
        queues: The result of ``log.describe_queues()``.
        dead_letters: The dead letters of all groups. The default is those that ``groups`` list.
        deployments: The result of :func:`check_deployments`.
    """
    groups = list(groups)
    if dead_letters is None:
        dead_letters = [count for group in groups for count in group.dead_letters or ()]
    survey = Survey(
        cluster=cluster,
        topics=topics,
        groups=groups,
        queues=list(queues),
        dead_letters=list(dead_letters),
        deployments=list(deployments),
        lag_max=lag_max,
    )

    problems = [problem for rule in RULES for problem in rule(survey)]
    # Failing problems come first. The sort is stable, so the order of the rules decides among equals.
    problems.sort(key=lambda problem: problem.severity != "failing")
    if problems:
        return Health(problems, summarize(problems, cluster, survey.all_topics))
    return Health(problems)
