"""Share group members for a simulated cluster, which tests drive one request at a time."""

import itertools
from collections.abc import Mapping, Sequence
from datetime import timedelta
from typing import Any, NamedTuple
from uuid import UUID

from tests.broker.broker_kit import TOPIC, World
from tests.kafka.kafka_kit import SimClient

GROUP = "workers"
GAP, ACCEPT, RELEASE, REJECT, RENEW = range(5)
_names = itertools.count()


class Answer(NamedTuple):
    """A summary of a broker's response for partition 0, or of an error for the whole request."""

    acquired: list[tuple[int, int, int]]
    """The acquired ranges, as (first offset, last offset, delivery count)."""
    code: str
    outcome: str
    """The name of the error code for the acknowledgements."""


def set_group(world: World, **settings: str) -> None:
    """Change the group's settings with IncrementalAlterConfigs, and wait until all brokers have them."""
    configs = [
        {"name": name.replace("_", "."), "config_operation": 0, "value": value}
        for name, value in settings.items()
    ]
    resources = [{"resource_type": 32, "resource_name": GROUP, "configs": configs}]
    client = SimClient(world.cluster, "admin")
    answer = client.ask(world.leader(), "incremental_alter_configs", 1, resources=resources)
    response = world.cluster.run(answer, node="admin")
    assert response.responses[0].error_code.name == "none", response
    wanted = {each["name"]: each["value"] for each in configs}.items()
    brokers = world.cluster.brokers.values()
    world.until(lambda: all(wanted <= each.image.group_settings.get(GROUP, {}).items() for each in brokers))


class Member:
    """A member that reads partition 0 of the topic from one broker.

    Args:
        world: A cluster whose brokers listen for Kafka clients.
        broker_id: The broker to connect to, or None for the partition's leader.
    """

    def __init__(self, world: World, broker_id: int | None = None, member_id: str = "") -> None:
        self._world = world
        number = next(_names)
        self.node = f"member-{number}"
        self.member_id = member_id or str(UUID(int=number))
        self.client = SimClient(world.cluster, self.node)
        self.epoch = 0
        self._run(self.client.connect(world.leader() if broker_id is None else broker_id))

    def _run(self, work: Any) -> Any:
        return self._world.cluster.run(work, node=self.node)

    def begin(self, name: str, version: int, **values: Any) -> Any:
        """Send a request, and return an asyncio task whose result is the response."""
        values = {"group_id": GROUP, "member_id": self.member_id, **values}
        return self._world.loop.run_as(self.node, self.client.call(name, version, **values))

    def answer(self, asked: Any, seconds: float = 30.0) -> Any:
        self._world.loop.run_until(asked.done, seconds)
        return asked.result()

    def _topics(self, acks: Mapping[tuple[int, int], Sequence[int]], *, always: bool) -> list[dict[str, Any]]:
        batches = [
            {"first_offset": first, "last_offset": last, "acknowledge_types": tuple(types)}
            for (first, last), types in acks.items()
        ]
        partition = {"partition_index": 0, "acknowledgement_batches": batches}
        topic_id = UUID(bytes=self._world.topic_id)
        return [{"topic_id": topic_id, "partitions": [partition]}] if batches or always else []

    def begin_fetch(
        self,
        acks: Mapping[tuple[int, int], Sequence[int]] = {},
        *,
        epoch: int | None = None,
        records: int = 500,
        wait_ms: int = 500,
        **values: Any,
    ) -> Any:
        """Send a ShareFetch request, and return an asyncio task whose result is the response."""
        epoch = self.epoch if epoch is None else epoch
        asked = {
            "share_session_epoch": epoch,
            "max_wait": timedelta(milliseconds=wait_ms),
            "min_bytes": 1,
            "max_bytes": 1 << 20,
            "max_records": records,
            "batch_size": 500,
            "topics": self._topics(acks, always=not epoch),
            "forgotten_topics_data": [],
        }
        if epoch >= 0:
            self.epoch = epoch + 1
        return self.begin("share_fetch", 2, **{**asked, **values})

    def fetch(self, acks: Mapping[tuple[int, int], Sequence[int]] = {}, **values: Any) -> Answer:
        """Fetch from partition 0, and return the acquired records and the outcome of the acknowledgements."""
        return read(self.answer(self.begin_fetch(acks, **values)))

    def acknowledge(
        self, acks: Mapping[tuple[int, int], Sequence[int]], *, epoch: int | None = None, renew: bool = False
    ) -> str:
        """Send acknowledgements, and return the name of the error code for partition 0 or the whole
        request.
        """
        epoch = self.epoch if epoch is None else epoch
        if epoch > 0:
            self.epoch = epoch + 1
        topics = self._topics(acks, always=False)
        asked = self.begin(
            "share_acknowledge", 2, share_session_epoch=epoch, is_renew_ack=renew, topics=topics
        )
        response = self.answer(asked)
        rows = [row for topic in response.responses for row in topic.partitions]
        return (rows[0] if rows else response).error_code.name

    def heartbeat(self, epoch: int, topics: Sequence[str] | None = None) -> Any:
        """Send a heartbeat, and return the response. The member must be connected to the coordinator."""
        return self.answer(
            self.begin(
                "share_group_heartbeat", 1, member_epoch=epoch, rack_id=None, subscribed_topic_names=topics
            )
        )

    def kill(self) -> None:
        """Kill the member's simulated process."""
        self._world.loop.kill(self.node)


def read(response: Any) -> Answer:
    """Extract the part of a ShareFetch response that concerns partition 0."""
    if response.error_code:
        return Answer([], response.error_code.name, "none")
    rows = [row for topic in response.responses for row in topic.partitions]
    if not rows:
        return Answer([], "none", "none")
    acquired = [
        (each.first_offset, each.last_offset, each.delivery_count) for each in rows[0].acquired_records
    ]
    return Answer(acquired, rows[0].error_code.name, outcome(rows[0].acknowledge_error_code))


def outcome(code: int) -> str:
    """Return the name of an error code."""
    from kio.schema.errors import ErrorCode

    return ErrorCode(code).name


__all__ = ["TOPIC"]
