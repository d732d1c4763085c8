"""Code shared by the members of Kafka groups: finding the coordinator, which may move, and fetching and
committing offsets.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping
from datetime import timedelta
from typing import Any, Final
from uuid import UUID

from kio.schema.errors import ErrorCode

from simulator.kafka.client import Disconnected, KafkaClient

REQUEST_SECONDS: Final = 2.0
_REMOVED: Final = (
    ErrorCode.fenced_instance_id,
    ErrorCode.fenced_member_epoch,
    ErrorCode.unknown_member_id,
)


class Refused(Exception):
    """The coordinator refuses a request.

    Args:
        code: Kafka's error code.
    """

    def __init__(self, code: ErrorCode) -> None:
        super().__init__(code.name)
        self.code = code


class GroupMember(ABC):
    """One member.

    Args:
        client: reaches the brokers. It knows the topic already.
        group: the group's id.
        topic: the topic that the group reads.

    Attributes:
        client, group: the same.
        generation: the generation or member epoch of its assignment.
        must_join: it has lost its partitions, or has to give them up.
        owned: the partitions that it reads.
    """

    def __init__(self, client: KafkaClient, group: str, topic: str) -> None:
        self.generation = -1
        self.must_join = True
        self.owned: frozenset[int] = frozenset()
        self.member_id = ""
        self.client = client
        self.group = group
        self._topic = topic
        self._coordinator: int | None = None

    @property
    def topic_id(self) -> bytes:
        """Of the topic that the group reads."""
        found: UUID = self.client.topic_ids[self._topic]
        return found.bytes

    @abstractmethod
    async def join(self) -> dict[tuple[str, int], int | None]:
        """Join, or take a new assignment, however long that takes. Returns the assigned partitions, and where
        to begin."""

    @abstractmethod
    async def leave(self) -> None:
        """Leave the group. :meth:`join` joins it again."""

    @abstractmethod
    def _give_up_identity(self) -> None:
        """A commit has no answer and may still arrive. Join as another member, so that it is refused."""

    @abstractmethod
    def _removed(self) -> None:
        """The coordinator has removed this member."""

    # -- offsets ---------------------------------------------------------------------------------------------

    async def commit(self, offsets: Mapping[int, int]) -> None:
        """Commit the offsets of partitions.

        Raises:
            Disconnected, Refused: they are not committed, as far as this member will ever know. It has to
                join again.
        """
        await self._commit(
            "offset_commit",
            offsets,
            generation_id_or_member_epoch=self.generation,
            retention_time=timedelta(milliseconds=-1),
        )

    async def stage(
        self, offsets: Mapping[int, int], transactional_id: str, producer_id: int, epoch: int
    ) -> None:
        """Commit them with the transaction of a producer.

        Raises:
            Disconnected, Refused: as :meth:`commit`.
        """
        await self._commit(
            "txn_offset_commit",
            offsets,
            generation_id=self.generation,
            transactional_id=transactional_id,
            producer_id=producer_id,
            producer_epoch=epoch,
        )

    async def _commit(self, name: str, offsets: Mapping[int, int], **values: Any) -> None:
        rows = [
            {"partition_index": partition, "committed_offset": offset, "committed_leader_epoch": -1}
            for partition, offset in offsets.items()
        ]
        topic = {
            "name": self._topic,
            "topic_id": self.client.topic_ids[self._topic],
            "partitions": rows,
        }
        is_old = self.client.invariants.is_old(self.group, self.generation)
        try:
            answer = await self._ask(name, REQUEST_SECONDS, topics=[topic], **values)
            for row in answer.topics[0].partitions:
                self._check(row.error_code)
        except Disconnected:
            self.must_join = True
            self._give_up_identity()
            raise
        except Refused:
            self.must_join = True
            raise
        if is_old:
            self.client.invariants.old_generation_committed(self.group, self.generation)

    async def _fetch_offsets(self, partitions: list[int]) -> dict[tuple[str, int], int | None]:
        topics = [{"name": self._topic, "partition_indexes": partitions}]
        answer = await self._ask(
            "offset_fetch",
            REQUEST_SECONDS,
            topics=topics,
            groups=[{"group_id": self.group, "topics": topics}],
            require_stable=True,
        )
        group = answer.groups[0] if hasattr(answer, "groups") else answer
        found: dict[tuple[str, int], int | None] = {}
        for topic in group.topics:
            for row in topic.partitions:
                self._check(row.error_code)
                found[topic.name, row.partition_index] = (
                    None if row.committed_offset < 0 else row.committed_offset
                )
        return found

    # -- the coordinator -------------------------------------------------------------------------------------

    async def _ask(self, name: str, seconds: float, **values: Any) -> Any:
        """The coordinator's answer.

        Raises:
            Disconnected, Refused: there is none, or it is an error.
        """
        if self._coordinator is None:
            self._coordinator = await self.client.find_coordinator(self.group, 0)
        try:
            answer = await self.client.ask(
                self._coordinator, name, seconds, group_id=self.group, member_id=self.member_id, **values
            )
        except Disconnected:
            self._coordinator = None
            raise
        code = getattr(answer, "error_code", ErrorCode.none)
        if code == ErrorCode.member_id_required:
            self.member_id = answer.member_id
        self._check(code)
        return answer

    def _check(self, code: ErrorCode) -> None:
        """Note what an error means for this member, and raise it."""
        if code == ErrorCode.none:
            return
        if code in (ErrorCode.not_coordinator, ErrorCode.coordinator_not_available):
            self._coordinator = None
        elif code in _REMOVED:
            self.must_join = True
            self._removed()
        elif code in (ErrorCode.illegal_generation, ErrorCode.rebalance_in_progress):
            self.must_join = True
        raise Refused(code)
