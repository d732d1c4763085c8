"""The settings of a producer."""

from typing import Annotated, Any, Literal, TypeAlias

from pydantic import Field

from raftlog.config import kafka_settings
from raftlog.config.base import (
    KIB,
    MIB,
    TIMEOUT_MS_LIMIT,
    BatchBytes,
    Milliseconds,
    Semantics,
    SerializerField,
    Settings,
)
from raftlog.errors import ConfigError
from raftlog.record.partitioner import PartitionerName
from raftlog.util.names import ID_LENGTH_MAX

_Compression: TypeAlias = Literal["none", "lz4", "zstd"]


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
    matter_if_given = frozenset({"acks", "batch_bytes"})
    presets = {
        "at-most-once": {"acks": 0},
        "at-least-once": {"acks": "all"},
        "exactly-once": {"acks": "all"},
    }

    semantics: Semantics | None = None
    """The delivery semantics, which imply other settings. A setting that contradicts them is rejected."""
    acks: Literal["all", 0] = "all"
    """With "all", a majority of the replicas acknowledges each record, and the producer is idempotent. With
    0, records are sent once and not acknowledged.
    """
    linger_ms: Annotated[int, Field(ge=0, le=60_000)] | None = None
    """How long a batch that is not full waits for more records. Unless this is set, the first record after a
    pause is sent at once, and later ones in rounds that are 25 ms apart, or when their ref is taken. A batch
    never waits if a caller is waiting for its result or for room in the buffer.
    """
    batch_bytes: BatchBytes = 256 * KIB
    """A batch is sent when it reaches this size before compression. A larger record gets its own batch.
    Unless this is set, ``send_batch`` builds batches of up to 1 MiB.
    """
    buffer_bytes: Annotated[int, Field(ge=64 * KIB)] = 64 * MIB
    """The maximum total size of unacknowledged records, across all partitions. ``send`` blocks when the limit
    is reached.
    """
    compression: _Compression = "lz4"
    """How batches are compressed: lz4, zstd or none. A batch that does not shrink is stored uncompressed. A
    large record that is alone in its batch is compressed only if samples of it shrink, which saves time with
    images.
    """
    delivery_timeout_ms: Annotated[int, Field(ge=1)] = 120_000
    """A record is either acknowledged or fails within this time after ``send``. A producer's first batch for
    a partition is retried for at most an hour, including any time in which its machine is suspended.
    """
    request_timeout_ms: Annotated[int, Field(ge=1)] = 10_000
    """How long to wait for the response to a single produce attempt."""
    max_block_ms: Milliseconds = 60_000
    """How long ``send`` may wait for room in the buffer or for a topic's metadata. After that it raises
    BufferFull, or the error that kept it from getting the metadata. A commit waits equally long for the calls
    of its transaction that are still running.
    """
    max_in_flight: Annotated[int, Field(ge=1, le=5)] = 5
    """The maximum number of batches in flight per partition. Order is preserved at any value. The limit is 5
    because a partition remembers only the last five batches of each producer.
    """
    key_serializer: SerializerField = None
    """Converts keys to bytes. Pass a function or a serde from ``raftlog.serde``. By default, keys are bytes,
    strings or integers.
    """
    value_serializer: SerializerField = None
    """Converts values to bytes. Pass a function or a serde from ``raftlog.serde``. By default, strings are
    written as UTF-8, and dicts, lists and objects with fields as JSON.
    """
    transactional_id: Annotated[str, Field(min_length=1, max_length=ID_LENGTH_MAX)] | None = None
    """Identifies a transactional producer across restarts. A new producer with the same id fences the old
    one."""
    transaction_timeout_ms: Annotated[int, Field(ge=1, le=TIMEOUT_MS_LIMIT)] = 60_000
    """The coordinator aborts a transaction that stays open for longer than this. The producer then gets
    TransactionTimedOut, and can begin the next transaction.
    """
    partitioner: PartitionerName = "murmur2_random"
    """How a key chooses its partition. All producers of a topic must use the same rule. "murmur2_random" is
    the rule of Kafka's Java client and kafka-python. "consistent_random" is the default of librdkafka and
    confluent-kafka, which hash keys with CRC-32.
    """

    @classmethod
    def _translate(cls, values: dict[str, Any]) -> dict[str, Any]:
        acks = str(values.get("acks", ""))
        if acks == "1":
            raise ConfigError(
                "acks=1 is not supported: use 'all' (acknowledged by a majority of the replicas) or 0 "
                "(not acknowledged)"
            )
        if acks == "-1":
            return {**values, "acks": "all"}
        if acks == "0":
            return {**values, "acks": 0}
        return values

    def _check(self) -> None:
        if self.acks == 0 and self.transactional_id is not None:
            raise ConfigError("acks=0 contradicts transactional_id: a transaction needs acknowledgements")
        if (self.linger_ms or 0) >= self.delivery_timeout_ms:
            raise ConfigError(
                f"linger_ms={self.linger_ms} must be less than "
                f"delivery_timeout_ms={self.delivery_timeout_ms}, or records expire before they are sent"
            )
