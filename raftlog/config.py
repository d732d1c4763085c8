"""Settings of topics, producers, consumers and brokers.

There is one model for each of them. Settings have Python names (``retention_ms``). Kafka's dotted names work
too (``retention.ms``), even if the Python name is another word (``batch.size`` is ``batch_bytes``). Every
invalid setting is a ConfigError that names it. For an unknown name, the error suggests the most similar one,
or says what raftlog has instead.

Times and sizes may be texts with a unit, such as "7d" and "1GiB" (``raftlog.units``). A bare number is
milliseconds if the name has ``_ms``, bytes if it has ``_bytes``, and seconds for all other times.
"""

from __future__ import annotations

import difflib
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Annotated, Any, ClassVar, Final, Literal, Self, TypeAlias

from pydantic import BaseModel, BeforeValidator, ConfigDict, Field, ValidationError

from raftlog import environment, kafka_settings, units
from raftlog.environment import LogFormat, LogLevel, Transport, default_data_dir, default_state_dir
from raftlog.errors import ConfigError
from raftlog.kafka_settings import is_compacted
from raftlog.names import ADDRESS, ID_LENGTH_MAX, parse_servers, validate_topic_name
from raftlog.record.batch import BATCH_BYTES_LIMIT
from raftlog.record.types import TopicPartition
from raftlog.serde import Deserializer, Serializer, deserializer_of, serializer_of
from raftlog.telemetry.visible import shown_address

__all__ = [
    "DAY_MS",
    "FLUSH_INTERVAL_MS_MAX",
    "KIB",
    "MIB",
    "BrokerConfig",
    "CleanupPolicy",
    "ConsumerConfig",
    "Environment",
    "LogFormat",
    "LogLevel",
    "Milliseconds",
    "ProcessConfig",
    "ProducerConfig",
    "QueueConfig",
    "Semantics",
    "Settings",
    "TopicConfig",
    "Transport",
    "default_data_dir",
    "default_state_dir",
    "is_compacted",
    "parse_servers",
    "validate_topic_name",
]

KIB: Final = 1024
MIB: Final = 1024 * KIB
DAY_MS: Final = 24 * 60 * 60 * 1000
FLUSH_INTERVAL_MS_MAX: Final = 60_000


class Settings(BaseModel):
    """Base of all settings. They are immutable, and the constructor raises ConfigError if one is invalid."""

    model_config = ConfigDict(
        extra="forbid",
        frozen=True,
        validate_default=False,
        arbitrary_types_allowed=True,
        hide_input_in_errors=True,  # pydantic's are the causes of ours
        defer_build=True,  # most processes use one or two of these models
    )

    kafka_names: ClassVar[Mapping[str, str]] = {}
    """Kafka's name -> the name here, if they differ by more than dots."""

    kafka_only: ClassVar[Mapping[str, str]] = {}
    """Kafka's name of a setting that raftlog does not have -> what the error says about it."""

    kafka_stored: ClassVar[Mapping[str, kafka_settings.Stored]] = {}
    """Kafka's name of a setting that is accepted and only stored."""

    presets: ClassVar[Mapping[str, Mapping[str, Any]]] = {}
    """Value of ``semantics`` -> the settings that it implies."""

    in_seconds: ClassVar[frozenset[str]] = frozenset({"retry_delay", "stop_timeout", "time_limit"})
    """Settings that are seconds, although their names do not say so."""

    def __init__(self, **values: Any) -> None:
        named = self._by_field_name(values)
        given = self._translate({name: self._number(name, value) for name, value in named.items()})
        try:
            super().__init__(**given)
            implied = self._implied()
            if implied:
                super().__init__(**given, **implied)
        except ValidationError as error:
            raise ConfigError(_explain(type(self), error)) from error
        self._check()

    def __repr_args__(self) -> Iterable[tuple[str | None, Any]]:
        return [(name, _shown(value)) for name, value in super().__repr_args__()]

    def __setstate__(self, state: dict[Any, Any]) -> None:
        """Unpickle. A setting that is newer than the release which pickled this gets its default."""
        super().__setstate__(state)
        for name, field in type(self).model_fields.items():
            self.__dict__.setdefault(name, field.default)

    @classmethod
    def model_validate(cls, obj: Any, **_options: Any) -> Self:
        """Make settings from a mapping with Python's or Kafka's names. None means all defaults.

        Raises:
            ConfigError: this is not a mapping, or a setting is invalid.
        """
        if isinstance(obj, cls):
            return obj
        if obj is None:
            return cls()
        if not isinstance(obj, Mapping):
            raise ConfigError(f"{cls.__name__} is made from a mapping, not from {type(obj).__name__}")
        return cls(**{str(name): value for name, value in obj.items()})

    @classmethod
    def names_of(cls, given: Iterable[str]) -> set[str]:
        """The settings' own names, for names that may be Kafka's.

        Raises:
            ConfigError: one is unknown, or given twice.
        """
        return set(cls._by_field_name(dict.fromkeys(given)))

    @classmethod
    def unit_of(cls, name: str) -> units.Unit | None:
        """The unit of a setting's number, if it is a span of time or a size."""
        return "s" if name in cls.in_seconds else units.unit_of(name)

    @classmethod
    def _number(cls, name: str, value: Any) -> Any:
        """The number of a value such as "7d". Other values stay as they are."""
        unit = cls.unit_of(name)
        return value if unit is None else units.number_in(unit, value, name)

    @classmethod
    def _name_of(cls, given: str) -> str | None:
        """The setting's own name; None: there is no such setting."""
        name = cls.kafka_names.get(given) or given.replace(".", "_").replace("-", "_")
        return name if name in cls.model_fields else None

    @classmethod
    def _by_field_name(cls, values: Mapping[str, Any]) -> dict[str, Any]:
        named: dict[str, Any] = {}
        for given, value in values.items():
            name = cls._name_of(given)
            if name is None:
                raise ConfigError(f"unknown setting {given!r}{_what_instead(given, cls)}")
            if name in named:
                raise ConfigError(f"setting {name!r} is given twice, the second time as {given!r}")
            named[name] = value
        return named

    @classmethod
    def _translate(cls, values: dict[str, Any]) -> dict[str, Any]:
        """Translate Kafka's ways to write a value. Subclasses override this."""
        return values

    def _implied(self) -> dict[str, Any]:
        """Return the settings that ``semantics`` implies. ConfigError if one of them was set to another
        value."""
        semantics = getattr(self, "semantics", None)
        implied: dict[str, Any] = {}
        for name, value in self.presets.get(semantics or "", {}).items():
            if name not in self.model_fields_set:
                implied[name] = value
            elif (given := getattr(self, name)) != value:
                raise ConfigError(
                    f"{name}={given!r} contradicts semantics={semantics!r}, which needs {name}={value!r}"
                )
        return implied

    def _check(self) -> None:
        """Raise ConfigError if settings contradict each other. Subclasses override this."""


def _what_instead(given: str, cls: type[Settings]) -> str:
    reason = cls.kafka_only.get(given.replace("_", "."))
    if reason is not None:
        return f": {reason}"
    dotted = "." in given
    candidates = {name.replace("_", ".") if dotted else name: name for name in cls.model_fields}
    candidates |= {each if dotted else each.replace(".", "_"): name for each, name in cls.kafka_names.items()}
    candidates |= {each if dotted else each.replace(".", "_"): each for each in cls.kafka_stored}
    close = difflib.get_close_matches(given.lower().replace("-", "_"), candidates, n=1)
    if close:
        meant = close[0] if dotted else candidates[close[0]]
        return f": did you mean {meant!r}?"
    return f"; there are {', '.join(sorted(cls.model_fields))}"


def _explain(cls: type[Settings], error: ValidationError) -> str:
    problems = []
    for each in error.errors(include_url=False):
        name = ".".join(str(part) for part in each["loc"])
        message = each["msg"].removeprefix("Value error, ")
        field = cls.model_fields.get(name.partition(".")[0])
        value = "…" if field is not None and not field.repr else repr(_shown(each["input"]))
        limit = next((each["ctx"][key] for key in ("ge", "le") if key in each.get("ctx", ())), 0)
        if (unit := cls.unit_of(name)) is not None and 0 < limit < 2**53:
            message += f" ({units.say(unit, limit)})"
        problems.append(f"{name}={value}: {message[:1].lower()}{message[1:]}")
    return f"{cls.__name__}: " + "; ".join(problems)


def _shown(value: Any) -> Any:
    """A setting's value for people. Those that are secret as a whole have ``repr=False``."""
    is_address = isinstance(value, str) and ("://" in value or ":" in value.rpartition("@")[0])
    return shown_address(value) if is_address else value


def _unlimited(value: Any) -> Any:
    """Kafka writes -1 for "no limit"."""
    return None if value in (-1, "-1") else value


def _check_serde(value: Any) -> Any:
    """A serde has both directions."""
    if value is None or all(callable(getattr(value, each, None)) for each in ("serialize", "deserialize")):
        return value
    raise ValueError("a serde has the methods serialize and deserialize, as those of raftlog.serde do")


Semantics: TypeAlias = Literal["at-most-once", "at-least-once", "exactly-once"]
CleanupPolicy: TypeAlias = Literal["delete", "compact", "compact,delete", "delete,compact", ""]
Milliseconds: TypeAlias = Annotated[int, Field(ge=0, le=2**53)]
_Limit: TypeAlias = Annotated[Annotated[int, Field(ge=0, le=2**63 - 1)] | None, BeforeValidator(_unlimited)]
_BatchBytes: TypeAlias = Annotated[int, Field(ge=1 * KIB, le=BATCH_BYTES_LIMIT)]
_Compression: TypeAlias = Literal["none", "lz4", "zstd"]
_SerializerField: TypeAlias = Annotated[Serializer | None, BeforeValidator(serializer_of)]
_Callback: TypeAlias = Callable[[list[TopicPartition]], Any] | None
_SerdeField: TypeAlias = Annotated[Any, BeforeValidator(_check_serde)]
_DeserializerField: TypeAlias = Annotated[Deserializer | None, BeforeValidator(deserializer_of)]


class TopicConfig(Settings):
    """Settings of a topic, which are part of the replicated metadata. ``model_dump(exclude_unset=True)``
    returns those that were set explicitly.

    Kafka's other settings of topics are accepted under Kafka's names, stored and shown
    (``raftlog.kafka_settings``). They change nothing."""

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
    """delete: retention removes the oldest records. compact: the newest record of each key stays, and older
    ones are removed once their segment has ended; every record needs a key. compact,delete: both. An empty
    text: neither."""
    retention_ms: _Limit = None
    """Records older than this may be removed, unless ``cleanup_policy`` is "compact". Only time in which
    brokers run counts. None: records never become too old."""
    retention_bytes: _Limit = None
    """The oldest segments of a partition may be removed while it is larger than this, unless
    ``cleanup_policy`` is "compact". None: it is never too large."""
    delete_retention_ms: int = DAY_MS
    """Compaction keeps a tombstone, a record whose value is None, for this long, so that readers learn of the
    deletion."""
    min_cleanable_dirty_ratio: float = 0.5
    """A partition is compacted when this part of it, in bytes, was written since it was last compacted."""
    min_compaction_lag_ms: int = 0
    """Records younger than this are not compacted."""
    max_compaction_lag_ms: int | None = None
    """A partition is compacted, whatever ``min_cleanable_dirty_ratio`` says, when a record that was not
    compacted yet is older than this. None: there is no such limit."""
    segment_bytes: Annotated[int, Field(ge=64 * KIB, le=2**31 - 1)] = 128 * MIB
    """Size of a segment file. Retention removes, and compaction reads, whole segments."""
    segment_ms: Annotated[int, Field(ge=1, le=2**63 - 1)] = 7 * DAY_MS
    """A partition's newest segment ends when its first record is older than this, even if it is smaller than
    ``segment_bytes``. This concerns only topics with retention or compaction."""
    max_message_bytes: _BatchBytes = 8 * MIB
    """Largest record batch that the topic accepts, compressed. A single record has to be smaller before it is
    compressed."""
    message_timestamp_type: Literal["CreateTime", "LogAppendTime"] = "CreateTime"
    """CreateTime: records keep the timestamp that their producer gave them. LogAppendTime: they get the time
    at which the partition's leader appended them."""
    flush: Literal["commit", "interval", "archive"] = "commit"
    """commit: a record is acknowledged when a majority has synced it. interval: a record is acknowledged when
    a majority has written it, and is synced within ``flush_interval_ms``; then a killed process loses
    nothing, but a power cut may. A Kafka client chooses "interval" by creating a topic with a ``flush.ms`` of
    at most 60000 and no ``flush.messages``. archive: as "commit", and the archive has the record, too."""
    flush_interval_ms: Annotated[int, Field(ge=1, le=2**63 - 1)] = 1000
    """With ``flush="interval"``: how soon records are synced, at most 60,000. Without effect otherwise."""
    unclean_leader_election: bool = False
    """For ``flush="interval"``, when a majority of the replicas had a power cut and may have lost the last
    interval of acknowledged records. True: after half a minute without a leader, they continue with what they
    have, behind a gap of offsets, so that those of lost records are not given out again. False: the partition
    stays without a leader. True also lets consumers go on, without an error, behind records that a
    partition's only replica has lost."""

    @classmethod
    def _name_of(cls, given: str) -> str | None:
        dotted = given.replace("_", ".").replace("-", ".")
        return dotted if dotted in cls.kafka_stored else super()._name_of(given)

    @classmethod
    def _number(cls, name: str, value: Any) -> Any:
        try:
            return super()._number(name, value)
        except ConfigError:
            if name not in kafka_settings.COMPACTION:
                raise
            return value  # it is refused in Kafka's words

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
        """The value of one of Kafka's settings that are only stored, as Kafka writes it."""
        default = self.kafka_stored[name].default
        if name == "flush.messages" and self.flush == "interval":
            default = kafka_settings.NEVER
        return str((self.model_extra or {}).get(name, default))

    @property
    def is_compacted(self) -> bool:
        """Whether compaction removes records that have a newer one of the same key."""
        return "compact" in self.cleanup_policy

    @property
    def doubt(self) -> str | None:
        """What looks like a slip, by which records would go far too early or never; None: nothing does."""
        if self.cleanup_policy == "compact" and (self.retention_ms or self.retention_bytes):
            return "retention has no effect with cleanup_policy='compact', but with 'compact,delete'"
        ms = self.retention_ms or 0
        is_odd = ms % 1000 or (ms % 86_400 == 0 and ms % 60_000)  # 3600 and 604800, or the seconds of 5 days
        if is_odd and ms < DAY_MS and self.has_retention:
            return f"retention_ms={ms} keeps records for only {units.say('ms', ms)}; a week is written 7d"
        return None

    @property
    def has_retention(self) -> bool:
        """Whether ``retention_ms`` and ``retention_bytes`` take effect."""
        return "delete" in self.cleanup_policy

    @property
    def segment_ms_max(self) -> int:
        """How old the first record of a partition's newest segment becomes before the segment ends. As in
        Kafka, ``max_compaction_lag_ms`` limits it too."""
        lag_ms = self.max_compaction_lag_ms
        return self.segment_ms if lag_ms is None or not self.is_compacted else min(self.segment_ms, lag_ms)

    def _check(self) -> None:
        lag_max = self.max_compaction_lag_ms
        if lag_max is not None and self.min_compaction_lag_ms > lag_max:
            raise ConfigError(
                f"conflict topic config setting min.compaction.lag.ms ({self.min_compaction_lag_ms}) > "
                f"max.compaction.lag.ms ({lag_max})"
            )
        if self.flush == "interval" and self.flush_interval_ms > FLUSH_INTERVAL_MS_MAX:
            raise ConfigError(
                f"flush_interval_ms={self.flush_interval_ms}: records are synced after "
                f"{FLUSH_INTERVAL_MS_MAX} ms or earlier"
            )
        if self.flush == "interval" and "flush.messages" in (self.model_extra or {}):
            raise ConfigError(
                "flush.messages: with flush='interval' only flush_interval_ms says when records are synced"
            )


class ProducerConfig(Settings):
    """Settings of a producer."""

    kafka_names = {
        "batch.size": "batch_bytes",
        "buffer.memory": "buffer_bytes",
        "compression.type": "compression",
        "key.serializer": "key_serializer",
        "max.in.flight.requests.per.connection": "max_in_flight",
        "transactional.id": "transactional_id",
        "value.serializer": "value_serializer",
    }
    kafka_only = kafka_settings.PRODUCER
    presets = {
        "at-most-once": {"acks": 0},
        "at-least-once": {"acks": "all"},
        "exactly-once": {"acks": "all"},
    }

    semantics: Semantics | None = None
    """The delivery semantics, which imply other settings. A setting that contradicts them is refused."""
    acks: Literal["all", 0] = "all"
    """all: a majority of the replicas acknowledges each record, and the producer is idempotent. 0: records
    are sent once, and not acknowledged."""
    linger_ms: Annotated[int, Field(ge=0, le=60_000)] = 5
    """How long a batch that is not full waits for more records. It does not wait if somebody waits for its
    result, or for room in the buffer."""
    batch_bytes: _BatchBytes = 256 * KIB
    """A batch is sent when it has reached this size, uncompressed. A larger record gets its own batch.
    ``send_batch`` makes batches of up to 1 MiB, unless this is set."""
    buffer_bytes: Annotated[int, Field(ge=64 * KIB)] = 64 * MIB
    """Limit for the records that are not acknowledged yet, in all partitions together. ``send`` blocks above
    it."""
    compression: _Compression = "lz4"
    """How batches are compressed: lz4, zstd or none."""
    delivery_timeout_ms: Annotated[int, Field(ge=1)] = 120_000
    """A record is acknowledged, or has failed, within this time after ``send``."""
    request_timeout_ms: Annotated[int, Field(ge=1)] = 10_000
    """How long to wait for the response to one attempt."""
    max_block_ms: Milliseconds = 60_000
    """How long ``send`` may wait for room in the buffer, or for a topic's metadata. Then it raises BufferFull
    or the reason."""
    max_in_flight: Annotated[int, Field(ge=1, le=5)] = 5
    """Batches in flight per partition, whose order is kept at any value. At most 5, because a partition
    remembers the last five of each producer."""
    key_serializer: _SerializerField = None
    """Makes bytes of keys: a function, or one of ``raftlog.serde``. None: keys are bytes."""
    value_serializer: _SerializerField = None
    """The same for values."""
    transactional_id: Annotated[str, Field(min_length=1, max_length=ID_LENGTH_MAX)] | None = None
    """Identifies a transactional producer across restarts. A new producer with the same id fences the old
    one."""
    transaction_timeout_ms: Annotated[int, Field(ge=1, le=15 * 60_000)] = 60_000
    """The coordinator aborts a transaction that is open for longer. Its producer gets TransactionTimedOut,
    and can begin the next one."""

    @classmethod
    def _translate(cls, values: dict[str, Any]) -> dict[str, Any]:
        acks = str(values.get("acks", ""))
        if acks == "1":
            raise ConfigError(
                "acks=1 does not exist: records are acknowledged by a majority ('all') or not at all (0)"
            )
        return {**values, "acks": {"-1": "all", "0": 0}[acks]} if acks in ("-1", "0") else values

    def _check(self) -> None:
        if self.acks == 0 and self.transactional_id is not None:
            raise ConfigError("acks=0 contradicts transactional_id: a transaction needs acknowledgements")
        if self.linger_ms >= self.delivery_timeout_ms:
            raise ConfigError(
                f"linger_ms={self.linger_ms} has to be below delivery_timeout_ms={self.delivery_timeout_ms}, "
                "or records expire before they are sent"
            )


class ConsumerConfig(Settings):
    """Settings of a consumer."""

    kafka_names = {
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
    presets = {
        "at-most-once": {"enable_auto_commit": True, "auto_commit": False},
        "at-least-once": {"enable_auto_commit": False},
        "exactly-once": {"enable_auto_commit": False, "auto_commit": False, "isolation": "read_committed"},
    }

    semantics: Semantics | None = None
    """The delivery semantics, which imply other settings. A setting that contradicts them is refused."""
    group: Annotated[str, Field(min_length=1, max_length=ID_LENGTH_MAX)] | None = None
    """The consumer group, whose members share the topics' partitions."""
    assign: tuple[TopicPartition, ...] | None = None
    """Read only these partitions. Without ``group`` and ``assign`` a consumer reads all partitions."""
    isolation: Literal["read_committed", "read_uncommitted"] = "read_committed"
    """read_uncommitted: also records of open and aborted transactions."""
    auto_offset_reset: Literal["earliest", "latest", "none"] = "earliest"
    """Where to begin in a partition without a committed offset, or whose committed offset no longer exists,
    as after the topic was deleted and created again. none: raise OffsetOutOfRange. A group that begins at the
    latest record commits that offset, and reads partitions that are added later from their beginning."""
    auto_commit: bool = False
    """Commit what was processed, so that it is processed at least once. Records count as processed when the
    program asks for the next ones, and when it closes the consumer. Positions are committed every few
    seconds, and before a partition is given up. Without this setting only ``commit()`` does that."""
    enable_auto_commit: bool = False
    """``poll`` commits the offsets of its records before it returns them, so they are processed at most once.
    Most programs want ``auto_commit``."""
    session_timeout_ms: Annotated[int, Field(ge=100, le=1_800_000)] = 30_000
    """A member that sends no heartbeats for this long is removed from the group. Heartbeats are sent in the
    background. When a process ends its connection breaks, and the member is removed after a second; so this
    setting matters only if a process hangs or the network fails."""
    rebalance_timeout_ms: Annotated[int, Field(ge=100, le=1_800_000)] = 300_000
    """A consumer gives up a partition that is to move to another member at its next ``poll``, ``commit``
    without offsets, or ``close``. If that takes longer than this, the partition is taken from it."""
    assignor: Literal["uniform", "sticky"] = "uniform"
    """How the group's partitions are assigned. uniform: evenly, and then with the fewest moves. sticky: with
    the fewest moves. The setting of the member that joined last counts."""
    on_assigned: _Callback = None
    """Called with a list of the partitions that the consumer gets, before it reads them, so that it can seek
    there. Like the next two it is called by ``poll`` and similar methods, on their thread, and they raise its
    exceptions."""
    on_revoked: _Callback = None
    """Called with the partitions that move to another member, so that the consumer can commit their offsets
    before."""
    on_lost: _Callback = None
    """Called with partitions that the consumer has lost, and other members may read already. Default:
    ``on_revoked``."""
    value_deserializer: _DeserializerField = None
    """Reads values: a function, or one of ``raftlog.serde``. None: values are bytes. Keys always are."""
    max_poll_records: Annotated[int, Field(ge=1)] = 500
    """The most records that ``poll`` returns, unless its argument says otherwise."""
    fetch_bytes_max: Annotated[int, Field(ge=1 * KIB, le=BATCH_BYTES_LIMIT)] = 8 * MIB
    """The most bytes of one fetch from a broker. A single batch may be larger."""
    partition_fetch_bytes: Annotated[int, Field(ge=1 * KIB, le=BATCH_BYTES_LIMIT)] = 1 * MIB
    """The most bytes of one partition in a fetch."""
    prefetch_bytes: Annotated[int, Field(ge=64 * KIB)] = 32 * MIB
    """Fetching pauses while more bytes are fetched and not yet returned by ``poll``, in all partitions
    together."""
    fetch_wait_ms: Annotated[int, Field(ge=0, le=60_000)] = 500
    """How long a broker waits for new records before it answers a fetch with none."""
    request_timeout_ms: Annotated[int, Field(ge=1)] = 10_000
    """How long to wait for a response, in addition to ``fetch_wait_ms``."""

    def _check(self) -> None:
        if self.group is not None and self.assign is not None:
            raise ConfigError(
                "group and assign exclude each other, because a group assigns partitions to its members"
            )
        if (self.enable_auto_commit or self.auto_commit) and self.group is None:
            raise ConfigError(
                "committing offsets (auto_commit, enable_auto_commit, at-most-once) needs a group"
            )
        if self.enable_auto_commit and self.auto_commit:
            raise ConfigError(
                "auto_commit commits records after they were processed, enable_auto_commit before: choose one"
            )
        for name in ("on_assigned", "on_revoked", "on_lost"):
            if self.group is None and getattr(self, name) is not None:
                raise ConfigError(
                    f"{name} needs a group: without one, partitions are neither assigned nor revoked"
                )


class QueueConfig(Settings):
    """Settings of a queue of tasks."""

    group: Annotated[str, Field(min_length=1, max_length=ID_LENGTH_MAX)] = "workers"
    """Each task goes to one worker of each group."""
    serde: _SerdeField = None
    """Makes bytes of tasks and results, and reads them: one of ``raftlog.serde``, or an object with
    ``serialize`` and ``deserialize``. None: both are bytes."""
    retries: Annotated[int, Field(ge=0, le=1000)] = 3
    """How often a task is tried again. After that it goes to the topic of dead letters."""
    retry_delay: Annotated[float, Field(ge=0, le=86_400)] = 1.0
    """Seconds until a task that has failed is tried again; each time twice as long, up to an hour."""
    time_limit: Annotated[float, Field(gt=0, le=31_536_000)] | None = None
    """Seconds after which a task counts as failed and others get it. None: a worker has its tasks for as long
    as it lives."""
    dead_letters: str | None = None
    """The topic for tasks that fail for good. Default: the queue's name with ".dead" appended. It is created
    if it does not exist."""
    order: Literal["none", "key", "priority"] = "none"
    """key: one task of a key at a time, in the order in which they were put there. priority: those that were
    put with a higher one first. All workers of the group need the same setting."""
    rate_limit: Annotated[float, Field(ge=1e-6, le=1e6)] | None = None
    """So many tasks begin in a second, at all workers together. All of them need the same setting."""
    key_rate_limit: Annotated[float, Field(ge=1e-6, le=1e6)] | None = None
    """The same for the tasks of each key. Other keys do not wait for them."""
    results: Literal["keep", "none"] = "keep"
    """none: nobody asks what tasks have come to, so there is no topic of results."""


class ProcessConfig(Settings):
    """Settings of ``log.process``."""

    semantics: Semantics = "exactly-once"
    """The delivery semantics."""
    retries: Annotated[int, Field(ge=0)] = 3
    """How often the function is called again for a record for which it has raised an exception. With
    "at-most-once" it is 0 unless it is set, because each call may have effects."""
    on_error: Literal["dead-letters", "raise"] = "dead-letters"
    """What becomes of a record for which the function still raises, or whose outputs are refused.
    dead-letters: it goes to that topic. raise: the worker stops there, and ``wait()`` raises
    ProcessingFailed."""
    order: Literal["partition", "none", "key"] = "partition"
    """partition: the workers share the partitions, and each partition's records are processed in their order.
    none: they share the records, so there may be any number of workers. key: the same, and one record of a
    key is processed at a time, in their order."""
    dead_letters: str | None = None
    """The dead-letter topic, for records for which the function still raises. Default: the source's name with
    ".dead" appended. It is created if it does not exist."""
    batch_records: Annotated[int, Field(ge=1)] = 500
    """The most records in a transaction."""
    batch_bytes: Annotated[int, Field(ge=1)] = 1 * MIB
    """A batch with so many bytes of values does not wait for more records."""
    batch_ms: Milliseconds = 5
    """How long a batch that is not full waits for more records."""
    transaction_timeout_ms: Annotated[int, Field(ge=1000, le=15 * 60_000)] = 15_000
    """A transaction is open only while its results are written. If a worker dies meanwhile, readers of the
    topic wait for this long, unless a worker with the same ``transactional_id`` replaces it."""
    transactional_id: Annotated[str, Field(min_length=1, max_length=200)] | None = None
    """Identifies this worker, so that it can continue at once when it is started again. Only one worker may
    have it at a time. Default: a new one at each start."""
    consumer: dict[str, Any] = {}
    """Further settings of the consumer."""
    producer: dict[str, Any] = {}
    """Further settings of the producer."""
    actor_options: dict[str, Any] = {}
    """Options of the workers' Ray actors, such as ``num_cpus``, if there are several workers."""
    on_step: Callable[[str], None] | None = None
    """Called after each step of a batch: "polled", "transformed", "sent", "committed". For tests that kill
    the process at that point."""

    def _implied(self) -> dict[str, Any]:
        is_once = self.semantics == "at-most-once" and "retries" not in self.model_fields_set
        return {"retries": 0} if is_once else {}

    def _check(self) -> None:
        ours = {"group", "assign", "semantics", "transactional_id", "transaction_timeout_ms"}
        ours |= {"on_assigned", "on_revoked", "on_lost", "key_serializer", "value_serializer"}
        ours |= {"value_deserializer", "auto_commit"}
        for name in (*self.consumer, *self.producer):
            if name.replace(".", "_") in ours:
                raise ConfigError(f"log.process sets {name} itself")


class BrokerConfig(Settings):
    """Settings of a broker."""

    kafka_names = {"auto.create.topics.enable": "kafka_auto_create"}
    kafka_only = kafka_settings.BROKER

    election_timeout_ms: Annotated[int, Field(ge=10)] = 1000
    """A follower that hears nothing from its leader for one to two times this long campaigns."""
    heartbeat_ms: Annotated[int, Field(ge=1)] = 100
    """How often brokers tell each other that they live, and leaders their followers."""
    quiet_after_ms: Annotated[int, Field(ge=0)] = 500
    """A partition that is idle for this long stops its own heartbeats. 0: it never stops them."""
    rank_delay_ms: Annotated[int, Field(ge=0)] = 50
    """If the connection to the leader's broker breaks, the n-th of the other replicas campaigns after n times
    this."""
    preferred_leader_after_ms: Annotated[int, Field(ge=0)] = 5000
    """A partition's preferred leader gets leadership back when it has been up to date for 1 to 1.5 times this
    long."""
    append_bytes_max: Annotated[int, Field(ge=1 * KIB)] = 1 * MIB
    """The most bytes of entries in one message to a follower."""
    inflight_messages_max: Annotated[int, Field(ge=1)] = 16
    """The most messages with entries that are in flight to a follower."""
    inflight_bytes_max: Annotated[int, Field(ge=1 * KIB)] = 8 * MIB
    """The most bytes of entries that are in flight to a follower."""
    uncommitted_bytes_max: Annotated[int, Field(ge=1 * MIB)] = 64 * MIB
    """Limit for the uncommitted entries of a partition. Above it, produce requests are refused as Busy."""
    cache_bytes_max: Annotated[int, Field(ge=0)] = 4 * MIB
    """Recent entries of a partition that are kept in memory for followers, until the partition is idle."""
    connection_bytes_max: Annotated[int, Field(ge=1 * MIB)] = 64 * MIB
    """Limit for the requests of one connection that are in flight. Above it, the connection is not read."""
    broker_bytes_max: Annotated[int, Field(ge=1 * MIB)] = 512 * MIB
    """The same limit for the requests of all connections together."""
    snapshots_sent_max: Annotated[int, Field(ge=1)] = 2
    """The most snapshots that a broker sends at the same time."""
    producer_expiry_ms: Annotated[int, Field(ge=1000)] = DAY_MS
    """A partition forgets a producer that has not written to it for this long."""
    internal_partitions: Annotated[int, Field(ge=1, le=1000)] = 8
    """Partitions of each internal topic (groups, transactions). It is used when the topic is created, and
    cannot be changed later."""
    internal_segment_bytes: Annotated[int, Field(ge=64 * KIB, le=2**31 - 1)] = 8 * MIB
    """Segment size of the internal topics, used when they are created. Their partitions keep two or three
    segments."""
    offsets_retention_ms: Annotated[int, Field(ge=1000)] = 7 * DAY_MS
    """Offsets of a group without members are removed when they are this old."""
    transaction_timeout_ms_max: Annotated[int, Field(ge=1000)] = 15 * 60_000
    """The longest time for which a producer may keep a transaction open."""
    transactional_id_expiry_ms: Annotated[int, Field(ge=1000)] = 7 * DAY_MS
    """A transactional id that is not used for this long is removed."""
    metrics_interval_ms: Annotated[int, Field(ge=0)] = 5000
    """How often brokers pass metrics to Ray. 0: never. Ray exports them every 10 seconds."""
    metrics_series_max: Annotated[int, Field(ge=1)] = 1000
    """The most series that a broker exposes of one metric. If topics, groups and partitions need more, their
    values are added up."""
    kafka_port: Annotated[int, Field(ge=0, le=65535)] | None = None
    """The port at which Kafka clients reach a broker (docs/KAFKA_CLIENTS.md); None: they cannot. 0: any free
    port. If the port is taken, as by another broker on the same node, a broker takes any free one."""
    kafka_host: Annotated[str, Field(min_length=1)] = "127.0.0.1"
    """The address to which ``kafka_port`` is bound; "0.0.0.0": all addresses of the node. Whoever reaches it
    may read, write and delete everything, unless clients have to log in."""
    kafka_advertised: Annotated[str, Field(min_length=1)] | None = None
    """Where brokers tell Kafka clients to connect, if it is not that address: "host:port", or "host" with the
    same port. {broker_id} stands for the broker's id."""
    kafka_auto_create: bool = True
    """Whether a topic is created when a Kafka client asks for one that does not exist, unless the client says
    that it should not be. So a deleted topic comes back if a client still uses it, as in Kafka."""
    num_partitions: Annotated[int, Field(ge=1, le=10_000)] = 1
    """How many partitions a topic gets if a Kafka client does not say."""
    tls_cert_file: Annotated[str, Field(min_length=1)] | None = None
    """A certificate (PEM, with those between it and its authority) that the broker shows to everybody who
    does not know the cluster's secret, such as Kafka clients. None: one that the cluster's own authority has
    signed. The files are read again when they change."""
    tls_key_file: Annotated[str, Field(min_length=1)] | None = None
    """The key of that certificate, without a password."""
    tls_ca_file: Annotated[str, Field(min_length=1)] | None = None
    """Who signs the certificates of clients. None: the cluster's own authority."""
    archive: Annotated[str, Field(min_length=1)] | None = None
    """URL of a folder in an object store, or of one in a file system that all nodes share, for the older
    records of topics. None: they stay on the brokers' disks."""
    archive_interval_ms: Annotated[int, Field(ge=1000)] = 10_000
    """How often the whole cluster is saved in the archive. What was acknowledged since is lost if all disks
    are lost at once."""
    archive_linger_ms: Annotated[int, Field(ge=10)] = 250
    """How soon one cut follows another while somebody waits for it, because of topics with
    ``flush="archive"``."""
    archive_cache_bytes: Annotated[int, Field(ge=16 * MIB)] = 256 * MIB
    """How much of what was read from the archive a broker keeps in memory."""
    log_format: LogFormat = "text"
    """Format of the log files of brokers and of the metadata actor."""
    log_level: LogLevel = "INFO"
    """Level of the log files of brokers and of the metadata actor."""

    def _check(self) -> None:
        if self.heartbeat_ms * 2 > self.election_timeout_ms:
            raise ConfigError(
                f"heartbeat_ms={self.heartbeat_ms} must be at most half of "
                f"election_timeout_ms={self.election_timeout_ms}"
            )
        if self.kafka_port is None and (self.kafka_host, self.kafka_advertised) != ("127.0.0.1", None):
            raise ConfigError("kafka_host and kafka_advertised need kafka_port: without it, no port opens")
        if (self.tls_cert_file is None) != (self.tls_key_file is None):
            raise ConfigError("tls_cert_file and tls_key_file belong together: set both, or none")
        self.advertise(0, "", 1)

    def advertise(self, broker_id: int, host: str, port: int) -> tuple[str, int]:
        """Where Kafka clients reach a broker that listens on (host, port).

        Raises:
            ConfigError: ``kafka_advertised`` is no address.
        """
        given = self.kafka_advertised
        if given is None:
            return host, port
        found = ADDRESS.fullmatch(given.replace("{broker_id}", str(broker_id)))
        if found is None or not 0 < int(found["port"] or port) < 65536:
            raise ConfigError(
                f"kafka_advertised={given!r} is no address: write host:port or host, and {{broker_id}} where "
                "the broker's id belongs"
            )
        return found["host"].strip("[]"), int(found["port"] or port)


class Environment(Settings):
    """The settings of :class:`raftlog.environment.Environment`, for programs that know them here."""

    cluster: Annotated[str, Field(pattern=environment.CLUSTER_PATTERN)] = "default"
    data_dir: Path | None = None
    state_dir: Path | None = None
    archive: str | None = None
    transport: Transport = "streams"
    servers: str | None = None
    user: str | None = None
    password: Annotated[str | None, Field(repr=False)] = None
    token: Annotated[str | None, Field(repr=False)] = None
    ca_file: Path | None = None
    log_level: LogLevel = "INFO"
    log_format: LogFormat = "text"

    @classmethod
    def read(cls, environ: Mapping[str, str] | None = None) -> Environment:
        """As :meth:`raftlog.environment.Environment.read`."""
        found = environment.Environment.read(environ)
        return cls(**{name: getattr(found, name) for name in cls.model_fields})
