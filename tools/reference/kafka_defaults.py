"""Kafka's setting names and defaults, which the settings reference shows next to raftlog's."""

from typing import Final

KAFKA_DEFAULTS: Final[dict[str, dict[str, str]]] = {
    "producer": {
        "acks": "all",
        "batch_bytes": "16 KiB",
        "buffer_bytes": "32 MiB",
        "compression": "none",
        "delivery_timeout_ms": "2 min",
        "key_serializer": "",
        "linger_ms": "5 ms",
        "max_block_ms": "1 min",
        "max_in_flight": "5",
        "request_timeout_ms": "30 s",
        "transaction_timeout_ms": "1 min",
        "transactional_id": "none",
        "value_serializer": "",
    },
    "consumer": {
        "assignor": "uniform",
        "auto_commit": "true",
        "auto_offset_reset": "latest",
        "fetch_bytes_max": "50 MiB",
        "fetch_wait_ms": "500 ms",
        "group": "none",
        "isolation": "read_uncommitted",
        "max_poll_records": "500",
        "partition_fetch_bytes": "1 MiB",
        "rebalance_timeout_ms": "5 min",
        "request_timeout_ms": "30 s",
        "session_timeout_ms": "45 s",
        "value_deserializer": "",
    },
    "process": {},
    "queue": {},
    "topic": {
        "cleanup_policy": "delete",
        "delete_retention_ms": "1 day",
        "flush_interval_ms": "never",
        "max_compaction_lag_ms": "none",
        "max_message_bytes": "1 MiB",
        "message_timestamp_type": "CreateTime",
        "min_cleanable_dirty_ratio": "0.5",
        "min_compaction_lag_ms": "0 ms",
        "retention_bytes": "none",
        "retention_ms": "7 days",
        "segment_bytes": "1 GiB",
        "segment_ms": "7 days",
        "unclean_leader_election": "false",
    },
    "broker": {"kafka_auto_create": "true", "num_partitions": "1"},
    "security": {"client_certificates": "none", "principal_rules": "DEFAULT"},
    "serve": {},
}
"""The settings that Kafka also has, by section, with Kafka's default. An empty default is not shown."""

SIMILAR_KAFKA_SETTINGS: Final[dict[str, tuple[str, str]]] = {
    "append_bytes_max": ("replica.fetch.max.bytes", "1 MiB"),
    "broker_bytes_max": ("queued.max.request.bytes", "none"),
    "election_timeout_ms": ("controller.quorum.election.timeout.ms", "1 s"),
    "internal_partitions": ("offsets.topic.num.partitions", "50"),
    "internal_segment_bytes": ("offsets.topic.segment.bytes", "100 MiB"),
    "kafka_advertised": ("advertised.listeners", "none"),
    "kafka_host": ("listeners", ""),
    "offsets_retention_ms": ("offsets.retention.minutes", "7 days"),
    "producer_expiry_ms": ("producer.id.expiration.ms", "1 day"),
    "tls_ca_file": ("ssl.truststore.location", "none"),
    "tls_cert_file": ("ssl.keystore.location", "none"),
    "transaction_timeout_ms_max": ("transaction.max.timeout.ms", "15 min"),
    "transactional_id_expiry_ms": ("transactional.id.expiration.ms", "7 days"),
}
"""Maps broker settings to the name and default of the closest Kafka broker setting.

raftlog does not accept these Kafka names.
"""
