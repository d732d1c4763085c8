"""The settings of a consumer."""

from collections.abc import Callable
from typing import Annotated, Any, Literal, TypeAlias

from pydantic import Field

from raftlog.config import kafka_settings
from raftlog.config.base import KIB, MIB, DeserializerField, Semantics, Settings
from raftlog.errors import ConfigError
from raftlog.record.batch import BATCH_BYTES_LIMIT
from raftlog.record.types import TopicPartition
from raftlog.util.names import ID_LENGTH_MAX

_Callback: TypeAlias = Callable[[list[TopicPartition]], Any] | None


class ConsumerConfig(Settings):
    """Settings of a consumer."""

    kafka_names = {
        "enable.auto.commit": "auto_commit",
        "fetch.max.bytes": "fetch_bytes_max",
        "fetch.max.wait.ms": "fetch_wait_ms",
        "group.id": "group",
        "group.remote.assignor": "assignor",
        "isolation.level": "isolation",
        "max.partition.fetch.bytes": "partition_fetch_bytes",
        "max.poll.interval.ms": "rebalance_timeout_ms",
        "max.poll.records": "max_poll_records",
        "value.deserializer": "value_deserializer",
    }
    kafka_only = kafka_settings.CONSUMER
    ambiguous = {
        "enable_auto_commit": "pass auto_commit=True to commit after processing, as Kafka does, or "
        "semantics='at-most-once' to commit before processing, which can skip records. By default, only "
        "commit() commits",
    }
    matter_if_given = frozenset({"auto_commit", "auto_offset_reset"})
    presets = {
        "at-most-once": {"auto_commit": False},
        "at-least-once": {},
        "exactly-once": {"auto_commit": False, "isolation": "read_committed"},
    }

    semantics: Semantics | None = None
    """The delivery semantics, which imply other settings. A setting that contradicts them is rejected. With
    "at-most-once", ``poll`` commits the offsets of its records before it returns them, so a crash can skip
    records.
    """
    group: Annotated[str, Field(min_length=1, max_length=ID_LENGTH_MAX)] | None = None
    """The consumer group, whose members share the topics' partitions."""
    assign: tuple[TopicPartition, ...] | None = None
    """Read only these partitions. A consumer with neither ``group`` nor ``assign`` reads all partitions."""
    isolation: Literal["read_committed", "read_uncommitted"] = "read_committed"
    """The isolation level. With "read_uncommitted", the consumer also reads the records of open and aborted
    transactions.
    """
    auto_offset_reset: Literal["earliest", "latest", "none"] = "earliest"
    """Where to start in a partition that has no committed offset. If you omit it, the consumer starts at
    the first record. "none" raises OffsetOutOfRange. A group that starts at the latest record commits that
    offset, and reads partitions that are added later from their beginning.

    Passing "earliest" or "latest" also lets the consumer skip: if its next records were deleted, or its
    position is beyond the end, it continues there, and it reads on if compaction has removed unread
    tombstones. Without the setting, it raises OffsetOutOfRange or LogTruncated in those cases.
    """
    auto_commit: bool = False
    """Commit offsets automatically after processing, which gives at-least-once semantics. Records count as
    processed when the program polls for the next ones or closes the consumer, unless an exception, a
    signal handler or another thread or task has interrupted it. Offsets are committed every few seconds, and
    before a partition is revoked. Without this setting, only ``commit()`` and ``send_offsets`` commit them.
    ``send_offsets`` rejects a consumer that has this setting.
    """
    session_timeout_ms: Annotated[int, Field(ge=100, le=1_800_000)] = 30_000
    """A member that sends no heartbeats for this long is removed from the group. Heartbeats are sent in the
    background. When a process exits, its connection breaks and the member is removed after a second, so this
    setting matters only if a process hangs or the network fails.
    """
    rebalance_timeout_ms: Annotated[int, Field(ge=100, le=1_800_000)] = 300_000
    """How long a consumer may take to release a partition that is moving to another member. The consumer
    releases it in its next ``poll``, ``commit`` without offsets, or ``close``. After this timeout, the
    partition is taken away from it.
    """
    assignor: Literal["uniform", "sticky", "range"] = "uniform"
    """How the group's partitions are assigned. "uniform" balances them evenly first, and then minimises
    moves. "sticky" minimises moves. "range" gives partition N of all topics to the same member, if they have
    equally many partitions. The group uses the setting of the member that joined last.
    """
    on_assigned: _Callback = None
    """Called with the list of newly assigned partitions before the consumer reads them, so that it can seek
    in them. Like ``on_revoked`` and ``on_lost``, it runs inside ``poll`` and similar methods, on the caller's
    thread, and its exceptions propagate from those methods.
    """
    on_revoked: _Callback = None
    """Called with the partitions that are about to move to another member, so that the consumer can commit
    their offsets first. Do not call ``commit()`` here while a transaction is open, because the records
    would be lost if it aborts. Call ``txn.send_offsets`` instead.
    """
    on_lost: _Callback = None
    """Called with the partitions that the consumer has lost, which other members may already be reading.
    Defaults to ``on_revoked``.
    """
    value_deserializer: DeserializerField = None
    """Converts values from bytes. Pass a function or a serde from ``raftlog.serde``. By default, values are
    returned as bytes. Keys are always returned as bytes.
    """
    max_poll_records: Annotated[int, Field(ge=1)] = 500
    """The maximum number of records that ``poll`` returns, unless its argument overrides this."""
    fetch_bytes_max: Annotated[int, Field(ge=1 * KIB, le=BATCH_BYTES_LIMIT)] = 8 * MIB
    """The maximum size of one fetch from a broker. A single batch may exceed it."""
    partition_fetch_bytes: Annotated[int, Field(ge=1 * KIB, le=BATCH_BYTES_LIMIT)] = 1 * MIB
    """The maximum number of bytes that a fetch returns for one partition."""
    prefetch_bytes: Annotated[int, Field(ge=64 * KIB)] = 32 * MIB
    """About how many bytes the consumer fetches ahead of ``poll``. They are divided among the partitions that
    have waiting records. Beyond this limit, the consumer can hold one batch, or 16 KiB, for each partition.

    The fetched batches count with their compressed size. One poll also stops decompressing batches once its
    records have this size, so it may return fewer than ``max_poll_records``.
    """
    fetch_wait_ms: Annotated[int, Field(ge=0, le=60_000)] = 500
    """How long a broker waits for new records before it sends an empty fetch response."""
    request_timeout_ms: Annotated[int, Field(ge=1)] = 10_000
    """How long to wait for a response, in addition to ``fetch_wait_ms``."""

    @property
    def skips_missing_records(self) -> bool:
        """Whether the program has chosen to continue if the records at its position no longer exist."""
        return "auto_offset_reset" in self.model_fields_set and self.auto_offset_reset != "none"

    @property
    def commits_before_processing(self) -> bool:
        """Whether ``poll`` commits the offsets of its records before it returns them."""
        return self.semantics == "at-most-once"

    def _check(self) -> None:
        """Raise ConfigError if the consumer's settings contradict each other."""
        if self.group is not None and self.assign is not None:
            raise ConfigError(
                "group and assign cannot be used together, because a group assigns partitions to its members"
            )
        if (self.commits_before_processing or self.auto_commit) and self.group is None:
            raise ConfigError("committing offsets (auto_commit, at-most-once) needs a group")

        for name in ("on_assigned", "on_revoked", "on_lost"):
            if self.group is None and getattr(self, name) is not None:
                raise ConfigError(
                    f"{name} needs a group: without one, partitions are neither assigned nor revoked"
                )
