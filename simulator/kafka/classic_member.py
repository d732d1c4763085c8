"""A member of a classic Kafka group, which joins, receives partitions and commits offsets.

One member, the leader, assigns the partitions for each *generation*. When the coordinator reports a
rebalance, a member finishes and commits its records, and rejoins (the *eager* protocol). Heartbeats continue
while it works. A commit that got no response may still arrive later, so the member then rejoins as a new
member. That starts a generation in which the late commit is rejected.

Sources: ``ConsumerCoordinator`` and ``AbstractCoordinator`` of the Java client.
"""

import asyncio
import io
import struct
from collections.abc import Iterable
from contextlib import suppress
from datetime import timedelta
from typing import Any, Final

from kio.schema.consumer_protocol_assignment.v0.data import ConsumerProtocolAssignment
from kio.schema.consumer_protocol_subscription.v0.data import ConsumerProtocolSubscription
from kio.schema.errors import ErrorCode
from kio.serial import entity_reader, entity_writer

from raftlog.kafka.entities import make_entity
from simulator.kafka.client import BACKOFF_SECONDS, Disconnected, KafkaClient
from simulator.kafka.group import REQUEST_SECONDS, GroupMember, Refused

PROTOCOL: Final = "roundrobin"
_VERSION: Final = struct.pack(">h", 0)


class ClassicMember(GroupMember):
    """A member of a group that uses the classic protocol.

    Args:
        client: the connections to the brokers, with the topic's metadata already loaded.
        group: the group's id.
        topic: the topic that the group reads.
        partitions: the topic's number of partitions.
        session_seconds: the member is removed after this long without a heartbeat.
        rebalance_seconds: how long the group waits for the member to rejoin.

    Attributes:
        is_guest: whether the coordinator assigns the partitions, because other members use the newer
            protocol.
    """

    def __init__(
        self,
        client: KafkaClient,
        group: str,
        topic: str,
        partitions: int,
        *,
        session_seconds: float,
        rebalance_seconds: float,
    ) -> None:
        super().__init__(client, group, topic)
        self._partitions = partitions
        self._session_seconds = session_seconds
        self._rebalance_seconds = rebalance_seconds
        self._beating: asyncio.Task[None] | None = None
        self.is_guest = False

    # -- joining ---------------------------------------------------------------------------------------------

    async def join(self) -> dict[tuple[str, int], int | None]:
        self.owned = frozenset()
        while True:
            try:
                assigned = await self._join()
                offsets = await self._fetch_offsets(assigned)
            except (Disconnected, Refused) as error:
                if not isinstance(error, Refused) or error.code != ErrorCode.member_id_required:
                    await asyncio.sleep(BACKOFF_SECONDS)
                continue
            self.must_join, self.owned = False, frozenset(assigned)
            if self._beating is None:
                self._beating = asyncio.create_task(self._beat())
            return offsets

    async def _join(self) -> list[int]:
        writer = entity_writer(ConsumerProtocolSubscription)
        joined = await self._ask(
            "join_group",
            self._rebalance_seconds + REQUEST_SECONDS,
            session_timeout=timedelta(seconds=self._session_seconds),
            rebalance_timeout=timedelta(seconds=self._rebalance_seconds),
            protocol_type="consumer",
            protocols=[
                {
                    "name": PROTOCOL,
                    "metadata": _encode(writer, ConsumerProtocolSubscription, topics=[self._topic]),
                }
            ],
        )
        self.member_id, self.generation = joined.member_id, joined.generation_id
        self.is_guest = not joined.leader
        self.client.invariants.joined(self.group, joined.generation_id, joined.leader)
        assignments = self._assign(joined.members) if joined.leader == joined.member_id else []
        synced = await self._ask(
            "sync_group",
            self._rebalance_seconds + REQUEST_SECONDS,
            generation_id=self.generation,
            protocol_type="consumer",
            protocol_name=PROTOCOL,
            assignments=assignments,
        )
        assigned, _ = entity_reader(ConsumerProtocolAssignment)(synced.assignment, len(_VERSION))
        return [partition for topic in assigned.assigned_partitions for partition in topic.partitions]

    def _assign(self, members: Iterable[Any]) -> list[dict[str, Any]]:
        """Assign the partitions round-robin, as the group's leader."""
        writer = entity_writer(ConsumerProtocolAssignment)
        names = sorted(member.member_id for member in members)
        return [
            {
                "member_id": name,
                "assignment": _encode(
                    writer,
                    ConsumerProtocolAssignment,
                    assigned_partitions=[
                        {
                            "topic": self._topic,
                            "partitions": range(number, self._partitions, len(names)),
                        }
                    ],
                ),
            }
            for number, name in enumerate(names)
        ]

    # -- while it is a member --------------------------------------------------------------------------------

    async def _beat(self) -> None:
        while True:
            await asyncio.sleep(self._session_seconds / 3)
            if not self.must_join:
                with suppress(Disconnected, Refused):  # _ask has already updated the member's state
                    await self._ask("heartbeat", REQUEST_SECONDS, generation_id=self.generation)

    async def leave(self) -> None:
        """Leave the group, and ignore any error from the coordinator."""
        with suppress(Disconnected, Refused):
            await self._ask("leave_group", REQUEST_SECONDS, members=[{"member_id": self.member_id}])
        self.member_id, self.must_join = "", True

    def _give_up_identity(self) -> None:
        self.member_id = ""

    def _removed(self) -> None:
        self.member_id = ""


def _encode(writer: Any, cls: Any, **values: Any) -> bytes:
    """Encode a subscription or an assignment, prefixed with its version."""
    buffer = io.BytesIO()
    buffer.write(_VERSION)
    writer(buffer, make_entity(cls, values))
    return buffer.getvalue()
