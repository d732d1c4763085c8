"""A Kafka admin client that creates a topic and alters it while other clients write and read.

The client retries each change until a broker confirms it, so the topic must end up in the requested state. It
also deletes records from topics that have no transactions.
"""

import asyncio
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any, Final

from kio.schema.errors import ErrorCode

from simulator.checks.history import Place
from simulator.kafka.client import BACKOFF_SECONDS, Disconnected, KafkaClient
from simulator.kafka.consumer import KafkaConsumer

_TIMEOUT: Final = timedelta(seconds=1)
_TOPIC: Final = 2
_SET: Final = 0
_REPEATABLE: Final = (
    ErrorCode.kafka_storage_error,
    ErrorCode.leader_not_available,
    ErrorCode.not_controller,
    ErrorCode.not_enough_replicas,
    ErrorCode.not_enough_replicas_after_append,
    ErrorCode.not_leader_or_follower,
    ErrorCode.offset_out_of_range,
    ErrorCode.request_timed_out,
    ErrorCode.unknown_topic_or_partition,
)


@dataclass
class WantedTopic:
    """The state that the admin client has requested for the topic.

    Args:
        name: the topic's name.
    """

    name: str
    partitions: int = 1
    settings: dict[str, str] = field(default_factory=dict)


class KafkaAdmin:
    """A simulated Kafka admin client.

    Args:
        client: the connections to the brokers.
        topic: the topic that it creates and changes.
    """

    def __init__(self, client: KafkaClient, topic: WantedTopic) -> None:
        self._client = client
        self._topic = topic

    @property
    def can_alter(self) -> bool:
        """Whether the client may change another setting.

        A client without IncrementalAlterConfigs changes only one setting. Its requests replace all settings,
        so a delayed duplicate of one request would undo the next change.
        """
        return self._is_incremental or not self._topic.settings

    @property
    def _is_incremental(self) -> bool:
        return "incremental_alter_configs" in self._client.kind.versions

    async def create(self) -> None:
        """Create the topic unless it exists, then request its wanted partition count and settings again.

        This client may be replacing one that was killed before a broker had confirmed those changes.
        """
        topic = self._topic
        row = {"name": topic.name, "num_partitions": 1, "replication_factor": -1, "assignments": []}
        await self._change("create_topics", "topics", ErrorCode.topic_already_exists, topics=[row])
        await self._ask_for_partitions()
        for name in topic.settings:
            await self._ask_for_setting(name)

    async def add_partition(self) -> None:
        """Add a partition."""
        self._topic.partitions += 1
        await self._ask_for_partitions()

    async def _ask_for_partitions(self) -> None:
        row = {"name": self._topic.name, "count": self._topic.partitions, "assignments": None}
        # INVALID_PARTITIONS counts as success: it is the response if the topic already has this many
        # partitions.
        await self._change("create_partitions", "results", ErrorCode.invalid_partitions, topics=[row])

    async def alter(self, name: str, value: str) -> None:
        """Change a setting that has not been changed before."""
        self._topic.settings[name] = value
        await self._ask_for_setting(name)

    async def _ask_for_setting(self, name: str) -> None:
        setting = {"name": name, "value": self._topic.settings[name], "config_operation": _SET}
        resource = {"resource_type": _TOPIC, "resource_name": self._topic.name, "configs": [setting]}
        request = "incremental_alter_configs" if self._is_incremental else "alter_configs"
        await self._change(request, "responses", resources=[resource])

    async def _change(self, name: str, rows: str, *is_done: ErrorCode, **values: Any) -> None:
        while True:
            try:
                answer = await self._client.ask_any(name, timeout=_TIMEOUT, validate_only=False, **values)
            except Disconnected:
                pass
            else:
                (row,) = getattr(answer, rows)
                if row.error_code in (ErrorCode.none, *is_done):
                    return
                assert row.error_code in _REPEATABLE, (name, row)
            await asyncio.sleep(BACKOFF_SECONDS)

    async def delete_records(self, places: dict[tuple[str, int], int | None]) -> None:
        """Delete the older records of a partition."""
        client = self._client
        ends = await KafkaConsumer(client, places).find_ends()
        topic, partition = client.random.choice(list(places))
        place: Place = f"{topic}/{partition}"
        offset = client.random.randint(0, ends[place])
        client.invariants.deletes(place, offset)
        row = {"name": topic, "partitions": [{"partition_index": partition, "offset": offset}]}
        while True:
            leader = client.leader(place)
            if leader is not None:
                try:
                    answer = await client.ask(leader, "delete_records", 2.0, topics=[row], timeout=_TIMEOUT)
                except Disconnected:
                    pass
                else:
                    (found,) = answer.topics[0].partitions
                    if found.error_code == ErrorCode.none:
                        client.invariants.deleted(place, offset, found.low_watermark)
                        return
                    assert found.error_code in _REPEATABLE, found
            await client.refresh(topic)

    async def check(self) -> None:
        """Check that the topic has the requested partitions and settings.

        Raises:
            Violation: the topic differs from what was requested.
        """
        topic, client = self._topic, self._client
        await client.refresh(topic.name)
        resource = {"resource_type": _TOPIC, "resource_name": topic.name, "configuration_keys": None}
        answer = await client.ask_any("describe_configs", resources=[resource])
        found = {row.name: row.value for row in answer.results[0].configs}
        client.invariants.changed(topic.name, topic.partitions, client.partitions(topic.name))
        for name, value in topic.settings.items():
            client.invariants.changed(f"{topic.name}: {name}", value, found[name])
