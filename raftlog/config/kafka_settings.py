"""Kafka's settings that raftlog does not have.

Most of them are rejected with an explanation from this module. Suggesting the most similar existing name
would be bad advice: for ``delete.retention.ms`` it would be ``retention.ms``, which removes data. Names are
written with dots, and some come from Kafka's Python clients.

Topic settings (``STORED``) are stored and shown, because programs and tools set them and expect to read them
back. A value is still rejected if it promises something that raftlog does not do, such as how long records
are kept, which records are rejected, or how many brokers store them.
"""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final, Literal, TypeAlias

from raftlog.errors import ConfigError
from raftlog.util.commands import UNKNOWN_CLUSTER, shell_command

_SECURITY_SETTING: Final = "this is one of the cluster's security settings, see `raftlog security --help`"
_NO_SETTING: Final = "raftlog has no such setting"
_LOGIN_HINT: Final = (
    "pass user= and password=, or token=, to raftlog.connect; inside the Ray cluster no login is needed"
)
_NO_TIERED_STORAGE: Final = (
    "tiered storage cannot be set per topic; one archive serves all topics "
    f"({shell_command('raftlog start --archive URL', cluster=UNKNOWN_CLUSTER)})"
)
_PER_TOPIC: Final = "this is set for each topic, with log.create_topic"

_CLIENT: Final = {
    "allow.auto.create.topics": "topics are not created automatically: use log.create_topic",
    "bootstrap.servers": "raftlog.connect(name) finds the cluster",
    "client.id": _NO_SETTING,
    "client.rack": "consumers always read from the leader",
    "connections.max.idle.ms": _NO_SETTING,
    "default.api.timeout.ms": "blocking methods take a timeout= parameter",
    "interceptor.classes": _NO_SETTING,
    "metadata.max.age.ms": _NO_SETTING,
    "receive.buffer.bytes": _NO_SETTING,
    "reconnect.backoff.max.ms": _NO_SETTING,
    "reconnect.backoff.ms": _NO_SETTING,
    "retry.backoff.max.ms": _NO_SETTING,
    "retry.backoff.ms": _NO_SETTING,
    "sasl.mechanism": _LOGIN_HINT,
    "security.protocol": _LOGIN_HINT,
    "send.buffer.bytes": _NO_SETTING,
    "socket.connection.setup.timeout.ms": _NO_SETTING,
}

PRODUCER: Final = _CLIENT | {
    "compression.level": _NO_SETTING,
    "compression.lz4.level": _NO_SETTING,
    "compression.zstd.level": _NO_SETTING,
    "enable.idempotence": "producers with acks='all' are always idempotent",
    "max.request.size": "the limit is the topic's max_message_bytes",
    "partitioner.class": "choose a rule with partitioner=, or pass partition= to send",
    "retries": "sending is retried until delivery_timeout_ms expires",
}

CONSUMER: Final = _CLIENT | {
    "auto.commit.interval.ms": "auto_commit=True commits offsets every 5 seconds: see semantics",
    "check.crcs": "consumers always verify checksums",
    "consumer.timeout.ms": "iterate over consumer.records(idle_timeout=…), which is in seconds",
    "exclude.internal.topics": "consumers never read internal topics",
    "fetch.min.bytes": "a fetch returns as soon as a record is available",
    "group.instance.id": "static membership is not supported; a member that rejoins gets partitions with "
    "as few moves as possible",
    "group.protocol": "groups always use the KIP-848 protocol, in which brokers assign the partitions",
    "heartbeat.interval.ms": "heartbeats are sent in the background, as often as session_timeout_ms requires",
    "key.deserializer": "consumers return keys as bytes",
    "key.serializer": "this is a producer setting",
    "partition.assignment.strategy": "brokers assign the partitions: see assignor",
    "value.serializer": "this is a producer setting",
}

TOPIC: Final = {
    "num.partitions": "log.create_topic takes partitions=",
    "partitions": "log.create_topic takes partitions=",
    "replication.factor": "log.create_topic takes replication_factor=",
}

Kind: TypeAlias = Literal["boolean", "int", "long", "double", "string", "list"]
"""The type of a setting's value, as Kafka's tools name it."""
NEVER: Final = str(2**63 - 1)
"""The value that means "never" or "unlimited" in Kafka's settings."""
_CODECS: Final = ("uncompressed", "gzip", "snappy", "lz4", "zstd", "producer")


@dataclass(frozen=True, slots=True)
class StoredSetting:
    """A Kafka topic setting that raftlog only stores and shows.

    Args:
        kind: the type of the value.
        default: the value that applies if the setting is not set.
        values: the accepted values. If this is empty, any value of the right type is accepted.
        low, high: the minimum and maximum of a numeric value.
        rejection_reason: the explanation in the error for a value that is not accepted.
        effect: a description of what the setting does in raftlog.
    """

    kind: Kind
    default: str
    values: tuple[str, ...] = ()
    low: int = 0
    high: int = 2**63 - 1
    rejection_reason: str = ""
    effect: str = ""

    @property
    def meaning(self) -> str:
        """A short phrase that describes what the setting does in raftlog."""
        return self.rejection_reason or self.effect or "has no effect"

    def parse(self, value: Any) -> str:
        """Validate a value and return it in Kafka's notation, which is how it is stored.

        Raises:
            ValueError: the value is not accepted. The message says why.
        """
        text = self._normalized(value)

        if self.values and text not in self.values:
            reason = self.rejection_reason or f"expected {' or '.join(self.values)}"
            raise ValueError(f"{text!r} is not accepted: {reason}")

        parse_number = _NUMBER_PARSERS.get(self.kind)
        if parse_number is not None:
            try:
                number = parse_number(text)
            except ValueError:
                number = math.nan  # NaN fails the range check below.
            if not self.low <= number <= self.high:
                raise ValueError(f"{text!r} is not a number from {self.low} to {self.high}")
            text = str(number)
        return text

    def _normalized(self, value: Any) -> str:
        """Return a value as a string, with booleans in lower case and lists without spaces or empty items."""
        text = str(value).lower() if isinstance(value, bool) else str(value).strip()
        if self.kind == "boolean":
            text = text.lower()
        if self.kind == "list":
            text = ",".join(part.strip() for part in text.split(",") if part.strip())
        return text


_NUMBER_PARSERS: Final[dict[str, Callable[[str], float]]] = {"int": int, "long": int, "double": float}
_FALSE: Final = ("false",)
_BOOLEANS: Final = ("false", "true")
_LOCAL_RETENTION_EFFECT: Final = (
    "how much of the archived records also stays on local disks; -2 keeps as much as fits"
)
_COMPRESSION_EFFECT: Final = "records are stored with the producer's compression"
_FLUSH_MESSAGES_EFFECT: Final = (
    "if this is set, records are synced before they are acknowledged, regardless of flush.ms"
)
_DEAD_LETTERS_EFFECT: Final = "whether share groups may write their dead letters to this topic"
_ANY_TIMESTAMP_ACCEPTED: Final = "records are accepted regardless of their timestamps"

STORED: Final[dict[str, StoredSetting]] = {
    "compression.gzip.level": StoredSetting("int", "-1", low=-1, high=9),
    "compression.lz4.level": StoredSetting("int", "9", low=1, high=17),
    "compression.type": StoredSetting("string", "producer", _CODECS, effect=_COMPRESSION_EFFECT),
    "compression.zstd.level": StoredSetting("int", "3", low=-131072, high=22),
    "errors.deadletterqueue.group.enable": StoredSetting(
        "boolean", "false", _BOOLEANS, effect=_DEAD_LETTERS_EFFECT
    ),
    "file.delete.delay.ms": StoredSetting("long", "60000"),
    "flush.messages": StoredSetting("long", "1", low=1, effect=_FLUSH_MESSAGES_EFFECT),
    "follower.replication.throttled.replicas": StoredSetting(
        "list", "", ("",), rejection_reason="replication is not throttled"
    ),
    "index.interval.bytes": StoredSetting("int", "4096", high=2**31 - 1),
    "leader.replication.throttled.replicas": StoredSetting(
        "list", "", ("",), rejection_reason="replication is not throttled"
    ),
    "local.retention.bytes": StoredSetting("long", "-2", low=-2, effect=_LOCAL_RETENTION_EFFECT),
    "local.retention.ms": StoredSetting("long", "-2", low=-2, effect=_LOCAL_RETENTION_EFFECT),
    "message.timestamp.after.max.ms": StoredSetting(
        "long", NEVER, (NEVER,), rejection_reason=_ANY_TIMESTAMP_ACCEPTED
    ),
    "message.timestamp.before.max.ms": StoredSetting(
        "long", NEVER, (NEVER,), rejection_reason=_ANY_TIMESTAMP_ACCEPTED
    ),
    "min.insync.replicas": StoredSetting(
        "int", "1", low=1, high=2**31 - 1, effect="writes always need a majority"
    ),
    "preallocate": StoredSetting("boolean", "false", _BOOLEANS),
    "remote.log.copy.disable": StoredSetting("boolean", "false", _FALSE, rejection_reason=_NO_TIERED_STORAGE),
    "remote.log.delete.on.disable": StoredSetting(
        "boolean", "false", _FALSE, rejection_reason=_NO_TIERED_STORAGE
    ),
    "remote.storage.enable": StoredSetting("boolean", "false", _FALSE, rejection_reason=_NO_TIERED_STORAGE),
    "segment.index.bytes": StoredSetting("int", "10485760", low=4, high=2**31 - 1),
    "segment.jitter.ms": StoredSetting("long", "0"),
}
"""The Kafka topic settings that have no raftlog equivalent, and are only stored and shown."""

COMPACTION: Final = {
    "cleanup_policy": ("LIST", 0, 0),
    "delete_retention_ms": ("LONG", 0, 2**63 - 1),
    "max_compaction_lag_ms": ("LONG", 1, 2**63 - 1),
    "min_cleanable_dirty_ratio": ("DOUBLE", 0, 1),
    "min_compaction_lag_ms": ("LONG", 0, 2**63 - 1),
}
"""Maps each compaction setting to its Kafka type, its minimum and its maximum."""


def compaction_value(name: str, value: Any) -> str | float | None:
    """Parse and validate the value of a compaction setting, which may be in Kafka's notation.

    Raises:
        ConfigError: the value is invalid. The limits and messages are those of Kafka's ``LogConfig``.
    """
    kind, low, high = COMPACTION[name]
    if kind == "LIST":  # The only list among these settings is ``cleanup_policy``.
        return _parse_cleanup_policy(name, value)
    # Kafka writes "no limit" as the largest long, whereas raftlog stores None.
    if name == "max_compaction_lag_ms" and (value is None or str(value).strip() == NEVER):
        return None

    try:
        number = float(value) if kind == "DOUBLE" else int(str(value))
    except TypeError, ValueError:
        # NaN fails the range check, and then selects the right message below.
        number = math.nan

    if low <= number <= high:
        return number
    if math.isnan(number):
        raise _invalid_value(name, value, f"Not a number of type {kind}")
    if number < low:
        raise _invalid_value(name, value, f"Value must be at least {low}")
    raise _invalid_value(name, value, f"Value must be no more than {high}")


def _parse_cleanup_policy(name: str, value: Any) -> str:
    text = str(value)
    parts = [part.strip() for part in text.split(",")] if text.strip() else []
    if not set(parts) <= {"compact", "delete"}:
        raise _invalid_value(name, value, "String must be one of: compact, delete")
    return ",".join(dict.fromkeys(parts))


def _invalid_value(name: str, value: Any, reason: str) -> ConfigError:
    return ConfigError(f"Invalid value {value} for configuration {name.replace('_', '.')}: {reason}")


BROKER: Final = {
    "listeners": "Kafka clients connect to kafka_port, bound to kafka_host",
    "advertised.listeners": "kafka_advertised sets the address that Kafka clients connect to, as host:port",
    "default.replication.factor": _PER_TOPIC,
    "group.consumer.session.timeout.ms": "each consumer has its own session_timeout_ms",
    "log.retention.bytes": _PER_TOPIC,
    "log.retention.hours": _PER_TOPIC,
    "log.retention.minutes": _PER_TOPIC,
    "log.retention.ms": _PER_TOPIC,
    "log.roll.hours": _PER_TOPIC,
    "log.roll.ms": _PER_TOPIC,
    "log.segment.bytes": _PER_TOPIC,
    "offsets.topic.num.partitions": "see internal_partitions",
    "ssl.client.auth": _SECURITY_SETTING,
    "ssl.keystore.location": "tls_cert_file and tls_key_file name the certificate and its key, in PEM",
    "ssl.principal.mapping.rules": _SECURITY_SETTING,
    "ssl.truststore.location": "tls_ca_file names the CA certificates for verifying clients, in PEM",
    "transaction.state.log.num.partitions": "see internal_partitions",
}


def is_compacted(config: Mapping[str, Any]) -> bool:
    """Return whether a topic with these explicit settings is compacted.

    The settings are not validated, so they may come from a newer release.
    """
    return "compact" in str(config.get("cleanup_policy") or config.get("cleanup.policy"))
