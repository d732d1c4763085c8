"""Objects that are pickled between processes, which may run different releases during an upgrade."""

from __future__ import annotations

from typing import Any

import raftlog
from raftlog.actors.broker import BrokerInfo, BrokerLaunch
from raftlog.actors.broker_processes import ClusterSpec
from raftlog.broker.bootstrap.founding import FoundingPlan
from raftlog.broker.bootstrap.joining import JoiningPlan
from raftlog.client.cluster.cluster_client import Bootstrap
from raftlog.client.processing.process_loop import Work
from raftlog.config import BrokerConfig, ProcessConfig, TopicConfig
from raftlog.data.spans import Offsets
from raftlog.errors import OffsetOutOfRange, RaftlogError

ADDRESSES = (("127.0.0.1", 9001), ("127.0.0.1", 9002))
SECRET = bytes(range(32))


def travellers() -> dict[str, Any]:
    """Return one sample of each kind of pickled object, by name."""
    place = raftlog.TopicPartition("orders", 1)
    plan = FoundingPlan("id", "name", SECRET, (0, 1, 2))
    bootstrap = Bootstrap("name", "id", SECRET, ADDRESSES)
    config: dict[str, object] = {"heartbeat_ms": 50}
    return {
        "Log": raftlog.Log(bootstrap),
        "aio.Log": raftlog.aio.Log(bootstrap),
        "Bootstrap": bootstrap,
        "FoundingPlan": plan,
        "JoiningPlan": JoiningPlan("id", "name", SECRET, ADDRESSES),
        "ClusterSpec": ClusterSpec("name", 3, "~/data", True, config, "127.0.0.1", 2, 20.0),
        "BrokerLaunch": BrokerLaunch("name", 1, "~/data", "127.0.0.1", plan, "zone", config, True),
        "BrokerInfo": BrokerInfo(1, (7, "127.0.0.1", 9001), "node", 4711),
        "Work": Work(("orders",), None, "group", ProcessConfig(retries=1), "worker", True),
        "BrokerConfig": BrokerConfig(heartbeat_ms=50),
        "TopicConfig": TopicConfig(retention_ms=1),
        "Offsets": Offsets({place: 7}, {place: 3}),
        "TopicPartition": place,
        "Record": raftlog.Record("orders", 1, 2, 3, b"key", b"value", (("name", None),)),
        "RecordMetadata": raftlog.RecordMetadata("orders", 1, 2, 3),
        "Output": raftlog.Output(b"value", b"key", "orders"),
        "error": OffsetOutOfRange("gone", start=7),
    }


def content(each: Any) -> Any:
    """Return a value by which to compare two objects, including those that do not implement equality."""
    if isinstance(each, RaftlogError):
        return type(each), each.message, each.details
    if isinstance(each, Offsets):
        return dict(each), each.starts
    return each.bootstrap if isinstance(each, raftlog.Log | raftlog.aio.Log) else each
