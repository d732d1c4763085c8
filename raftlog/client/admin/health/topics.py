"""Health rules for topics that are blocked, or whose clients are set up wrongly."""

from collections.abc import Iterator
from typing import Final

from raftlog.client.admin.health.report import Problem
from raftlog.client.admin.health.survey import Survey
from raftlog.util.units import format_rounded_duration
from raftlog.util.visible import visible

HELD_BACK_MAX_S: Final = 60
"""A transaction is reported once it has held back committed records for longer than this. It equals the
default ``transaction_timeout_ms``, which is not imported because that would slow down every command.
"""
_ONCE_IDS_WARNING_SHARE: Final = 0.8


def incomplete_topics(survey: Survey) -> Iterator[Problem]:
    """Report topics whose restore has not finished."""
    for topic in survey.topics:
        if topic.restoring is not None:
            yield Problem(
                "restore",
                "attention",
                f"topic {topic.name} is incomplete, and cannot be used until its restore has finished",
                f"if the restore was interrupted, run {visible(topic.restoring)}",
            )


def blocking_transactions(survey: Survey) -> Iterator[Problem]:
    """Report topics in which a transaction is still open long after its timeout, or has held back committed
    records for longer than the default timeout.

    If a batch arrives after its partition has forgotten the producer, the batch opens a *hanging*
    transaction, which no coordinator will end. The lag rules notice neither case, because records behind an
    open transaction do not count as lag.
    """
    for topic in survey.topics:
        listing = survey.command("raftlog transactions list", topic=topic.name)
        if any(partition.has_overdue_transaction for partition in topic.partitions):
            yield Problem(
                "transaction",
                "attention",
                f"a transaction in topic {visible(topic.name)} is still open long after its timeout, and "
                "consumers cannot read past it",
                f"find it with {listing}, and pass its --topic, --partition, --producer-id and --epoch to "
                f"{survey.command('raftlog transactions abort')}",
            )
        elif blocked := [
            partition for partition in topic.partitions if partition.held_back_s > HELD_BACK_MAX_S
        ]:
            longest_s = max(partition.held_back_s for partition in blocked)
            yield Problem(
                "transaction",
                "attention",
                f"an open transaction in topic {visible(topic.name)} has held back committed records for "
                f"{format_rounded_duration(longest_s)}, so consumers cannot "
                f"read {sum(partition.held_back for partition in blocked):,} offsets",
                f"find it with {listing}; let its producer commit more often or, if that has died, pass the "
                f"transactional id to {survey.command('raftlog transactions abort')}",
            )


def many_once_ids(survey: Survey) -> Iterator[Problem]:
    """Report that the ids of ``log.once`` are near their limit. The fullest coordinator decides, because each
    rejects new ids when its own share is used up.
    """
    limited = [
        partition
        for topic in survey.cluster.internal
        for partition in topic.partitions
        if partition.once_ids_max
    ]
    share = max((partition.once_ids / partition.once_ids_max for partition in limited), default=0.0)
    if share >= _ONCE_IDS_WARNING_SHARE:
        total = sum(partition.once_ids for partition in limited)
        yield Problem(
            "once",
            "attention",
            f"the cluster remembers {total:,} ids of log.once, and its "
            f"fullest coordinator is at {int(share * 100)} % of its limit, at which new ids are rejected",
            "send more records in each block, or start the brokers with a higher once_ids_max. A shorter "
            "once_id_expiry_ms also makes room, but a retry that comes later than that writes its records "
            "again",
        )


def mixed_partitioners(survey: Survey) -> Iterator[Problem]:
    """Report topics whose producers send the same key to different partitions."""
    for topic in sorted({name for broker in survey.cluster.brokers for name in broker.mixed_partitioners}):
        yield Problem(
            "partitioner",
            "attention",
            f"some producers of topic {visible(topic)} hash keys with CRC-32 and others with murmur2, so the "
            "records of a key go to two partitions",
            "set partitioner=murmur2_random in librdkafka's producers, or partitioner=consistent_random in "
            "raftlog's",
        )


def unprotected_queues(survey: Survey) -> Iterator[Problem]:
    """Report queues whose unfinished tasks retention can delete, because their users may only read the topic.

    Queues without stored settings are left out, because Kafka's share groups are meant to work that way.
    """
    expiring = {
        topic.name
        for topic in survey.topics
        if "delete" in topic.config.get("cleanup_policy", "delete")
        and any(topic.config.get(name) is not None for name in ("retention_ms", "retention_bytes"))
    }

    for queue in survey.queues:
        # ``keeps`` is true if the queue protects its unfinished tasks from retention.
        if not queue.keeps and queue.settings is not None and queue.topic in expiring:
            yield Problem(
                "queue",
                "attention",
                f"retention can delete unfinished tasks of queue {visible(queue.topic)} of group "
                f"{visible(queue.group)}, because its workers may only read the topic",
                "call queue.create() as a user who may both read and write the topic, and may read the group",
            )
