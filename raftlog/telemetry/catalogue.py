"""The definitions of all metrics: name, kind, tags and description. No other metrics are exported.

Names follow Prometheus' conventions: ``raftlog_``, what is measured, its unit, and ``_total`` for counters.
Ray adds the prefix ``ray_``. All metrics have the tag ``cluster``, and broker metrics also have ``broker``.
Some have tags for topics, groups and partitions, as long as that does not create too many series (see
``series_limit.py``).
"""

from collections.abc import Sequence
from enum import Enum
from typing import Final, NamedTuple

AGGREGATED_TAG: Final = "*"
"""The tag value that replaces the name of a topic, group or partition when a metric has too many series. The
metric's value is then the sum over all of them or, for an age, the largest.
"""


class Kind(Enum):
    """The Prometheus type of a metric."""

    COUNTER = "counter"
    """A total that only increases while its process runs."""
    GAUGE = "gauge"
    """A current value that can go up and down."""
    HISTOGRAM = "histogram"
    """A distribution of individual observations, taken from a sample of all events."""


class Metric(NamedTuple):
    """The definition of one metric.

    Args:
        name: The Prometheus name, without Ray's prefix.
        kind: The metric's type.
        description: The help text that is shown with the metric.
        tags: The names of its tags, in addition to ``cluster`` and, for brokers, ``broker``.
        is_additive: Whether series that have to be merged are summed. Otherwise the largest value is used.
    """

    name: str
    kind: Kind
    description: str
    tags: tuple[str, ...] = ()
    is_additive: bool = True

    def merge(self, first: float, second: float) -> float:
        """Return the value of a series that replaces two others."""
        return first + second if self.is_additive else max(first, second)


class Sample(NamedTuple):
    """The current values of one series of a metric.

    Args:
        metric: The metric's definition.
        values: A single number for a counter or a gauge. For a histogram, the observations since the last
            sample.
        tags: The values of the metric's tags.
    """

    metric: Metric
    values: Sequence[float]
    tags: tuple[str, ...] = ()


LATENCY_BOUNDARIES_S: Final = (
    0.0001,
    0.00025,
    0.0005,
    0.001,
    0.0025,
    0.005,
    0.01,
    0.025,
    0.05,
    0.1,
    0.25,
    0.5,
    1.0,
    2.5,
    5.0,
    10.0,
)

# -- broker metrics: throughput ------------------------------------------------------------------------------

PRODUCED_RECORDS = Metric(
    "raftlog_produced_records_total", Kind.COUNTER, "Records appended by leaders on this broker.", ("topic",)
)
PRODUCED_BYTES = Metric(
    "raftlog_produced_bytes_total", Kind.COUNTER, "Bytes of record batches appended by leaders.", ("topic",)
)
FETCHED_BYTES = Metric(
    "raftlog_fetched_bytes_total", Kind.COUNTER, "Bytes of records sent to consumers.", ("topic",)
)
CONSUMED_RECORDS = Metric(
    "raftlog_group_consumed_records_total",
    Kind.COUNTER,
    "Records consumed by consumer groups, according to their committed offsets.",
    ("group", "topic"),
)
PRODUCED_BATCHES = Metric("raftlog_produced_batches_total", Kind.COUNTER, "Batches appended by leaders.")
FETCHES = Metric("raftlog_fetches_total", Kind.COUNTER, "Fetches answered.")
JOURNAL_SYNCS = Metric(
    "raftlog_journal_syncs_total", Kind.COUNTER, "Writes to the journal (WAL) that were synced."
)
REQUEST_ERRORS = Metric(
    "raftlog_request_errors_total",
    Kind.COUNTER,
    "Requests answered with an error, by error name. Busy means that the broker is overloaded.",
    ("error",),
)
REFUSALS = Metric(
    "raftlog_refusals_total",
    Kind.COUNTER,
    "User requests that were denied for lack of permission, by operation.",
    ("operation",),
)
FAILED_LOGINS = Metric("raftlog_failed_logins_total", Kind.COUNTER, "Failed user logins.")
THROTTLED = Metric(
    "raftlog_throttled_seconds_total",
    Kind.COUNTER,
    "Time for which connections were paused because their clients had exceeded their quotas.",
)
TRANSACTIONS = Metric(
    "raftlog_transactions_total",
    Kind.COUNTER,
    "Transactions begun, committed and aborted by coordinators on this broker.",
    ("outcome",),
)

# -- broker metrics: latency ---------------------------------------------------------------------------------

PRODUCE_SECONDS = Metric(
    "raftlog_produce_seconds",
    Kind.HISTOGRAM,
    "Time from a batch's append by the leader until it is committed (a sample).",
)
FETCH_SECONDS = Metric(
    "raftlog_fetch_seconds",
    Kind.HISTOGRAM,
    "Time from when a fetch has something to return until it is answered (a sample).",
)
SYNC_SECONDS = Metric(
    "raftlog_journal_sync_seconds", Kind.HISTOGRAM, "Time to write and sync the journal (WAL) (a sample)."
)
LOOP_DELAY = Metric(
    "raftlog_loop_delay_seconds",
    Kind.GAUGE,
    "The longest stall of the broker's event loop since the previous sample.",
)

# -- broker metrics: replicas --------------------------------------------------------------------------------

REPLICAS = Metric(
    "raftlog_replicas",
    Kind.GAUGE,
    "Topic replicas running on this broker. A draining broker also counts its metadata replica while that "
    "is a voter.",
)
LEADERS = Metric("raftlog_leaders", Kind.GAUGE, "Replicas on this broker that are leaders.")
UNDER_REPLICATED = Metric(
    "raftlog_under_replicated_partitions",
    Kind.GAUGE,
    "Partitions led by this broker that have too few up-to-date replicas.",
)
LEADERLESS = Metric(
    "raftlog_leaderless_replicas",
    Kind.GAUGE,
    "Replicas on this broker that have had no known leader for two consecutive samples.",
)
OUT_OF_SERVICE = Metric(
    "raftlog_out_of_service_replicas",
    Kind.GAUGE,
    "Replicas on this broker that are damaged, lost, halted or retired.",
)
ELECTIONS = Metric("raftlog_elections_won_total", Kind.COUNTER, "Elections won by replicas on this broker.")
LEADERSHIPS_LOST = Metric(
    "raftlog_leaderships_lost_total", Kind.COUNTER, "Times that replicas on this broker stopped leading."
)
REPAIRS = Metric("raftlog_repairs_total", Kind.COUNTER, "Damaged replicas that were repaired.")

# -- broker metrics: backlogs and storage --------------------------------------------------------------------

JOURNAL_BYTES = Metric("raftlog_journal_pending_bytes", Kind.GAUGE, "Bytes appended and not yet durable.")
JOURNAL_AGE = Metric(
    "raftlog_journal_pending_seconds",
    Kind.GAUGE,
    "How long the oldest pending append has waited for the disk, or 0 if none is pending.",
)
UNCOMMITTED = Metric(
    "raftlog_uncommitted_entries", Kind.GAUGE, "Uncommitted log entries of the leaders on this broker."
)
REQUEST_BYTES = Metric(
    "raftlog_request_bytes", Kind.GAUGE, "Bytes of requests that have not been answered yet."
)
WAITING_FETCHES = Metric("raftlog_waiting_fetches", Kind.GAUGE, "Fetches that are waiting for records.")
CONNECTIONS = Metric(
    "raftlog_connections",
    Kind.GAUGE,
    "Open connections, by the role of the peer that opened them.",
    ("role",),
)
OPEN_TRANSACTIONS = Metric(
    "raftlog_open_transactions", Kind.GAUGE, "Open transactions of coordinators on this broker."
)
GROUP_LAG = Metric(
    "raftlog_group_lag_records",
    Kind.GAUGE,
    "Offsets between a group's committed offset (or the log start, if it has none) and the end of the "
    "partition, including those of transaction markers. Absent while the partition has no leader.",
    ("group", "topic", "partition"),
)
OLDEST_UNREAD = Metric(
    "raftlog_group_oldest_unread_seconds",
    Kind.GAUGE,
    "Time since the oldest record that a group has not read was written, whatever its timestamp says.",
    ("group", "topic"),
    is_additive=False,
)
GROUP_STALLED = Metric(
    "raftlog_group_stalled_seconds",
    Kind.GAUGE,
    "How long unread records have waited in a partition without the group making progress there, by the "
    "presence of its readers: running, lost, stopped, finished or abandoned.",
    ("presence", "group"),
    is_additive=False,
)
PROCESSOR_STATE = Metric(
    "raftlog_processor_state_seconds",
    Kind.GAUGE,
    "How long a group's processor has been in its state: working, waiting (for failures to end), stuck (in "
    "a call), finished, stopped, failed or lost. Its earlier states have the value 0.",
    ("state", "group"),
    is_additive=False,
)
PROCESSOR_WORKERS = Metric(
    "raftlog_processor_workers",
    Kind.GAUGE,
    "Running workers of a group's processor, by state: working, waiting or stuck.",
    ("state", "group"),
)
PROCESSOR_ERROR = Metric(
    "raftlog_processor_last_error_seconds",
    Kind.GAUGE,
    "Time since the last error of a group's processor, by the exception's type. Earlier types have the "
    "value 0.",
    ("error", "group"),
    is_additive=False,
)
WATERMARK = Metric(
    "raftlog_processor_watermark_seconds",
    Kind.GAUGE,
    "The watermark of a partition of a processor with event time, in seconds since the epoch. It is 0 or "
    "missing until the partition has a watermark, and after a drain.",
    ("group", "partition"),
    is_additive=False,
)
RECENT_RECORDS = Metric(
    "raftlog_processor_recent_records",
    Kind.GAUGE,
    "Records that a processor with event time has read in about the last five minutes, by timing: on_time "
    "or late. A record that misses some of its hopping windows is late.",
    ("timing", "group"),
)
STATE_ENTRIES = Metric(
    "raftlog_processor_state_entries",
    Kind.GAUGE,
    "Entries in the keyed state of a processor's running workers: keys, open windows and rows of joins.",
    ("group",),
)
STATE_BYTES = Metric(
    "raftlog_processor_state_bytes",
    Kind.GAUGE,
    "The encoded size of the keyed state of a processor's running workers, which is less than its memory.",
    ("group",),
)
QUEUE_TASKS = Metric(
    "raftlog_queue_tasks",
    Kind.GAUGE,
    "Tasks that are not finished, by state: waiting, running or delayed. Markers and delayed tasks count as "
    "waiting until the leader has read them, which takes up to three samples, or longer in a long backlog.",
    ("topic", "group", "state"),
)
MIXED_PARTITIONERS = Metric(
    "raftlog_topic_mixed_partitioners",
    Kind.GAUGE,
    "1 if some producers of the topic hash keys with CRC-32 and others with murmur2, so that the records "
    "of a key go to two partitions, and 0 otherwise.",
    ("topic",),
)
QUEUE_FORGETTING_IDS = Metric(
    "raftlog_queue_partitions_forgetting_ids",
    Kind.GAUGE,
    "Partitions that have no room for more task ids, and therefore forget those of finished tasks early. "
    "Putting a forgotten id again adds a second task. Add partitions to make room.",
    ("topic",),
)
SKIPPED_RECORDS = Metric(
    "raftlog_skipped_records",
    Kind.GAUGE,
    "Records that were deleted before a processor or a queue had processed them. The value returns to 0 "
    "after a day without a skip.",
    ("group",),
)
TABLE_FINDING = Metric(
    "raftlog_table_finding_timestamp_seconds",
    Kind.GAUGE,
    "Unix time at which a write to a table last reported a finding, by its field in WriteResult: "
    "possibly_erased, sibling_values, dropped_siblings, unmatched_keys or missed_tombstones.",
    ("kind", "group"),
    is_additive=False,
)
TOMBSTONE_EXPIRY = Metric(
    "raftlog_table_tombstone_expiry_ratio",
    Kind.GAUGE,
    "Time for which a table's pipeline has left records of a compacted topic unread, divided by the topic's "
    "delete_retention_ms. Above 1, deleted rows may stay in the table.",
    ("group", "topic"),
    is_additive=False,
)
QUEUE_FINISHED = Metric(
    "raftlog_queue_finished_total",
    Kind.COUNTER,
    "Tasks finished, whatever their outcome.",
    ("topic", "group"),
)
QUEUE_FAILED = Metric(
    "raftlog_queue_failed_total",
    Kind.COUNTER,
    "Failed task attempts, by reason: error (reported by the worker), worker (the worker was lost) or "
    "time (the time limit was exceeded).",
    ("topic", "group", "reason"),
)
DEAD_LETTERS = Metric(
    "raftlog_dead_letters",
    Kind.GAUGE,
    "Tasks and records of a topic that have failed permanently, and were neither retried nor removed, by "
    "the group in which they failed.",
    ("topic", "group"),
)
MEMORY = Metric(
    "raftlog_memory_bytes",
    Kind.GAUGE,
    "The broker's memory use: of the whole process, and of the log entries within it.",
    ("of",),
)
OPEN_FILES = Metric("raftlog_open_files", Kind.GAUGE, "Files and sockets that the broker has open.")
OPEN_FILES_LIMIT = Metric(
    "raftlog_open_files_limit", Kind.GAUGE, "The number of files and sockets that the broker may have open."
)
SCRUB_AGE = Metric(
    "raftlog_scrub_age_seconds",
    Kind.GAUGE,
    "Seconds since the broker last finished checking all data on its disk.",
)
DISK_FREE = Metric("raftlog_disk_free_bytes", Kind.GAUGE, "Free bytes on the device of the data directory.")
DISK_FULL = Metric(
    "raftlog_disk_full_seconds",
    Kind.GAUGE,
    "Time until the device of the data directory is full at the rate of the last minutes. The value is a "
    "week if that would take longer, or if the device is not filling.",
)
ARCHIVED_BYTES = Metric("raftlog_archived_bytes_total", Kind.COUNTER, "Bytes written to the archive.")
ARCHIVE_READ_BYTES = Metric("raftlog_archive_read_bytes_total", Kind.COUNTER, "Bytes read from the archive.")
ARCHIVE_ERRORS = Metric("raftlog_archive_errors_total", Kind.COUNTER, "Writes to the archive that failed.")
ARCHIVE_MISSING = Metric(
    "raftlog_archive_missing_objects",
    Kind.GAUGE,
    "Objects that are missing from the archive and have not been rewritten yet.",
)
ARCHIVE_REWRITTEN = Metric(
    "raftlog_archive_rewritten_total",
    Kind.COUNTER,
    "Objects that were missing from the archive and that brokers have rewritten.",
)
ARCHIVE_AGE = Metric(
    "raftlog_archive_age_seconds",
    Kind.GAUGE,
    "Seconds of acknowledged writes that are not in the archive yet, and would be lost with all disks.",
)
ARCHIVE_OLDEST_POINT = Metric(
    "raftlog_archive_oldest_point_age_seconds",
    Kind.GAUGE,
    "Age of the oldest restore point in the archive. It is 0 except on the leader of the metadata.",
)
ARCHIVE_HELD = Metric(
    "raftlog_archive_held_bytes",
    Kind.GAUGE,
    "Bytes in the archive that only restore points still need, at the last scan. Sum it over the brokers.",
)
ARCHIVE_CUT_KNOWN = Metric(
    "raftlog_archive_cut_known",
    Kind.GAUGE,
    "1 once the broker has taken part in a restore point. Until then, the archive's age "
    "is measured from the broker's start.",
)
ARCHIVE_HOLD = Metric(
    "raftlog_archive_hold_seconds",
    Kind.GAUGE,
    "How long coordinators were paused for the last restore point.",
)
STORAGE_FAULT = Metric(
    "raftlog_storage_fault",
    Kind.GAUGE,
    "1 while the device is full or has failed, so that no write is acknowledged.",
)

# -- cluster metrics, from the controller --------------------------------------------------------------------

OFFLINE = Metric("raftlog_offline_partitions", Kind.GAUGE, "Partitions without a leader.")
PARTITIONS = Metric("raftlog_partitions", Kind.GAUGE, "Partitions of all topics, internal ones included.")
BROKERS = Metric("raftlog_brokers", Kind.GAUGE, "Brokers by state: alive, draining or lost.", ("state",))
MOVES = Metric("raftlog_moving_partitions", Kind.GAUGE, "Partitions whose replicas are being changed.")
OBSERVATION_AGE = Metric(
    "raftlog_controller_look_seconds",
    Kind.GAUGE,
    "Time since the controller last observed the whole cluster.",
)
DEPLOYMENTS = Metric("raftlog_deployments", Kind.GAUGE, "Deployments that are declared in the metadata.")
HEALTH_PROBLEMS = Metric(
    "raftlog_health_problems",
    Kind.GAUGE,
    "Problems that the periodic health check has found, by kind.",
    ("kind",),
)
HEALTH_FAILING = Metric(
    "raftlog_health_failing",
    Kind.GAUGE,
    "1 if the periodic health check has found the cluster failing, and otherwise 0.",
)
HEALTH_CHECK_AGE = Metric(
    "raftlog_health_check_age_seconds", Kind.GAUGE, "Time since the periodic health check last completed."
)

# -- metrics of the deployment supervisor --------------------------------------------------------------------

DEPLOYMENT_WANTED = Metric(
    "raftlog_deployment_wanted_replicas",
    Kind.GAUGE,
    "Replicas that a deployment should have, or 0 while it is paused.",
    ("deployment",),
)
DEPLOYMENT_RUNNING = Metric(
    "raftlog_deployment_running_replicas",
    Kind.GAUGE,
    "Replicas of a deployment that are running, or 0 while it is stalled.",
    ("deployment",),
)
DEPLOYMENT_VERSION = Metric(
    "raftlog_deployment_version",
    Kind.GAUGE,
    "The current version of a deployment.",
    ("deployment",),
    is_additive=False,
)
DEPLOYMENT_RESTARTS = Metric(
    "raftlog_deployment_restarts_total",
    Kind.COUNTER,
    "Restarts of a deployment's programs, not counting deploys.",
    ("deployment",),
)
DEPLOYMENT_LAG = Metric(
    "raftlog_deployment_lag_records",
    Kind.GAUGE,
    "Records and tasks that a deployment's groups have left to process.",
    ("deployment",),
)
SUPERVISOR_UP = Metric(
    "raftlog_deployment_supervisor_up",
    Kind.GAUGE,
    "1 while the deployment supervisor can reach the brokers and Ray's dashboard, and otherwise 0.",
)

BROKER_METRICS: Final = (
    PRODUCED_RECORDS,
    PRODUCED_BYTES,
    FETCHED_BYTES,
    CONSUMED_RECORDS,
    PRODUCED_BATCHES,
    FETCHES,
    JOURNAL_SYNCS,
    REQUEST_ERRORS,
    TRANSACTIONS,
    PRODUCE_SECONDS,
    FETCH_SECONDS,
    SYNC_SECONDS,
    LOOP_DELAY,
    REPLICAS,
    LEADERS,
    UNDER_REPLICATED,
    LEADERLESS,
    OUT_OF_SERVICE,
    ELECTIONS,
    LEADERSHIPS_LOST,
    REPAIRS,
    JOURNAL_BYTES,
    JOURNAL_AGE,
    UNCOMMITTED,
    REQUEST_BYTES,
    WAITING_FETCHES,
    CONNECTIONS,
    SCRUB_AGE,
    OPEN_TRANSACTIONS,
    GROUP_LAG,
    MEMORY,
    DISK_FREE,
    STORAGE_FAULT,
    REFUSALS,
    FAILED_LOGINS,
    THROTTLED,
    ARCHIVED_BYTES,
    ARCHIVE_READ_BYTES,
    ARCHIVE_ERRORS,
    QUEUE_TASKS,
    QUEUE_FINISHED,
    QUEUE_FAILED,
    ARCHIVE_AGE,
    ARCHIVE_CUT_KNOWN,
    ARCHIVE_HOLD,
    ARCHIVE_MISSING,
    ARCHIVE_REWRITTEN,
    DEAD_LETTERS,
    ARCHIVE_OLDEST_POINT,
    ARCHIVE_HELD,
    MIXED_PARTITIONERS,
    QUEUE_FORGETTING_IDS,
    SKIPPED_RECORDS,
    TABLE_FINDING,
    TOMBSTONE_EXPIRY,
    OLDEST_UNREAD,
    GROUP_STALLED,
    PROCESSOR_STATE,
    PROCESSOR_WORKERS,
    PROCESSOR_ERROR,
    DISK_FULL,
    WATERMARK,
    RECENT_RECORDS,
    STATE_ENTRIES,
    STATE_BYTES,
    OPEN_FILES,
    OPEN_FILES_LIMIT,
)
CLUSTER_METRICS: Final = (
    OFFLINE,
    PARTITIONS,
    BROKERS,
    MOVES,
    OBSERVATION_AGE,
    DEPLOYMENTS,
    HEALTH_PROBLEMS,
    HEALTH_FAILING,
    HEALTH_CHECK_AGE,
)
DEPLOYMENT_METRICS: Final = (
    DEPLOYMENT_WANTED,
    DEPLOYMENT_RUNNING,
    DEPLOYMENT_VERSION,
    DEPLOYMENT_RESTARTS,
    DEPLOYMENT_LAG,
    SUPERVISOR_UP,
)
