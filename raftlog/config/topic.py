"""The settings of a topic."""

from typing import Annotated, Any, Final, Literal, TypeAlias

from pydantic import BeforeValidator, ConfigDict, Field, ValidationInfo, field_validator

from raftlog.config import kafka_settings
from raftlog.config.base import DAY_MS, KIB, MIB, BatchBytes, Settings
from raftlog.errors import ConfigError
from raftlog.util import units

FLUSH_INTERVAL_MS_MAX: Final = 60_000


def _minus_one_to_none(value: Any) -> Any:
    """Convert -1, which means "no limit" in Kafka, to None."""
    return None if value in (-1, "-1") else value


CleanupPolicy: TypeAlias = Literal["delete", "compact", "compact,delete", "delete,compact", ""]
_Limit: TypeAlias = Annotated[
    Annotated[int, Field(ge=0, le=2**63 - 1)] | None, BeforeValidator(_minus_one_to_none)
]


class TopicConfig(Settings):
    """Settings of a topic, which are part of the replicated metadata. ``model_dump(exclude_unset=True)``
    returns the settings that were set explicitly.

    Kafka's other topic settings are accepted under their Kafka names, stored and shown
    (``raftlog.config.kafka_settings``), but have no effect.
    """

    model_config = ConfigDict(extra="allow")

    kafka_names = {
        "flush.ms": "flush_interval_ms",
        "max.message.bytes": "max_message_bytes",
        "segment.bytes": "segment_bytes",
        "segment.ms": "segment_ms",
        "unclean.leader.election.enable": "unclean_leader_election",
    }
    kafka_only = kafka_settings.TOPIC
    kafka_stored = kafka_settings.STORED

    cleanup_policy: CleanupPolicy = "delete"
    """How old records are removed. With "delete", retention removes the oldest records. With "compact", the
    newest record of each key is kept, older ones are removed once their segment is closed, and every record
    must have a key. "compact,delete" does both, and an empty string does neither.
    """
    retention_ms: _Limit = None
    """Records older than this may be removed, unless ``cleanup_policy`` is "compact". Time during which the
    brokers are stopped does not count. None means no age limit.
    """
    retention_bytes: _Limit = None
    """The oldest segments of a partition may be removed while the partition is larger than this, unless
    ``cleanup_policy`` is "compact". None means no size limit.
    """
    delete_retention_ms: int = DAY_MS
    """How long compaction keeps a tombstone (a record whose value is None), so that readers see the
    deletion.
    """
    min_cleanable_dirty_ratio: float = 0.5
    """A partition is compacted when this fraction of its bytes has been written since its last compaction."""
    min_compaction_lag_ms: int = 0
    """Records younger than this are not compacted."""
    max_compaction_lag_ms: int | None = None
    """A partition is compacted, regardless of ``min_cleanable_dirty_ratio``, when it has an uncompacted
    record older than this. None means no limit.
    """
    segment_bytes: Annotated[int, Field(ge=64 * KIB, le=2**31 - 1)] = 128 * MIB
    """The size of a segment file. Retention and compaction work on whole segments."""
    segment_ms: Annotated[int, Field(ge=1, le=2**63 - 1)] = 7 * DAY_MS
    """A partition's newest segment is closed when its first record is older than this, even if the segment is
    smaller than ``segment_bytes``. This applies only to topics with retention or compaction.
    """
    max_message_bytes: BatchBytes = 8 * MIB
    """The largest record batch that the topic accepts, after compression. A single record must be smaller
    than this before compression.
    """
    message_timestamp_type: Literal["CreateTime", "LogAppendTime"] = "CreateTime"
    """Which timestamp records get. With "CreateTime" they keep the producer's timestamp. With "LogAppendTime"
    they get the time at which the partition's leader appended them.
    """
    flush: Literal["commit", "interval", "archive"] = "commit"
    """When a record is acknowledged. With "commit", it is acknowledged once a majority of the replicas has
    synced it to disk. With "interval", it is acknowledged once a majority has written it, and synced within
    ``flush_interval_ms``. A killed process then loses nothing, but a power failure may lose records.
    "archive" is like "commit", but also waits until the record is in the archive.
    """
    flush_interval_ms: Annotated[int, Field(ge=0, le=2**63 - 1)] = 1000
    """With ``flush="interval"``, records are synced within this time, which must be at most 60,000. With
    other flush modes this setting has no effect, and Kafka's ``flush.ms=0`` is stored as 1.
    """
    unclean_leader_election: bool = False
    """Let the topic lose acknowledged records without asking, in order to stay available. ``raftlog
    accept-loss`` accepts one loss instead.

    While the setting is on, records can be lost in three ways. First, with ``flush="interval"``, a partition
    continues after half a minute without a leader if most of its replicas have had a power failure. It leaves
    a gap in the offsets, because the last interval of acknowledged records may be lost. Second, consumers
    skip records of which every copy is corrupt, and the health check reports that. Third, a repair does not
    wait for a drained broker that is down, although that broker may have the only intact copy of a record.

    Setting it to True also has an immediate effect: it gives up the records that no disk has been able to
    read for ten minutes. Records that become unreadable later are kept, unless you set it to True again.
    """

    @classmethod
    def _field_name(cls, given: str) -> str | None:
        dotted = given.replace("_", ".").replace("-", ".")
        return dotted if dotted in cls.kafka_stored else super()._field_name(given)

    @classmethod
    def _to_number(cls, name: str, value: Any) -> Any:
        try:
            return super()._to_number(name, value)
        except ConfigError:
            if name not in kafka_settings.COMPACTION:
                raise
            return value  # _translate rejects the value with Kafka's error message.

    @classmethod
    def _translate(cls, values: dict[str, Any]) -> dict[str, Any]:
        for name, value in values.items():
            if name in cls.kafka_stored:
                try:
                    values[name] = cls.kafka_stored[name].parse(value)
                except ValueError as error:
                    raise ConfigError(f"{name}: {error}") from None
            elif name in kafka_settings.COMPACTION:
                values[name] = kafka_settings.compaction_value(name, value)
        return values

    def kafka_value(self, name: str) -> str:
        """Return the value, in Kafka's notation, of a Kafka setting that raftlog only stores."""
        default = self.kafka_stored[name].default
        if name == "flush.messages" and self.flush == "interval":
            default = kafka_settings.NEVER
        return str((self.model_extra or {}).get(name, default))

    @property
    def is_compacted(self) -> bool:
        """Whether compaction removes records for which a newer record with the same key exists."""
        return "compact" in self.cleanup_policy

    @property
    def doubt(self) -> str | None:
        """A warning if the retention settings look like a mistake that would remove records far too early or
        never, and None otherwise.
        """
        if self.cleanup_policy == "compact" and (self.retention_ms or self.retention_bytes):
            return "retention has no effect with cleanup_policy='compact'; use 'compact,delete' to apply it"
        ms = self.retention_ms or 0
        # Detect a value that was probably meant as seconds, such as 3600, 604800 or 432000 (5 days).
        looks_like_seconds = ms % 1000 or (ms % 86_400 == 0 and ms % 60_000)
        if looks_like_seconds and ms < DAY_MS and self.has_retention:
            return (
                f"retention_ms={ms} keeps records for only {units.format_quantity('ms', ms)}; "
                "for a week, write 7d"
            )
        return None

    @property
    def has_retention(self) -> bool:
        """Whether ``retention_ms`` and ``retention_bytes`` take effect."""
        return "delete" in self.cleanup_policy

    @property
    def segment_ms_max(self) -> int:
        """The age of its first record at which a partition's newest segment is closed. As in Kafka, this is
        ``segment_ms``, capped by ``max_compaction_lag_ms`` for compacted topics.
        """
        lag_ms = self.max_compaction_lag_ms
        if lag_ms is None or not self.is_compacted:
            return self.segment_ms
        return min(self.segment_ms, lag_ms)

    @field_validator("flush_interval_ms")
    @classmethod
    def _accept_immediate_flush(cls, interval_ms: int, info: ValidationInfo) -> int:
        # Kafka's flush.ms=0 syncs every write, as all modes but "interval" do anyway. The value is stored as
        # 1, which stays valid if the topic's mode changes to "interval".
        if not interval_ms and info.data.get("flush") == "interval":
            raise ValueError("must be at least 1 with flush='interval'; flush='commit' syncs every write")
        return interval_ms or 1

    def _check(self) -> None:
        """Raise ConfigError if the topic's settings contradict each other."""
        lag_max = self.max_compaction_lag_ms
        if lag_max is not None and self.min_compaction_lag_ms > lag_max:
            raise ConfigError(
                f"conflict topic config setting min.compaction.lag.ms ({self.min_compaction_lag_ms}) > "
                f"max.compaction.lag.ms ({lag_max})"
            )
        if self.flush == "interval" and self.flush_interval_ms > FLUSH_INTERVAL_MS_MAX:
            raise ConfigError(
                f"flush_interval_ms must be at most {FLUSH_INTERVAL_MS_MAX} with flush='interval', got "
                f"{self.flush_interval_ms}"
            )
        if self.flush == "interval" and "flush.messages" in (self.model_extra or {}):
            raise ConfigError(
                "flush.messages cannot be combined with flush='interval': use flush_interval_ms to set "
                "when records are synced"
            )
