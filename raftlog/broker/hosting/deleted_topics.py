"""The end of deleted topics: no record may be acknowledged that nobody can read any more.

A broker takes its replicas of a topic out of service in the step in which it applies the topic's deletion.
Others apply it a moment later, or much later if they are cut off, and until then a leader may commit with
those that know as little. So a deletion is answered when too few such brokers are left, and so is the
creation of a topic under the name of a deleted one:

==================================== =========================================================================
a broker that has not confirmed it   may acknowledge records
==================================== =========================================================================
answers                              until it has applied the deletion, which it says itself
is not running                       no more: it takes no records after a start before it has caught up
is silent                            for ``_GONE_S``. Ray ends the processes of a node that it cannot reach
                                     for a minute, and a process that stood still for so long catches up first
==================================== =========================================================================

Only the leader of the metadata group waits for others. Deletions that it does not remember are older than its
last start.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from typing import Final, Protocol

from raftlog.broker.replication.leader_router import LeaderRouter
from raftlog.broker.replication.peers import Peers
from raftlog.errors import Busy, ConnectionLost, RaftlogError, UnknownReplica
from raftlog.net.network import Runtime
from raftlog.net.rpc import MetadataRequest
from raftlog.state.image import Partition, Topic
from raftlog.state.metadata import METADATA_TOPIC_ID, MetadataState
from raftlog.storage.replica_log import ReplicaLog

_GONE_S: Final = 90.0
_STILL_S: Final = 60.0
"""After standing still for so long, which is shorter, a broker does not trust its metadata."""
_PATIENCE_S: Final = 4.0
"""A request waits no longer. Clients repeat it."""
_ASK_S: Final = 1.0
_PAUSE_MIN_S: Final = 0.002
_PAUSE_MAX_S: Final = 0.2


class Endable(Protocol):
    """A replica."""

    log: ReplicaLog

    @property
    def name(self) -> str: ...

    def retire(self, error: RaftlogError) -> None: ...


class Host(Protocol):
    """The broker."""

    runtime: Runtime
    peers: Peers

    @property
    def broker_id(self) -> int: ...

    @property
    def image(self) -> MetadataState: ...

    @property
    def router(self) -> LeaderRouter: ...


class DeletedTopics:
    """Ends the topics that the metadata have no more, on this broker and, as far as it leads the metadata
    group, everywhere.

    Args:
        host: the broker.
        replicas: those that run here.
        last_heard_ms: returns when another broker was last heard, or this one began to listen.
    """

    def __init__(self, host: Host, replicas: Iterable[Endable], last_heard_ms: Callable[[int], int]) -> None:
        self._host = host
        self._replicas = replicas
        self._last_heard_ms = last_heard_ms
        self._loop = asyncio.get_running_loop()
        self._current_until_s = 0.0
        self._seen = 0
        self._known: dict[int, int] = {}
        """Broker -> up to which index it has applied the metadata, as it has said itself."""
        self._ended: dict[int, int] = {}
        """Broker -> index up to which the metadata were applied here when it was not running."""
        self._removed_ms: dict[int, int] = {}
        """Removed broker -> when it was last heard. Nobody listens for it any more."""

    # -- on this broker --------------------------------------------------------------------------------------

    def metadata_applied(self) -> None:
        """Take the replicas of deleted topics out of service. Called in the step that has applied newer
        metadata, so that nothing can be appended in between."""
        self._note_removed()
        revision = self._host.image.deletion_revision
        if revision != self._seen:
            self._seen = revision
            for replica in list(self._replicas):
                self.end_if_deleted(replica)

    def _note_removed(self) -> None:
        removed = self._host.image.removed
        if len(removed) != len(self._removed_ms):
            self._removed_ms = {each: self._heard_ms(each) for each in removed}

    def _heard_ms(self, broker_id: int) -> int:
        return self._removed_ms.get(broker_id) or self._last_heard_ms(broker_id)

    def end_if_deleted(self, replica: Endable) -> None:
        """Take a replica out of service if its topic was deleted."""
        topic_id = replica.log.spec.topic_id
        if topic_id != METADATA_TOPIC_ID and self._host.image.topic_by_id(topic_id) is None:
            replica.retire(UnknownReplica(f"{replica.name} is not on this broker any more"))

    def check_current(self) -> None:
        """Raise Busy if topics may have been deleted since this broker has last heard of it: it was just
        started, or stood still."""
        if self._loop.time() > self._current_until_s:
            raise Busy(f"broker {self._host.broker_id} does not know yet which topics were deleted")

    async def stay_current(self, catch_up: Callable[[], Awaitable[None]]) -> None:
        """Called with current metadata. Notice whenever the broker has stood still, and catch up then."""
        while True:
            self._current_until_s = self._loop.time() + _STILL_S
            while self._loop.time() <= self._current_until_s:
                self._current_until_s = self._loop.time() + _STILL_S
                await asyncio.sleep(_STILL_S / 4)
            await catch_up()

    # -- on all brokers --------------------------------------------------------------------------------------

    async def wait_until_ended(self, name: str) -> None:
        """Wait until no deleted topic of this name can get a record any more.

        Raises:
            Busy: that takes long, because of brokers that do not answer. Ask again.
        """
        deadline, pause = self._loop.time() + _PATIENCE_S, _PAUSE_MIN_S
        while waiting := self._unaware_of(name):
            if self._loop.time() >= deadline:
                brokers = ", ".join(map(str, sorted(waiting)))
                raise Busy(
                    f"topic {name!r} was deleted, but broker {brokers} does not answer: if it is only cut "
                    "off, it may still acknowledge records, which are lost with the topic",
                    indeterminate=True,
                )
            await asyncio.gather(*map(self._ask, waiting))
            if self._unaware_of(name):
                await asyncio.sleep(pause)
                pause = min(2 * pause, _PAUSE_MAX_S)

    def _unaware_of(self, name: str) -> set[int]:
        """The brokers that can still commit records of a deleted topic of this name."""
        found: set[int] = set()
        for index, topic in list(self._host.image.deletions.values()):
            if topic.name == name:
                found |= self._can_commit(topic, index)
        return found

    def _can_commit(self, topic: Topic, index: int) -> set[int]:
        hosts = {broker_id for partition in topic.partitions for _, broker_id in partition.members}
        unaware = {each for each in hosts if not self._is_aware(each, index)}
        leading = {each for each in unaware if self._ended.get(each, 0) < index and not self._is_gone(each)}
        return {each for partition in topic.partitions for each in _committing(partition, unaware, leading)}

    def _is_aware(self, broker_id: int, index: int) -> bool:
        return broker_id == self._host.broker_id or self._known.get(broker_id, 0) >= index

    def _is_gone(self, broker_id: int) -> bool:
        return self._loop.time() - self._heard_ms(broker_id) / 1000 >= _GONE_S

    async def _ask(self, broker_id: int) -> None:
        """Find out how new a broker's metadata are, or that it does not run."""
        index = self._host.image.applied_index
        try:
            request = MetadataRequest([], without_brokers=True)
            answer = await self._host.router.ask_broker(broker_id, request, timeout=_ASK_S)
        except RaftlogError:
            if await self._is_refused(broker_id):
                self._ended[broker_id] = index
        else:
            self._known[broker_id] = answer.version

    async def _is_refused(self, broker_id: int) -> bool:
        """Whether the broker's machine answers that no process listens at its address."""
        address = self._host.peers.addresses.get(broker_id)
        if address is None:
            return False
        network = self._host.runtime.network
        try:
            transport, _ = await network.connect(asyncio.Protocol, *address[1:], timeout=_ASK_S)
        except ConnectionLost as error:
            return isinstance(error.__cause__, ConnectionRefusedError)
        with suppress(OSError):
            transport.abort()
        return False


def _committing(partition: Partition, unaware: set[int], leading: set[int]) -> Iterable[int]:
    """The brokers that can commit something together in a deleted partition.

    Its configuration has as many voters as the partition was founded with, or as it should have. While the
    number changes, the lower one counts.

    Args:
        partition: as the metadata had it.
        unaware: brokers that may act on metadata in which it exists.
        leading: those of them that may take records.
    """
    holders = [broker_id for _, broker_id in partition.members if broker_id in unaware]
    voters = min(len(partition.founders), len(partition.replicas))
    if 2 * len(holders) <= voters:
        return ()
    return leading.intersection(holders)
