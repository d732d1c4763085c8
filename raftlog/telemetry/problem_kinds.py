"""Lists every kind of problem that the health check reports, and the alert rule that covers it.

To add a kind, add a line to :data:`PROBLEM_KINDS`, and run ``python -m tools.reference``. The metric
``raftlog_health_problems`` then has a series for the kind, and the general rule fires for it.
"""

from typing import Final, NamedTuple

GENERAL_ALERT: Final = "RaftlogHealthProblem"
"""The Prometheus alert in ``deploy/grafana/alerts.yaml`` that fires for every kind of health problem that has
no more specific alert.
"""


class ProblemKind(NamedTuple):
    """Describes one kind of problem that the health check can report in ``Problem.kind``."""

    meaning: str
    """A sentence that explains this kind of problem in the reference documentation."""
    alerts: tuple[str, ...] = ()
    """The specific Prometheus alerts that fire for this kind of problem. If there are any, the general health
    alert ignores the problem, so that one fault does not page the operator twice.
    """


_OFFLINE: Final = ("RaftlogPartitionOffline",)

PROBLEM_KINDS: Final = {
    # Problems with brokers, disks and replicas.
    "metadata": ProblemKind("The cluster's metadata has no leader.", _OFFLINE),
    "power": ProblemKind("A partition has had no leader since a power failure.", _OFFLINE),
    "damaged": ProblemKind("No replica of a partition can run.", ("RaftlogReplicasOutOfService", *_OFFLINE)),
    "unwritable": ProblemKind("A partition has no leader for another reason.", _OFFLINE),
    "disk": ProblemKind("A disk is full or has failed.", ("RaftlogStorageFault",)),
    "room": ProblemKind("A disk is nearly full.", ("RaftlogDiskNearlyFull",)),
    "filling": ProblemKind("A disk will soon be full.", ("RaftlogDiskFillingUp",)),
    "awaiting_room": ProblemKind("A repair or a drain is waiting, because no broker has room for a replica."),
    "reads": ProblemKind("A broker's reads hang, or it is short of file descriptors or memory."),
    "scrub": ProblemKind("A broker has not checked all data on its disk for a week."),
    "repair": ProblemKind(
        "Some records can only be on brokers that are down, or on disks or in an archive that fail."
    ),
    "unreachable": ProblemKind("A broker is running, but the machine of the health check cannot reach it."),
    "missing": ProblemKind(
        "All replicas of a partition have lost some records, or a user has given them up."
    ),
    "lost": ProblemKind("A broker does not respond.", ("RaftlogBrokerLost",)),
    "drain": ProblemKind("No broker can take the replicas of a draining broker."),
    "behind": ProblemKind("A partition is under-replicated.", ("RaftlogUnderReplicated",)),
    "placement": ProblemKind("Losing one node would leave a partition without a majority."),
    "controller": ProblemKind("The metadata actor is silent.", ("RaftlogControllerDown",)),
    "background": ProblemKind(
        "An unexpected exception has stopped or interrupted a broker's background work."
    ),
    "certificate": ProblemKind("A broker's certificate has expired, or expires soon."),
    "client_certificate": ProblemKind("A Kafka client's certificate has expired, or expires soon."),
    "archive": ProblemKind("The archive is behind, loses objects, cannot be written or was taken over."),
    "former_data": ProblemKind("The disks of an earlier cluster have records that this cluster lacks."),
    "removed_folder": ProblemKind("A removed broker's folder is still on its disk, and is never cleaned up."),
    "restore": ProblemKind("A topic is incomplete, because its restore is running or was interrupted."),
    "volumes": ProblemKind("A partition is approaching the limit on its archived volumes."),
    "transaction": ProblemKind("A transaction is overdue, or has held back committed records for a minute."),
    "once": ProblemKind("The ids of `log.once` have reached 80 % of their limit."),
    # Problems that may cause wrong results.
    "skipped": ProblemKind("Records were deleted before a processor or a queue had processed them."),
    "table": ProblemKind("A write to a table may have stored wrong values."),
    "tombstones": ProblemKind("A reader may miss tombstones, and keep deleted rows."),
    "ids": ProblemKind("A queue forgets task ids early."),
    "partitioner": ProblemKind("Producers send the same key to different partitions."),
    "keys": ProblemKind("Equal keys do not meet in a window, a join or a function with state."),
    "unmatched": ProblemKind("A join has never matched, or an optional field has never had a value."),
    "late": ProblemKind("Many of a processor's recent records were late.", ("RaftlogLateRecords",)),
    # Problems with users' programs, such as deployments and processors.
    "deployment": ProblemKind(
        "A deployment is down or stalled, has failed, is held or is not supervised.",
        ("RaftlogDeploymentDown", "RaftlogDeploymentSupervisorDown"),
    ),
    "processor": ProblemKind(
        "A processor is waiting out failures, or is stuck in a call.",
        ("RaftlogProcessorWaiting", "RaftlogProcessorStuck"),
    ),
    "stalled": ProblemKind("A group has stopped making progress.", ("RaftlogGroupStalled",)),
    "watermark": ProblemKind("A processor's watermark is waiting for a quiet partition."),
    "lag": ProblemKind("A group is far behind.", ("RaftlogGroupBehind",)),
    "backlog": ProblemKind("Records have been waiting between two stages of a pipeline."),
    "table_history": ProblemKind("A table has so many versions that a pipeline's writes are slow."),
    "queue": ProblemKind(
        "A queue has no workers or a failing one, holds back new tasks, or is not protected from retention."
    ),
    "dead": ProblemKind("A queue or a processor has dead letters.", ("RaftlogDeadLetters",)),
}
