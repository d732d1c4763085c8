"""Assigns each name of the blocking API to a page of the reference."""

from __future__ import annotations

from typing import Final, NamedTuple


class Subject(NamedTuple):
    """One page of the blocking API's reference."""

    title: str
    summary: str
    """Completes the sentence "This page describes …"."""
    names: str
    """The page's functions, classes, modules and methods of ``Log``, in order and separated by spaces."""


SUBJECTS: Final = {
    "api-cluster.md": Subject(
        "API for clusters",
        "how to start a cluster, connect to it, check it and stop it",
        """start connect shutdown health console Log Log.name Log.cluster_id Log.bootstrap Log.transport
        Log.kafka_servers Log.close Log.closed Log.describe_cluster Log.drain Log.accept_loss Log.acknowledge
        Log.upgrade ClusterDescription BrokerDescription Health Problem PendingLoss LossDescription""",
    ),
    "api-records.md": Subject(
        "API for producers and consumers",
        "how to write and read records, with transactions, serializers and lookup tables",
        """Log.producer Log.once Log.consumer Log.table Producer Delivery BatchDelivery Transaction
        OnceTransaction Consumer Table
        Record RecordMetadata BatchRange TopicPartition serde""",
    ),
    "api-processing.md": Subject(
        "API for processors and deployments",
        "`log.process`, and the deployments that keep programs running",
        "Log.process Log.stop_processors Log.mirror "
        "Processing ProcessStats Output RetryLater deploy deployments ready Deployment",
    ),
    "api-state.md": Subject(
        "API for state, windows and joins",
        "keyed state, event time, regrouping, windows, aggregates and joins",
        "State KeyState Log.state EventTime regroup Regrouped windows agg joins",
    ),
    "api-queues.md": Subject(
        "API for queues",
        "task queues, dead letters, schedules and resumable runs",
        """Log.queue Queue Task TaskStatus Log.tasks Log.describe_task Log.retry_task Log.remove_task
        TaskDetails Log.describe_queues Log.describe_queue Log.reset_queue Log.delete_queue QueueDescription
        QueuePartitionDescription Log.dead_letters Log.describe_dead_letter Log.retry_dead_letters
        Log.remove_dead_letters DeadLetter LetterOutcome Log.set_schedule Log.describe_schedules
        Log.run_schedule Log.delete_schedule ScheduleDescription Log.run Run""",
    ),
    "api-data.md": Subject(
        "API for Ray Data",
        "how Ray Data reads and writes topics, and loads them into Iceberg, Delta Lake and Parquet",
        """read_topic offsets_of write_topic stream write_iceberg write_delta write_parquet parquet_files
        WriteResult schemas""",
    ),
    "api-admin.md": Subject(
        "API for administration",
        "how to manage topics, consumer groups, transactions, users, ACLs and quotas",
        """Log.create_topic Log.topics Log.describe_topic Log.delete_topic Log.add_partitions
        Log.set_replication Log.alter_topic Log.delete_records TopicDescription PartitionDescription
        Log.groups Log.describe_group Log.delete_group Log.commit_offsets Log.reset_offsets GroupDescription
        GroupOffsetDescription MemberDescription ProcessorDescription WorkerDescription DeadLetterCount
        EventTimeDescription WatermarkDescription Log.transactions Log.describe_transaction
        Log.abort_transaction Log.open_transactions Log.abort_hanging_transaction TransactionDescription
        OpenTransaction Log.describe_security Log.alter_security Log.add_user Log.set_password
        Log.remove_user Log.allow Log.deny Log.remove_acls Log.set_quota SecurityDescription
        QuotaDescription ClientCertificateDescription""",
    ),
    "api-backups.md": Subject(
        "API for restore points",
        "how to keep restore points, and how to restore a topic, a group or a cluster from one",
        """Log.describe_points Log.points Log.find_point Log.keep_points Log.mark_point Log.unmark_point
        Log.expire_points Log.restore_topic Log.rewind_group RestoredTopic RewoundGroup backups""",
    ),
}


def place_of(title: str) -> tuple[str, int]:
    """Return the page for a name such as "raftlog.agg.sum" or "Log.queue", and its position on that page."""
    name = title.split(".")[1] if title.startswith("raftlog.") else title
    for page, subject in SUBJECTS.items():
        if name in subject.names.split():
            return page, subject.names.split().index(name)
    raise LookupError(f"{title} is on no page of the reference: add {name!r} to SUBJECTS in {__file__}")
