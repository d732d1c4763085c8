"""Code shared by the members of Kafka groups: finding the coordinator, which may move, and fetching and
committing offsets.
"""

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
    """The coordinator rejected a request.

    Args:
        code: Kafka's error code.
    """

    def __init__(self, code: ErrorCode) -> None:
        super().__init__(code.name)
        self.code = code


class GroupMember(ABC):
    """The base class of group members of both protocols.

    Args:
        client: the connections to the brokers, with the topic's metadata already loaded.
        group: the group's id.
        topic: the topic that the group reads.

    Attributes:
        client, group: as above.
        generation: the generation or member epoch of its assignment.
        must_join: whether the member has lost its partitions or must give them up.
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
        """The id of the topic that the group reads."""
        found: UUID = self.client.topic_ids[self._topic]
        return found.bytes

    @abstractmethod
    async def join(self) -> dict[tuple[str, int], int | None]:
        """Join the group or apply a new assignment, retrying until that succeeds. Return the start offset of
        each assigned partition."""

    @abstractmethod
    async def leave(self) -> None:
        """Leave the group. :meth:`join` joins it again."""

    @abstractmethod
    def _give_up_identity(self) -> None:
        """Arrange to rejoin with a new member id, so that a commit that got no response is rejected if it
        arrives late."""

    @abstractmethod
    def _removed(self) -> None:
        """Handle the removal of this member by the coordinator."""

    # -- offsets ---------------------------------------------------------------------------------------------

    async def commit(self, offsets: Mapping[int, int]) -> None:
        """Commit the offsets of partitions.

        Raises:
            Disconnected, Refused: the commit was not confirmed, and the member must rejoin.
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
        """Add offsets to a producer's transaction, so that they are committed with it.

        Raises:
            Disconnected, Refused: as for :meth:`commit`.
        """
        await self._commit(
            "txn_offset_commit",
            offsets,
            generation_id_or_member_epoch=self.generation,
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
        """Send a request to the coordinator and return its response.

        Raises:
            Disconnected, Refused: no response arrived, or the response is an error.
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
        """If the code is an error, update the member's state accordingly and raise Refused."""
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
