"""A member of a Kafka group whose coordinator assigns the partitions (KIP-848).

New assignments arrive in heartbeat responses. The member stops reading, commits its offsets, and reports the
partitions that it now owns in its next heartbeat. A *static* member may return after leaving, and then gets
its partitions back.

A commit that got no response may still arrive later. The member then leaves and rejoins with a new member id,
so that the late commit is rejected.

Sources: ``AbstractMembershipManager`` and ``ConsumerHeartbeatRequestManager`` of the Java client.
"""

import asyncio
from contextlib import suppress
from datetime import timedelta
from typing import Any, Final
from uuid import UUID

from simulator.kafka.client import BACKOFF_SECONDS, Disconnected, KafkaClient
from simulator.kafka.group import REQUEST_SECONDS, GroupMember, Refused

_JOIN: Final = 0
_LEAVE: Final = -1
_LEAVE_STATIC: Final = -2


class ConsumerMember(GroupMember):
    """A member of a group that uses the KIP-848 protocol.

    Args:
        client: the connections to the brokers, with the topic's metadata already loaded.
        group: the group's id.
        topic: the topic that the group reads.
        instance_id: the id of a static member, or None for a dynamic one.
    """

    def __init__(self, client: KafkaClient, group: str, topic: str, instance_id: str | None) -> None:
        super().__init__(client, group, topic)
        self._instance_id = instance_id
        self._assigned: frozenset[int] | None = None
        """A new assignment that the member has not applied yet."""
        self._is_complete = True
        """Whether the next heartbeat must include all fields, because it is the first or the previous one
        failed."""
        self._acknowledges = False
        """Whether the next heartbeat must report the partitions that the member owns."""
        self._is_removed = False
        self._must_leave = False
        self._is_due = asyncio.Event()
        """Set to send the next heartbeat immediately."""
        self._asking = asyncio.Lock()
        self._beating: asyncio.Task[None] | None = None
        self._rename()

    def _rename(self) -> None:
        self.member_id = str(UUID(int=self.client.random.getrandbits(128)))
        self.generation = _JOIN

    async def join(self) -> dict[tuple[str, int], int | None]:
        if self._beating is None:
            self._beating = asyncio.create_task(self._beat())
        while True:
            if self._is_removed or self._must_leave:
                self.owned = frozenset()
                await self._rejoin()
            if self._assigned is not None:
                self.owned, self._assigned, self._acknowledges = self._assigned, None, True
                self._is_due.set()
            if self.generation != _JOIN:
                self.must_join = False
                with suppress(Disconnected, Refused):
                    return await self._fetch_offsets(sorted(self.owned))
            await asyncio.sleep(BACKOFF_SECONDS)

    async def leave(self) -> None:
        self.must_join = self._must_leave = True

    def _give_up_identity(self) -> None:
        self._must_leave = True

    def _removed(self) -> None:
        self._is_removed = True

    async def _rejoin(self) -> None:
        """Prepare to rejoin. If the member must leave first, retry that until the coordinator responds."""
        async with self._asking:
            self._is_removed = False
            if self._must_leave:
                await self._leave()
                self._rename()
            self.generation = _JOIN
            self._assigned, self._is_complete, self._is_removed, self._must_leave = None, True, False, False

    async def _leave(self) -> None:
        epoch = _LEAVE if self._instance_id is None else _LEAVE_STATIC
        while not self._is_removed:
            with suppress(Disconnected, Refused):
                await self._ask(
                    "consumer_group_heartbeat",
                    REQUEST_SECONDS,
                    member_epoch=epoch,
                    instance_id=self._instance_id,
                )
                return
            await asyncio.sleep(BACKOFF_SECONDS)

    # -- heartbeats ------------------------------------------------------------------------------------------

    async def _beat(self) -> None:
        while True:
            seconds = BACKOFF_SECONDS
            if not self._is_removed and not self._must_leave:
                with suppress(Disconnected, Refused):  # _ask has already updated the member's state
                    async with self._asking:
                        seconds = await self._heartbeat()
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    await self._is_due.wait()
            self._is_due.clear()

    async def _heartbeat(self) -> float:
        """Send a heartbeat and handle the response. Return the number of seconds until the next one is
        due."""
        is_complete, names_owned = self._is_complete, self._assigned is None
        partitions = None
        if names_owned and (is_complete or self._acknowledges):
            topic_id = self.client.topic_ids[self._topic]
            partitions = [{"topic_id": topic_id, "partitions": sorted(self.owned)}] if self.owned else []
            self._acknowledges = False
        self._is_complete = True
        try:
            answer = await self._ask(
                "consumer_group_heartbeat",
                REQUEST_SECONDS,
                member_epoch=self.generation,
                instance_id=self._instance_id,
                rebalance_timeout=timedelta(seconds=10) if is_complete else timedelta(milliseconds=-1),
                subscribed_topic_names=[self._topic] if is_complete else None,
                topic_partitions=partitions,
            )
        except Disconnected, Refused:
            self._assigned = None  # the next response will contain the current assignment
            raise
        self._is_complete = False
        self._take(answer)
        return float(answer.heartbeat_interval / timedelta(seconds=1))

    def _take(self, answer: Any) -> None:
        self.generation = answer.member_epoch
        if answer.assignment is not None:
            rows = answer.assignment.topic_partitions
            assigned = frozenset(partition for row in rows for partition in row.partitions)
            if assigned != self.owned:
                self._assigned, self.must_join = assigned, True
            else:
                self._assigned = None
