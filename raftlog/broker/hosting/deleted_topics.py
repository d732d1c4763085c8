"""Fences deleted topics, so that no record is acknowledged that can no longer be read.

A broker takes its replicas of a topic out of service in the same step in which it applies the topic's
deletion. Other brokers apply the deletion a moment later, or much later if they are partitioned. Until then,
a leader can still commit records together with other brokers that are equally out of date. The response to a
deletion therefore waits until too few such brokers are left to commit. So does the response to creating a
topic with the name of a deleted one:

==================================== =========================================================================
a broker that has not confirmed it   may acknowledge records
==================================== =========================================================================
responds                             until it has applied the deletion, which it reports itself
is not running                       no longer: after a start it accepts no records until it has caught up
is silent                            for ``_ASSUME_DEAD_AFTER_S``. Ray kills the processes of a node that it
                                     cannot reach for a minute, and a process that was frozen that long
                                     catches up first
==================================== =========================================================================

Only the leader of the metadata group waits for other brokers. Any deletion that it does not remember happened
before its last start.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from contextlib import suppress
from typing import Any, Final, Protocol

from raftlog.broker.replication.leader_router import LeaderRouter
from raftlog.broker.replication.peers import Peers
from raftlog.errors import Busy, ConnectionLost, RaftlogError, UnknownReplica
from raftlog.net.network import Runtime
from raftlog.net.rpc_metadata import MetadataRequest
from raftlog.state.image import Partition, Topic
from raftlog.state.metadata import METADATA_TOPIC_ID, MetadataState
from raftlog.storage.replica_log import ReplicaLog

CLOSED_S: Final = 3.0
"""Before a topic is deleted, the metadata leader asks the brokers to reject writes to it. A broker does so
for this many seconds, unless the leader repeats the request (``archiving/cuts/wanted_points.py``).
"""
_ASSUME_DEAD_AFTER_S: Final = 90.0
_FROZEN_AFTER_S: Final = 60.0
"""A broker that was frozen for this time does not trust its metadata until it has caught up. This must be
shorter than ``_ASSUME_DEAD_AFTER_S``.
"""
_WAIT_MAX_S: Final = 4.0
"""The maximum time for which a request waits for other brokers to apply a deletion. After that, the client
retries.
"""
_PROBE_TIMEOUT_S: Final = 1.0
_PAUSE_MIN_S: Final = 0.002
_PAUSE_MAX_S: Final = 0.2


class RetirableReplica(Protocol):
    """The parts of a replica that are needed to take it out of service."""

    log: ReplicaLog

    @property
    def name(self) -> str: ...

    def retire(self, error: RaftlogError) -> None: ...


class Host(Protocol):
    """What ``DeletedTopics`` needs from the broker."""

    runtime: Runtime
    peers: Peers

    @property
    def broker_id(self) -> int: ...

    @property
    def image(self) -> MetadataState: ...

    @property
    def router(self) -> LeaderRouter: ...
    def spawn(self, work: Coroutine[Any, Any, None], /) -> asyncio.Task[None]: ...


class DeletedTopics:
    """Takes the replicas of deleted topics out of service on this broker. On the metadata leader, it also
    waits for other brokers to do so.

    Args:
        host: The broker.
        replicas: The replicas that run on this broker.
        last_heard_ms: Returns when another broker was last heard from, or when this one started to expect its
            heartbeats.
    """

    def __init__(
        self, host: Host, replicas: Iterable[RetirableReplica], last_heard_ms: Callable[[int], int]
    ) -> None:
        self._host = host
        self._replicas = replicas
        self._last_heard_ms = last_heard_ms
        self._loop = asyncio.get_running_loop()
        # The broker accepts writes only until this time. The time is extended while the broker runs, so it
        # lapses if the process is frozen and may have missed a deletion.
        self._metadata_trusted_until_s = 0.0
        # The metadata's ``deletion_revision`` when the replicas were last checked for deleted topics.
        self._deletion_revision = 0
        self._write_blocked_topics: dict[bytes, asyncio.Task[None]] = {}
        """The topics that reject writes because they are about to be deleted. Each topic id maps to the
        asyncio task that will allow writes again after a timeout.
        """
        self._applied_indexes: dict[int, int] = {}
        """Maps a broker id to the metadata index that the broker has reported as applied."""
        self._found_down_at_index: dict[int, int] = {}
        """Maps the id of each broker that was found to be down to this broker's applied metadata index at
        that moment.
        """
        self._removed_last_heard_ms: dict[int, int] = {}
        """When each broker that was removed from the cluster was last heard from, by broker id. The time is
        copied here because heartbeats are tracked only for current members.
        """

    # -- on this broker --------------------------------------------------------------------------------------

    def metadata_applied(self) -> None:
        """Take the replicas of deleted topics out of service.

        This is called in the same step that applied new metadata, so that nothing can be appended in between.
        """
        self._note_removed()
        revision = self._host.image.deletion_revision
        if revision != self._deletion_revision:
            self._deletion_revision = revision
            for replica in list(self._replicas):
                self.end_if_deleted(replica)

    def _note_removed(self) -> None:
        removed = self._host.image.removed
        if len(removed) != len(self._removed_last_heard_ms):
            self._removed_last_heard_ms = {broker_id: self._heard_ms(broker_id) for broker_id in removed}

    def _heard_ms(self, broker_id: int) -> int:
        return self._removed_last_heard_ms.get(broker_id) or self._last_heard_ms(broker_id)

    def end_if_deleted(self, replica: RetirableReplica) -> None:
        """Take a replica out of service if its topic was deleted."""
        topic_id = replica.log.spec.topic_id
        if topic_id != METADATA_TOPIC_ID and self._host.image.topic_by_id(topic_id) is None:
            replica.retire(UnknownReplica(f"{replica.name} is not on this broker any more"))

    def close(self, topic_id: bytes, catch_up: Callable[[], Awaitable[None]]) -> None:
        """Reject writes to a topic that is about to be deleted.

        Writes are accepted again after ``CLOSED_S`` seconds, once ``catch_up`` has brought this broker's
        metadata up to date.
        """

        async def reopen() -> None:
            await asyncio.sleep(CLOSED_S)
            # Catch up with the metadata before accepting writes again, because the topic's deletion may be
            # committed but not yet applied on this broker.
            await catch_up()
            del self._write_blocked_topics[topic_id]

        if topic_id in self._write_blocked_topics:
            self._write_blocked_topics[topic_id].cancel()
        self._write_blocked_topics[topic_id] = self._host.spawn(reopen())

    def check_writable(self, topic_id: bytes) -> None:
        """Raise Busy if the topic is about to be deleted, or may have been deleted already."""
        if topic_id in self._write_blocked_topics:
            raise Busy("the topic accepts no records now, because it is about to be deleted")
        self.check_current()

    def check_current(self) -> None:
        """Raise Busy if this broker may have missed topic deletions, because it has just started or was
        frozen.
        """
        if self._loop.time() > self._metadata_trusted_until_s:
            raise Busy(
                f"broker {self._host.broker_id} cannot accept writes, because it has just started or "
                "was frozen and does not know yet which topics were deleted; try again"
            )

    async def catch_up_after_freezes(self, catch_up: Callable[[], Awaitable[None]]) -> None:
        """Detect whenever the broker has been frozen, and call ``catch_up`` afterwards.

        The metadata must be up to date when this is called.
        """
        while True:
            self._metadata_trusted_until_s = self._loop.time() + _FROZEN_AFTER_S
            # A sleep that ends after the trusted time shows that the process was frozen.
            while self._loop.time() <= self._metadata_trusted_until_s:
                self._metadata_trusted_until_s = self._loop.time() + _FROZEN_AFTER_S
                await asyncio.sleep(_FROZEN_AFTER_S / 4)
            await catch_up()

    # -- on all brokers --------------------------------------------------------------------------------------

    async def wait_until_fenced(self, name: str) -> None:
        """Wait until no deleted topic of this name can accept records any more.

        Raises:
            Busy: Some brokers did not respond in time. The caller should retry.
        """
        deadline = self._loop.time() + _WAIT_MAX_S
        backoff_s = _PAUSE_MIN_S
        # Keep probing the brokers that may not have applied the deletion, for as long as they could still
        # commit records together.
        while waiting := self._brokers_that_may_still_commit(name):
            if self._loop.time() >= deadline:
                brokers = ", ".join(map(str, sorted(waiting)))
                raise Busy(
                    f"topic {name!r} was deleted, but broker {brokers} does not answer: if that broker is "
                    "still running, it may acknowledge new records for the deleted topic, and those "
                    "would be lost",
                    indeterminate=True,
                )
            await asyncio.gather(*map(self._probe, waiting))
            if self._brokers_that_may_still_commit(name):
                await asyncio.sleep(backoff_s)
                backoff_s = min(2 * backoff_s, _PAUSE_MAX_S)

    def _brokers_that_may_still_commit(self, name: str) -> set[int]:
        """Return the brokers that can still commit records to a deleted topic of this name."""
        unaware: set[int] = set()
        for index, topic in list(self._host.image.deletions.values()):
            if topic.name == name:
                unaware |= self._can_commit(topic, index)
        return unaware

    def _can_commit(self, topic: Topic, index: int) -> set[int]:
        hosts = {broker_id for partition in topic.partitions for _, broker_id in partition.members}
        unaware = {broker_id for broker_id in hosts if not self._has_applied_deletion(broker_id, index)}
        leading = {
            broker_id
            for broker_id in unaware
            if self._found_down_at_index.get(broker_id, 0) < index and not self._is_gone(broker_id)
        }
        return {
            broker_id
            for partition in topic.partitions
            for broker_id in _brokers_that_could_commit(partition, unaware, leading)
        }

    def _has_applied_deletion(self, broker_id: int, index: int) -> bool:
        return broker_id == self._host.broker_id or self._applied_indexes.get(broker_id, 0) >= index

    def _is_gone(self, broker_id: int) -> bool:
        return self._loop.time() - self._heard_ms(broker_id) / 1000 >= _ASSUME_DEAD_AFTER_S

    async def _probe(self, broker_id: int) -> None:
        """Find out which metadata index a broker has applied, or that it is not running."""
        index = self._host.image.applied_index
        try:
            request = MetadataRequest([], without_brokers=True)
            answer = await self._host.router.send_to_broker(broker_id, request, timeout=_PROBE_TIMEOUT_S)
        except RaftlogError:
            if await self._is_connection_refused(broker_id):
                self._found_down_at_index[broker_id] = index
        else:
            self._applied_indexes[broker_id] = answer.version

    async def _is_connection_refused(self, broker_id: int) -> bool:
        """Return whether connecting to the broker fails with "connection refused", which shows that it is not
        running.
        """
        address = self._host.peers.addresses.get(broker_id)
        if address is None:
            return False

        _, host, port = address
        network = self._host.runtime.network
        try:
            transport, _ = await network.connect(asyncio.Protocol, host, port, timeout=_PROBE_TIMEOUT_S)
        except ConnectionLost as error:
            return isinstance(error.__cause__, ConnectionRefusedError)
        with suppress(OSError):
            transport.abort()
        return False


def _brokers_that_could_commit(partition: Partition, unaware: set[int], leading: set[int]) -> Iterable[int]:
    """Return the brokers that could still lead a deleted partition and commit records to it.

    This requires a majority of voters that do not know of the deletion. If the number of voters was being
    changed, the smaller of the initial and the target number is assumed.

    Args:
        partition: The partition, as it was in the metadata.
        unaware: The brokers whose metadata may still contain the partition.
        leading: The subset of ``unaware`` that may still accept records.
    """
    holders = [broker_id for _, broker_id in partition.members if broker_id in unaware]
    voters = min(len(partition.initial_members), len(partition.replicas))
    if 2 * len(holders) <= voters:
        return ()
    return leading.intersection(holders)
