"""The settings of a broker."""

from ipaddress import ip_address
from typing import Annotated, Any, Final

from pydantic import Field

from raftlog.config import environment, kafka_settings
from raftlog.config.base import DAY_MS, KIB, MIB, Settings
from raftlog.config.environment import LogFormat, LogLevel
from raftlog.errors import ConfigError
from raftlog.util.names import ADDRESS

NATIVE_OFFSETS_RETENTION_MS: Final = 90 * DAY_MS
"""How long groups of raftlog's own consumers keep their offsets in a deleted topic, which may be restored,
unless ``offsets_retention_ms`` is set.
"""


class BrokerConfig(Settings):
    """Settings of a broker."""

    kafka_names = {"auto.create.topics.enable": "kafka_auto_create"}
    kafka_only = kafka_settings.BROKER

    election_timeout_ms: Annotated[int, Field(ge=10)] = 1000
    """A follower starts an election if it hears nothing from its leader for one to two times this long."""
    heartbeat_ms: Annotated[int, Field(ge=1)] = 100
    """How often brokers send heartbeats to each other, and leaders to their followers."""
    quiet_after_ms: Annotated[int, Field(ge=0)] = 500
    """A partition that has been idle for this long is quiesced, which means that it stops sending its own
    heartbeats. 0 disables quiescing.
    """
    rank_delay_ms: Annotated[int, Field(ge=0)] = 50
    """Staggers elections. If the connection to the leader's broker breaks, the n-th of the remaining replicas
    starts an election after n times this delay.
    """
    preferred_leader_after_ms: Annotated[int, Field(ge=0)] = 5000
    """Leadership returns to a partition's preferred leader once that replica has been up to date for 1 to 1.5
    times this long.
    """
    append_bytes_max: Annotated[int, Field(ge=1 * KIB)] = 1 * MIB
    """The maximum total size of the entries in one message to a follower."""
    inflight_messages_max: Annotated[int, Field(ge=1)] = 16
    """The maximum number of append messages in flight to a follower."""
    inflight_bytes_max: Annotated[int, Field(ge=1 * KIB)] = 8 * MIB
    """The maximum total size of the entries in flight to a follower."""
    uncommitted_bytes_max: Annotated[int, Field(ge=1 * MIB)] = 64 * MIB
    """The maximum total size of a partition's uncommitted entries. Above it, produce requests are rejected
    with Busy.
    """
    cache_bytes_max: Annotated[int, Field(ge=0)] = 4 * MIB
    """How many bytes of a partition's recent entries are cached in memory for followers. The cache is dropped
    when the partition is idle.
    """
    connection_bytes_max: Annotated[int, Field(ge=1 * MIB)] = 64 * MIB
    """The maximum total size of one connection's in-flight requests. Above it, the broker stops reading from
    the connection.
    """
    broker_bytes_max: Annotated[int, Field(ge=1 * MIB)] = 512 * MIB
    """The maximum total size of in-flight requests across all connections. Above it, the broker stops reading
    new requests.
    """
    snapshots_sent_max: Annotated[int, Field(ge=1)] = 2
    """The maximum number of snapshots that a broker sends concurrently."""
    producer_expiry_ms: Annotated[int, Field(ge=1000)] = DAY_MS
    """A partition forgets a producer that has not written to it for this long."""
    internal_partitions: Annotated[int, Field(ge=1, le=1000)] = 8
    """The number of partitions of each internal topic (groups, transactions). It applies when the topic is
    created, and cannot be changed later.
    """
    internal_segment_bytes: Annotated[int, Field(ge=64 * KIB, le=2**31 - 1)] = 8 * MIB
    """The segment size of the internal topics, which applies when they are created. Each of their partitions
    keeps two or three segments.
    """
    offsets_retention_ms: Annotated[int, Field(ge=1000)] = 7 * DAY_MS
    """The committed offsets of a group without members are removed when they are this old. The default
    applies only to the groups of Kafka clients. The groups of raftlog's own consumers keep their offsets for
    as long as the topic exists, unless you set a value. The groups of ``log.process`` and of Ray Data
    pipelines always do.
    """
    transaction_timeout_ms_max: Annotated[int, Field(ge=1000)] = 15 * 60_000
    """The longest transaction timeout that a producer may request."""
    transactional_id_expiry_ms: Annotated[int, Field(ge=1000)] = 7 * DAY_MS
    """A transactional id that is not used for this long expires. raftlog's own producers renew their ids
    while they are idle.
    """
    once_id_expiry_ms: Annotated[int, Field(ge=1000)] = DAY_MS
    """How long an id of ``log.once`` is remembered after its commit. A block that runs later than that writes
    its records again. An attempt that has been idle for this long, and for its transaction timeout, expires
    too, so a block must send its first record sooner. Time in which the cluster is stopped does not count.
    """
    # With a single internal partition, the highest limit still fits into the largest snapshot that a follower
    # accepts (SNAPSHOT_BYTES_MAX).
    once_ids_max: Annotated[int, Field(ge=1, le=32_000_000)] = 10_000_000
    """How many ids of ``log.once`` the cluster remembers. Each of the ``internal_partitions`` holds an equal
    share, and rejects new ids when it is full. ``raftlog health`` warns at 80 %. A million tasks an hour need
    32,000,000, or a shorter ``once_id_expiry_ms``.
    """
    metrics_interval_ms: Annotated[int, Field(ge=0)] = 5000
    """How often brokers report metrics to Ray, which exports them every 10 seconds. 0 disables reporting."""
    metrics_series_max: Annotated[int, Field(ge=1)] = 1000
    """The maximum number of time series that a broker exposes for one metric. If topics, groups and
    partitions would need more, their values are aggregated.
    """
    native_port: Annotated[int, Field(ge=0, le=65535)] | None = None
    """The port on which a broker accepts raftlog's own clients and the other brokers. Set it so that clients
    outside Ray can connect to one name, such as a Kubernetes Service. If the port is not set, is 0, or is in
    use (for example by another broker on the same node), the broker reuses its previous port or picks a free
    one.
    """
    kafka_port: Annotated[int, Field(ge=0, le=65535)] | None = None
    """The port on which a broker accepts Kafka clients (docs/kafka/clients.md). By default, Kafka clients
    cannot connect. If the port is 0, or is in use (for example by another broker on the same node), the
    broker picks a free port.
    """
    kafka_host: Annotated[str, Field(min_length=1)] = "127.0.0.1"
    """The address to which ``kafka_port`` is bound. "0.0.0.0" binds all addresses of the node."""
    kafka_login: environment.KafkaLogin | None = None
    """With "required", Kafka clients must log in even if the cluster's security settings do not require it.
    That is the default unless ``kafka_host`` is a loopback address. With "optional" and without such security
    settings, any client that can reach the port may read, write and delete everything.
    """
    kafka_advertised: Annotated[str, Field(min_length=1)] | None = None
    """The address that brokers advertise to Kafka clients, if it differs from the bound address. Write
    "host:port", or "host" to keep the port. {broker_id} is replaced with the broker's id.
    """
    kafka_auto_create: bool = True
    """Whether a missing topic is created when a Kafka client requests its metadata, unless the client opts
    out. As in Kafka, a deleted topic therefore comes back if a client still uses it.
    """
    num_partitions: Annotated[int, Field(ge=1, le=10_000)] = 1
    """The number of partitions of a new topic, if a Kafka client does not specify one."""
    tls_cert_file: Annotated[str, Field(min_length=1)] | None = None
    """A certificate (PEM, including intermediate certificates) that the broker presents to clients that do
    not know the cluster's secret, such as Kafka clients. By default it presents a certificate signed by the
    cluster's own certificate authority. The files are reloaded when they change.
    """
    tls_key_file: Annotated[str, Field(min_length=1)] | None = None
    """The private key for ``tls_cert_file``. It must not be protected by a password."""
    tls_ca_file: Annotated[str, Field(min_length=1)] | None = None
    """The CA certificates against which client certificates are verified. Defaults to the cluster's own
    certificate authority.
    """
    archive: Annotated[str, Field(min_length=1)] | None = None
    """The URL of the archive, which stores the older records of topics. It is a folder in an object store, or
    in a file system that all nodes share. By default, all records stay on the brokers' disks.
    """
    archive_interval_ms: Annotated[int, Field(ge=1000)] = 10_000
    """How often a snapshot of the whole cluster is saved in the archive. If all disks are lost at once, the
    records acknowledged since the last snapshot are lost.
    """
    archive_linger_ms: Annotated[int, Field(ge=10)] = 250
    """The minimum interval between two snapshots of the cluster in the archive. Snapshots are saved this
    often while writes to a topic with ``flush="archive"`` are waiting for one.
    """
    archive_cache_bytes: Annotated[int, Field(ge=16 * MIB)] = 256 * MIB
    """The size of a broker's in-memory cache for data read from the archive."""
    log_format: LogFormat = "text"
    """The format of the log files of the brokers and the metadata actor."""
    log_level: LogLevel = "INFO"
    """The log level of the brokers and the metadata actor."""

    def _check(self) -> None:
        """Raise ConfigError if the broker's settings contradict each other."""
        if self.heartbeat_ms * 2 > self.election_timeout_ms:
            raise ConfigError(
                f"heartbeat_ms={self.heartbeat_ms} must be at most half of "
                f"election_timeout_ms={self.election_timeout_ms}"
            )
        # Reject only values that differ from the defaults.
        if self.kafka_port is None and (self.kafka_host, self.kafka_advertised) != ("127.0.0.1", None):
            raise ConfigError(
                "kafka_host and kafka_advertised need kafka_port: without it, brokers do not listen for "
                "Kafka clients"
            )
        if self.native_port and self.native_port == self.kafka_port:
            raise ConfigError(f"native_port and kafka_port must differ, got {self.native_port} for both")
        if (self.tls_cert_file is None) != (self.tls_key_file is None):
            raise ConfigError("tls_cert_file and tls_key_file must be set together: set both or neither")
        # This call only checks that ``kafka_advertised`` is a valid address.
        self.advertise(0, "", 1)

    @property
    def keeps_native_offsets(self) -> bool:
        """Whether the groups of raftlog's own consumers keep their offsets while the topic exists."""
        return "offsets_retention_ms" not in self.model_fields_set

    @property
    def native_offsets_retention_ms(self) -> int:
        """How long the groups of raftlog's own consumers keep the offsets that can expire."""
        return NATIVE_OFFSETS_RETENTION_MS if self.keeps_native_offsets else self.offsets_retention_ms

    def comparable(self) -> dict[str, Any]:
        """Return all settings as a dict for comparisons. Brokers with equal dicts behave the same.

        ``offsets_retention_ms`` is None unless it was set explicitly, because setting it to its default value
        behaves differently from omitting it.
        """
        settings = self.model_dump()
        if "offsets_retention_ms" not in self.model_fields_set:
            settings["offsets_retention_ms"] = None
        return settings

    @property
    def requires_kafka_login(self) -> bool:
        """Whether Kafka clients must log in, whatever the cluster's security settings say."""
        if self.kafka_login is not None:
            return self.kafka_login == "required"
        try:
            return not ip_address(self.kafka_host).is_loopback
        except ValueError:  # Any other name may resolve to an address that other machines can reach.
            return self.kafka_host != "localhost"

    def advertise(self, broker_id: int, host: str, port: int) -> tuple[str, int]:
        """Return the address to advertise to Kafka clients for a broker that listens on (host, port).

        Raises:
            ConfigError: ``kafka_advertised`` is not a valid address.
        """
        given = self.kafka_advertised
        if given is None:
            return host, port

        match = ADDRESS.fullmatch(given.replace("{broker_id}", str(broker_id)))
        if match is None or not 0 < int(match["port"] or port) < 65536:
            raise ConfigError(
                f"kafka_advertised must be host:port or host, with {{broker_id}} where the broker's id "
                f"belongs, got {given!r}"
            )
        return match["host"].strip("[]"), int(match["port"] or port)
