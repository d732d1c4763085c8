"""Helpers that test_consumer_groups.py shares with other tests."""

from __future__ import annotations

import uuid
from datetime import timedelta
from typing import Any

from raftlog.testing import LocalCluster
from tests.kafka.kafka_kit import Client

TOPIC = "orders"


class Member:
    """A group member that, like Kafka's clients, sends only the heartbeat fields that have changed."""

    def __init__(self, cluster: LocalCluster, group: str, version: int = 1, **options: Any) -> None:
        self.client = Client(cluster.kafka_servers)
        self.group = group
        self.version = version
        self.member_id = "" if version == 0 else str(uuid.uuid4())
        self.epoch = 0
        self.assigned: set[int] = set()
        options = {"subscribed_topic_names": [TOPIC]} | options
        self.beat(rebalance_timeout=timedelta(seconds=60), topic_partitions=[], **options)

    def ask(self, **values: Any) -> Any:
        values = {
            "group_id": self.group,
            "member_id": self.member_id,
            "member_epoch": self.epoch,
            "rebalance_timeout": timedelta(milliseconds=-1),
            "subscribed_topic_names": None,
            "topic_partitions": None,
        } | values
        return self.client.ask("consumer_group_heartbeat", self.version, **values)

    def beat(self, **values: Any) -> bool:
        """Send a heartbeat, and return whether the response contained an assignment."""
        answer = self.ask(**values)
        assert not answer.error_code, answer
        self.member_id, self.epoch = answer.member_id, answer.member_epoch
        if answer.assignment is not None:
            self.assigned = {part for row in answer.assignment.topic_partitions for part in row.partitions}
        return answer.assignment is not None

    def owned(self, cluster: LocalCluster, *partitions: int) -> list[dict[str, Any]]:
        """Return the ``topic_partitions`` field with which a heartbeat reports these partitions as owned."""
        topic_id = uuid.UUID(hex=cluster.log.describe_topic(TOPIC).topic_id)
        return [{"topic_id": topic_id, "partitions": partitions}]

    def leave(self) -> None:
        self.ask(member_epoch=-1)
        self.client.close()
