"""References to the published failures of other log systems."""

from dataclasses import dataclass
from typing import Final


@dataclass(frozen=True)
class Publication:
    address: str
    """The URL of the report."""
    failed: str
    """The system that failed or was tested."""


_JEPSEN: Final = "https://jepsen.io/analyses"
_NATS: Final = "https://github.com/nats-io/nats-server/issues"
_TIGERBEETLE: Final = f"{_JEPSEN}/tigerbeetle-0.16.11"

BUFSTREAM_OFFSETS: Final = Publication(f"{_JEPSEN}/bufstream-0.1.0", "Bufstream 0.1.0")
BUFSTREAM_TRANSACTIONS: Final = Publication(f"{_JEPSEN}/bufstream-0.1.0", "Kafka, Bufstream 0.1.0")
ETCD_CLOCKS: Final = Publication("https://jepsen.io/blog/2020-01-30-etcd-3.4.3", "etcd 3.4.3 passed")
NATS_ALL_LOSE_POWER: Final = Publication(f"{_NATS}/7564", "NATS 2.12.1")
NATS_DAMAGED_DATA: Final = Publication(f"{_NATS}/7549", "NATS 2.12.1")
NATS_DAMAGED_SNAPSHOTS: Final = Publication(f"{_NATS}/7556", "NATS 2.12.1")
NATS_MEMBERS: Final = Publication(f"{_NATS}/7545", "NATS 2.12.1")
NATS_ONE_LOSES_POWER: Final = Publication(f"{_NATS}/7567", "NATS 2.12.1")
RABBITMQ_SPLITS: Final = Publication("https://aphyr.com/posts/315-call-me-maybe-rabbitmq", "RabbitMQ")
REDPANDA: Final = Publication(f"{_JEPSEN}/redpanda-21.10.1", "Redpanda 21.10.1")
REDPANDA_IDEMPOTENCE: Final = Publication(
    "https://github.com/redpanda-data/redpanda/issues/3039", "Redpanda 21.10.1"
)
TIGERBEETLE_DAMAGE: Final = Publication(_TIGERBEETLE, "TigerBeetle 0.16.11 passed")
TIGERBEETLE_LOST_DISK: Final = Publication(_TIGERBEETLE, "TigerBeetle 0.16.11 had no way to replace a disk")
TIGERBEETLE_SLOW_NODE: Final = Publication(_TIGERBEETLE, "TigerBeetle 0.16.11 was slow with one slow node")
