"""A member of a share group (KIP-932), which acquires individual records and acknowledges each one.

The member fetches from the brokers in turn, and sends its acknowledgements with the next request to the same
broker. If a share session breaks, its pending acknowledgements are dropped, and the records are delivered to
other members.

Sources: ``ShareConsumeRequestManager``, ``ShareSessionHandler`` and ``ShareHeartbeatRequestManager`` of the
Java client.
"""

import asyncio
from contextlib import suppress
from datetime import timedelta
from typing import Any, Final, NamedTuple
from uuid import UUID

from kio.schema.errors import ErrorCode

from raftlog.record.codec import decode_batch
from simulator.kafka.client import BACKOFF_SECONDS, KINDS, Disconnected, KafkaClient, Kind
from simulator.kafka.consumer import REQUEST_SECONDS, batches_of

JAVA: Final = Kind(
    "Java 4.2",
    {**KINDS[0].versions, "share_acknowledge": 2, "share_fetch": 2, "share_group_heartbeat": 1},
    bumps_epoch=True,
)
ACCEPT, RELEASE = 1, 2
_WAIT_SECONDS: Final = 0.2
_JOIN: Final = 0


class Acquired(NamedTuple):
    """A record that the member has acquired for a limited time."""

    broker_id: int
    partition: int
    offset: int
    value: bytes
    delivery: int
    """The number of times that the record has been delivered."""


class ShareMember:
    """A member of a share group.

    Args:
        client: the connections to the brokers.
        group: the group's id.
        topic: the topic that the group reads.
    """

    def __init__(self, client: KafkaClient, group: str, topic: str) -> None:
        self._client = client
        self._member = {"group_id": group, "member_id": str(UUID(int=client.random.getrandbits(128)))}
        self._group, self._topic = group, topic
        self._epoch = _JOIN
        self._next_heartbeat = 0.0
        self._assigned: set[int] = set()
        self._sessions: dict[int, int] = {}
        """The next share session epoch for each broker. A broker without a session has no entry."""
        self._places: dict[int, set[int]] = {}
        """The partitions in the share session with each broker."""
        self._outcomes: dict[int, dict[int, dict[int, int]]] = {}
        """The type of each pending acknowledgement, by broker, partition and offset."""
        self._turn = 0

    def end(self, record: Acquired, kind: int) -> None:
        """Queue an acknowledgement (ACCEPT or RELEASE) for a record."""
        if record.broker_id in self._sessions:
            partition = self._outcomes.setdefault(record.broker_id, {}).setdefault(record.partition, {})
            partition[record.offset] = kind

    async def poll(self) -> list[Acquired]:
        """Return the next records. The list may be empty."""
        await self._client.load(self._topic)
        if asyncio.get_running_loop().time() >= self._next_heartbeat:
            with suppress(Disconnected):
                await self._heartbeat()
        leaders = {each: self._client.leader(f"{self._topic}/{each}") for each in sorted(self._assigned)}
        brokers = sorted({each for each in leaders.values() if each is not None})
        if not brokers:
            await asyncio.sleep(BACKOFF_SECONDS)
            await self._client.refresh(self._topic)
            return []
        self._turn += 1
        broker_id = brokers[self._turn % len(brokers)]
        try:
            return await self._fetch(broker_id, {each for each, led in leaders.items() if led == broker_id})
        except Disconnected:
            self._forget(broker_id)
            await self._client.refresh(self._topic)
            return []

    def _forget(self, broker_id: int) -> None:
        """Discard a broken share session, together with its pending acknowledgements."""
        self._sessions.pop(broker_id, None)
        self._places.pop(broker_id, None)
        self._outcomes.pop(broker_id, None)

    async def _heartbeat(self) -> None:
        coordinator = await self._client.find_coordinator(self._group, 0)
        answer = await self._client.ask(
            coordinator,
            "share_group_heartbeat",
            REQUEST_SECONDS,
            **self._member,
            member_epoch=self._epoch,
            subscribed_topic_names=[self._topic] if self._epoch == _JOIN else None,
        )
        if answer.error_code != ErrorCode.none:
            self._epoch = _JOIN
            return
        self._epoch = answer.member_epoch
        self._next_heartbeat = asyncio.get_running_loop().time() + answer.heartbeat_interval.total_seconds()
        if answer.assignment is not None:
            self._assigned = {
                each for topic in answer.assignment.topic_partitions for each in topic.partitions
            }

    async def _fetch(self, broker_id: int, wanted: set[int]) -> list[Acquired]:
        epoch = self._sessions.get(broker_id, 0)
        outcomes = self._outcomes.pop(broker_id, {}) if epoch else {}
        known = self._places.get(broker_id, set())
        topic_id = self._client.topic_ids[self._topic]
        rows = [
            {
                "partition_index": each,
                "acknowledgement_batches": [
                    {"first_offset": offset, "last_offset": offset, "acknowledge_types": (kind,)}
                    for offset, kind in sorted(outcomes.get(each, {}).items())
                ],
            }
            for each in sorted((wanted - known) | outcomes.keys())
        ]
        forgotten = sorted(known - wanted)
        response = await self._client.ask(
            broker_id,
            "share_fetch",
            _WAIT_SECONDS + REQUEST_SECONDS,
            **self._member,
            share_session_epoch=epoch,
            max_wait=timedelta(seconds=_WAIT_SECONDS),
            min_bytes=1,
            max_bytes=1 << 20,
            max_records=self._client.random.choice([1, 5, 50]),
            batch_size=50,
            share_acquire_mode=self._client.random.choice([0, 1]),
            topics=[{"topic_id": topic_id, "partitions": rows}] if rows else [],
            forgotten_topics_data=[{"topic_id": topic_id, "partitions": forgotten}] if forgotten else [],
        )
        if response.error_code != ErrorCode.none:
            self._forget(broker_id)
            await asyncio.sleep(BACKOFF_SECONDS)
            return []
        self._sessions[broker_id], self._places[broker_id] = epoch + 1, wanted
        return [
            record
            for topic in response.responses
            for answer in topic.partitions
            for record in await self._take(broker_id, answer)
        ]

    async def _take(self, broker_id: int, answer: Any) -> list[Acquired]:
        if answer.error_code != ErrorCode.none:
            await asyncio.sleep(BACKOFF_SECONDS)
            await self._client.refresh(self._topic)
            return []
        partition = answer.partition_index
        counts = {
            offset: each.delivery_count
            for each in answer.acquired_records
            for offset in range(each.first_offset, each.last_offset + 1)
        }
        found = {}
        for header, batch in batches_of(answer.records):
            if not header.is_control:
                for record in decode_batch(batch, self._topic, partition):
                    if record.offset in counts:
                        found[record.offset] = bytes(record.value or b"")
        if counts.keys() != found.keys():
            raise AssertionError(
                f"the member acquired offsets {sorted(counts)}, but the response has records only at "
                f"{sorted(found)}"
            )
        return [
            Acquired(broker_id, partition, offset, value, counts[offset]) for offset, value in found.items()
        ]
