"""Administration of topics and brokers: create, describe, alter and delete topics, drain and upgrade brokers.
All of it is asynchronous and runs on the cluster client's loop."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Collection, Mapping, Sequence
from datetime import datetime
from typing import TYPE_CHECKING, Any, Final, Literal, TypeAlias, TypeVar

import msgspec

from raftlog.client.admin.descriptions import (
    ClusterDescription,
    TopicDescription,
    controller_silent_s,
    describe_brokers,
    describe_metadata,
    describe_partitions,
    describe_topics,
)
from raftlog.client.admin.methods import CALL_TIMEOUT_S, ClusterMethods, OfCluster
from raftlog.client.cluster.arguments import is_offset
from raftlog.client.cluster.cluster_client import raise_refusal
from raftlog.client.cluster.metadata_cache import PartitionView
from raftlog.client.cluster.retry import Doubts
from raftlog.client.consumer.offsets import OffsetFinder, PartitionName, check_timeout, place_of, to_ms
from raftlog.errors import (
    ConfigError,
    PermissionDenied,
    RaftlogError,
    RequestTimeout,
    TopicExists,
    UnknownPartition,
    UnknownTopic,
)
from raftlog.names import validate_topic_name
from raftlog.net.connection import RpcConnection
from raftlog.net.rpc import (
    OFFSET_LATEST,
    READ_UNCOMMITTED,
    BrokerRow,
    BrokerStatusRequest,
    BrokerStatusResponse,
    CreateTopicRequest,
    DeleteTopicRequest,
    Request,
    TopicRow,
    UpgradeRequest,
)
from raftlog.net.rpc_cluster import (
    UNCHANGED,
    AlterTopicRequest,
    ConfigureTopicRequest,
    DeleteRecordsRequest,
    DrainRequest,
)
from raftlog.record.types import TopicPartition

if TYPE_CHECKING:
    from raftlog.config import TopicConfig


_LOOK_S: Final = 0.05
STATUS_TIMEOUT_S: Final = 2.0
"""A broker that does not answer a status request within this time is described as lost."""
STATUS_TIMEOUT_PER_PARTITION_S: Final = 0.001
"""So much longer for each partition that it may have to describe: a busy broker needs some of that."""
AUTO_REPLICATION: Final = 0
log = logging.getLogger("raftlog.client")

R = TypeVar("R", bound=msgspec.Struct)
Before: TypeAlias = Literal["latest"] | datetime | int | Mapping[PartitionName, int]


class TopicMethods(ClusterMethods):
    """What a Log can do with topics and brokers."""

    async def create_topic(
        self,
        name: str,
        partitions: int = 1,
        replication_factor: int | str = "auto",
        config: Mapping[str, Any] | TopicConfig | None = None,
        exist_ok: bool = False,
        timeout: float = CALL_TIMEOUT_S,
    ) -> None:
        """Create a topic, and return when all of its partitions have leaders.

        Args:
            name: 1 to 249 of a-z A-Z 0-9 . _ -
            partitions: how many. Records are ordered within a partition.
            replication_factor: replicas of each partition; "auto": 3, or one per broker if there are fewer.
            config: see :class:`raftlog.config.TopicConfig`.
            exist_ok: do nothing if there is a topic of that name, whatever its settings. A warning is logged
                if it has other ``config``, or other numbers of partitions or replicas than are asked for here
                in the place of the defaults.
            timeout: seconds.

        Raises:
            TopicExists, InvalidTopic, ConfigError, InvalidReplicationFactor: the topic was not created.
            ConnectionLost, RequestTimeout: the cluster did not answer in time, and may have created the
                topic.
        """
        check_timeout(timeout)
        factor = check_replication_factor(replication_factor)
        if isinstance(partitions, bool) or not isinstance(partitions, int) or partitions < 1:
            raise ConfigError(f"partitions={partitions!r} is not an integer from 1")
        settings = _checked(name, config).model_dump(exclude_unset=True)
        request = CreateTopicRequest(validate_topic_name(name), partitions, factor, settings, exist_ok)
        deadline = asyncio.get_running_loop().time() + timeout
        doubts = Doubts()
        try:
            answer = await self._change_topic(request, timeout, doubts)
        except TopicExists:
            if not doubts.has_any:
                raise
            # most likely an earlier attempt has created the topic, and its answer was lost
            answer = await self._change_topic(
                msgspec.structs.replace(request, exist_ok=True), timeout, doubts
            )
        if exist_ok and not answer.created:
            self._warn_of_differences(request, answer.topic)
        try:
            async with asyncio.timeout_at(deadline):
                with contextlib.suppress(PermissionDenied):  # the user may create the topic, and not see it
                    topic = self._cluster.topic_created(answer.topic, answer.version)
                    await asyncio.gather(*(self._cluster.seek_leader(view) for view in topic.partitions))
        except TimeoutError as error:
            raise RequestTimeout(
                f"topic {name!r} was created, but not all of its partitions had a leader within {timeout:g} s"
            ) from error

    def _warn_of_differences(self, asked: CreateTopicRequest, found: TopicRow) -> None:
        """Tell the user if the topic that was there already is not the one that was asked for."""
        if not found.partitions:  # the user may not see it
            return
        from raftlog.config import TopicConfig

        partitions, replicas = len(found.partitions), min(len(each.replicas) for each in found.partitions)
        differences = []
        if asked.partitions not in (1, partitions):
            differences.append(f"partitions={partitions}, not {asked.partitions}")
        if asked.replication_factor not in (AUTO_REPLICATION, replicas):
            differences.append(f"replication_factor={replicas}, not {asked.replication_factor}")
        if asked.config:
            with contextlib.suppress(ConfigError):  # it has settings of a newer release
                present = TopicConfig.model_validate(found.config).model_dump()
                differences += [
                    f"{name}={present.get(name)!r}, not {value!r}"
                    for name, value in asked.config.items()
                    if present.get(name) != value
                ]
        if differences:
            log.warning("topic %r exists already, and stays as it is: %s", asked.name, "; ".join(differences))

    async def _change_topic(self, request: Request[R], timeout: float, doubts: Doubts) -> R:
        """Have the metadata group's leader create or delete a topic.

        Raises:
            RequestTimeout: it has, and cannot find out whether all brokers know.
            RaftlogError: the error of the last attempt.
        """
        view = self._cluster.metadata_view
        try:
            answer, _ = await self._cluster.call_leader(
                view, request, timeout=timeout, retriable=doubts.retriable
            )
        except RaftlogError as error:
            if doubts.reason and error.retriable:
                raise RequestTimeout(doubts.reason) from error
            raise
        return answer

    async def topics(self) -> list[str]:
        """Names of all topics, in order."""
        answer = await self._cluster.metadata(None, timeout=CALL_TIMEOUT_S)
        return sorted(row.name for row in answer.topics if not row.internal)

    async def describe_topic(self, name: str) -> TopicDescription:
        """Ask the brokers for a topic's partitions: leaders, replicas, offsets, and replicas that are behind.

        Raises:
            UnknownTopic, ConnectionLost.
        """
        await self._cluster.topic(validate_topic_name(name), timeout=CALL_TIMEOUT_S)
        answer = await self._cluster.metadata([name], timeout=CALL_TIMEOUT_S)
        raise_refusal(answer, name)
        row = next((row for row in answer.topics if row.name == name), None)
        if row is None:
            raise UnknownTopic(f"there is no topic {name!r}")
        hosts = {broker for partition in row.partitions for broker in partition.replicas}
        brokers = [each for each in answer.brokers if each.id in hosts]
        statuses = await self._statuses(brokers, [name], [row])
        return TopicDescription(name, row.topic_id.hex(), row.config, describe_partitions(row, statuses))

    async def delete_topic(self, name: str, timeout: float = CALL_TIMEOUT_S) -> None:
        """Delete a topic and all of its records. When this returns, no broker takes records for it any more.

        Raises:
            UnknownTopic: there is no such topic.
            ConnectionLost, RequestTimeout: the topic may have been deleted. The message says so if it was,
                and names brokers that may not know yet.
        """
        check_timeout(timeout)
        await self._cluster.metadata([validate_topic_name(name)], timeout=timeout)
        topic = await self._cluster.topic(name, timeout=timeout)
        doubts = Doubts()
        try:
            version = (
                await self._change_topic(DeleteTopicRequest(name, topic.topic_id), timeout, doubts)
            ).version
        except UnknownTopic as error:
            if not doubts.has_any:
                raise
            # an earlier attempt has deleted the topic, and its answer was lost
            version = error.details.get("version", topic.version)
        self._cluster.topic_deleted(name, version)

    async def add_partitions(
        self, name: str, n: int, allow_key_reorder: bool = False, timeout: float = CALL_TIMEOUT_S
    ) -> int:
        """Add partitions to a topic, which may be written and read meanwhile.

        Most keys belong to other partitions afterwards. Records that are there stay where they are, so they
        are not ordered with later records of the same key. Each producer uses the new partitions after some
        seconds. Consumers read them too, unless they were created with ``assign``. In a compacted topic, and
        in a :meth:`table`, old values and deleted keys may come back, because the old records stay.

        Args:
            name: the topic.
            n: how many to add.
            allow_key_reorder: confirms that records of a key may get out of order, or that none has a key.
            timeout: seconds.

        Returns:
            How many partitions the topic has now. All of them have leaders.

        Raises:
            UnknownTopic, InvalidTopic, ConfigError: nothing was changed.
            ConnectionLost, RequestTimeout: the partitions may have been added.
        """
        return await self._alter(name, timeout, more_partitions=n, allow_key_reorder=allow_key_reorder)

    async def set_replication(
        self, name: str, replication_factor: int | str, timeout: float = CALL_TIMEOUT_S
    ) -> None:
        """Change how many replicas each partition of a topic should have. The controller adds or removes them
        later.

        Args:
            name: the topic.
            replication_factor: how many; "auto": 3 as soon as there are so many brokers, and never fewer than
                there are now.
            timeout: seconds.

        Raises:
            UnknownTopic, InvalidTopic, ConfigError, InvalidReplicationFactor: nothing was changed.
            ConnectionLost, RequestTimeout: the number may have been changed.
        """
        await self._alter(name, timeout, replication_factor=replication_factor)

    async def _alter(
        self,
        name: str,
        timeout: float,
        *,
        more_partitions: int | None = None,
        replication_factor: int | str | None = None,
        allow_key_reorder: bool = False,
    ) -> int:
        """Change these numbers, unless they are None. Returns the topic's number of partitions."""
        check_timeout(timeout)
        factor = UNCHANGED if replication_factor is None else check_replication_factor(replication_factor)
        count = UNCHANGED
        if more_partitions is not None:
            if type(more_partitions) is not int or more_partitions < 1:
                raise ConfigError(f"n={more_partitions!r}: the number of new partitions is an integer from 1")
            topic = await self._cluster.topic(validate_topic_name(name), timeout=timeout)
            await self._cluster.metadata([name], timeout=timeout)
            count = len(topic.partitions) + more_partitions  # the total, so that a retry adds none
        request = AlterTopicRequest(validate_topic_name(name), count, factor, allow_key_reorder)
        async with self._cluster.suggesting_topic(name):
            answer, _ = await self._cluster.call_leader(self._cluster.metadata_view, request, timeout=timeout)
        if more_partitions is not None:
            await self._grown(name, answer.partitions, timeout)
        return answer.partitions

    async def alter_topic(
        self, name: str, config: Mapping[str, Any] | TopicConfig, timeout: float = CALL_TIMEOUT_S
    ) -> dict[str, Any]:
        """Change settings of a topic, which may be written and read meanwhile. Brokers use them at once. A
        producer that is open learns of another ``max_message_bytes`` after some seconds. Until then it may
        send batches as large as before.

        ``segment_bytes`` cannot be changed, and ``flush`` not to or from "interval".

        Args:
            name: the topic.
            config: the settings to change; None resets one to its default. See
                :class:`raftlog.config.TopicConfig`.
            timeout: seconds.

        Returns:
            All of the topic's settings that are not defaults now.

        Raises:
            UnknownTopic, InvalidTopic, ConfigError: nothing was changed.
            NeedsUpgrade: the cluster has to be upgraded first, with :meth:`upgrade`.
            ConnectionLost, RequestTimeout: the settings may have been changed.
        """
        from raftlog.config import TopicConfig

        check_timeout(timeout)
        if isinstance(config, TopicConfig):
            config = config.model_dump(exclude_unset=True)
        if not isinstance(config, Mapping) or not config:
            raise ConfigError(f"config={config!r} is not a mapping that names the settings to change")
        changes: dict[str, Any] = dict.fromkeys(TopicConfig.names_of(map(str, config)))
        given = {name: value for name, value in config.items() if value is not None}
        changes |= _checked(name, given).model_dump(exclude_unset=True)
        request = ConfigureTopicRequest(validate_topic_name(name), changes)
        async with self._cluster.suggesting_topic(name):
            answer, _ = await self._cluster.call_leader(self._cluster.metadata_view, request, timeout=timeout)
        cache = self._cluster.cache
        cache.version = max(cache.version, answer.version)  # so that no older settings are shown from now on
        return answer.config

    async def delete_records(
        self, topic: str, before: Before, timeout: float = CALL_TIMEOUT_S
    ) -> dict[TopicPartition, int]:
        """Delete the oldest records of a topic. Nobody can read them any more when this returns. Their bytes
        leave the disk as with retention, when all records of a segment are deleted.

        Args:
            topic: its name.
            before: "latest": delete all records that are there now. A time (an aware datetime, or
                milliseconds since the epoch): those before the first record of that time or later. Offsets,
                {(topic, partition): offset}: those below.
            timeout: seconds.

        Returns:
            The first offset that can still be read, of each partition concerned.

        Raises:
            OffsetOutOfRange: a partition does not have so many records. Others may have lost theirs already.
            UnknownTopic, UnknownPartition, InvalidTopic, ConfigError: nothing was deleted.
            ConnectionLost, RequestTimeout: records may have been deleted.
        """
        check_timeout(timeout)
        views = (await self._cluster.topic(validate_topic_name(topic), timeout=timeout)).partitions
        offsets = await self._deletion_ends(topic, views, before, timeout)

        async def delete(name: TopicPartition, offset: int) -> int:
            request = DeleteRecordsRequest(views[name.partition].topic_id, name.partition, offset)
            answer, _ = await self._cluster.call_leader(views[name.partition], request, timeout=timeout)
            return answer.log_start

        starts = await asyncio.gather(*(delete(name, offset) for name, offset in offsets.items()))
        return dict(zip(offsets, starts, strict=True))

    async def _deletion_ends(
        self, topic: str, views: Sequence[PartitionView], before: Before, timeout: float
    ) -> dict[TopicPartition, int]:
        """The offset in each partition up to which records are to be deleted."""
        if isinstance(before, Mapping):
            named = {place_of(place): offset for place, offset in before.items()}
            for name, offset in named.items():
                if name.topic != topic or not 0 <= name.partition < len(views):
                    raise UnknownPartition(f"{name.topic}[{name.partition}] is not a partition of {topic!r}")
                if not is_offset(offset):
                    raise ConfigError(f"{offset!r} is not an offset, which is an integer from 0 to 2^63 - 1")
            return named
        finder = OffsetFinder(self._cluster, READ_UNCOMMITTED, timeout)
        if isinstance(before, str):
            if before != "latest":
                raise ConfigError(f"before={before!r} is not 'latest', a time, or offsets by partition")
            found = await finder.find_each(views, OFFSET_LATEST)
        else:
            found = await finder.since_each(views, to_ms(before))
        return {TopicPartition(topic, view.index): offset for view, offset in zip(views, found, strict=True)}

    async def _grown(self, name: str, partitions: int, timeout: float) -> None:
        """Wait until this client knows all partitions of a topic, and each has a leader."""
        try:
            async with asyncio.timeout(timeout):
                topic = await self._cluster.topic(name, timeout=timeout)
                while len(topic.partitions) < partitions:
                    await self._cluster.metadata([name], timeout=timeout)
                    await asyncio.sleep(_LOOK_S)
                await asyncio.gather(*(self._cluster.seek_leader(view) for view in topic.partitions))
        except TimeoutError as error:
            raise RequestTimeout(
                f"topic {name!r} has {partitions} partitions now, but not all had a leader within "
                f"{timeout:g} s"
            ) from error

    async def drain(
        self, brokers: Sequence[int], undo: bool = False, timeout: float = CALL_TIMEOUT_S
    ) -> None:
        """Move all leaders, and then all replicas, away from brokers that will be removed. This is done when
        :meth:`describe_cluster` shows no replicas on them. Brokers on nodes that Ray drains are drained
        automatically.

        Args:
            brokers: ids.
            undo: keep the brokers, and let them get their share of replicas again.
            timeout: seconds.

        Raises:
            ConfigError: there is no such broker.
            ConnectionLost, RequestTimeout.
        """
        check_timeout(timeout)
        if not isinstance(brokers, Collection) or any(type(each) is not int for each in brokers):
            raise ConfigError(f"brokers={brokers!r} is not a list of broker ids, which are integers")
        request = DrainRequest(list(brokers), not undo)
        await self._cluster.call_leader(self._cluster.metadata_view, request, timeout=timeout)

    async def upgrade(self, level: int = 0, timeout: float = CALL_TIMEOUT_S) -> int:
        """Raise the cluster's feature level, so that it uses what a new release brings. Every broker must run
        that release, and the level cannot be lowered again.

        Args:
            level: the feature level; 0: the newest that every broker knows.
            timeout: seconds.

        Returns:
            The cluster's feature level.

        Raises:
            ConfigError: a broker does not know that level.
            ConnectionLost, RequestTimeout.
        """
        check_timeout(timeout)
        if type(level) is not int or level < 0:
            raise ConfigError(f"level={level!r}: a feature level is an integer from 1, or 0 for the newest")
        request = UpgradeRequest(level)
        answer, _ = await self._cluster.call_leader(self._cluster.metadata_view, request, timeout=timeout)
        return answer.level

    async def kafka_servers(self) -> str:
        """What Kafka clients take as ``bootstrap.servers``: "host:port,host:port".

        Raises:
            ConfigError: the cluster was started without ``kafka_port``.
        """
        answer = await self._cluster.metadata([], timeout=CALL_TIMEOUT_S)
        servers = [each.kafka for each in answer.brokers if each.kafka and each.state != "lost"]
        if not servers:
            raise ConfigError("this cluster was started without a port for Kafka clients (kafka_port=9092)")
        return ",".join(servers)

    async def describe_cluster(self) -> ClusterDescription:
        """Ask each broker for its state. A broker that does not answer is "lost"."""
        return (await self._survey(CALL_TIMEOUT_S))[0]

    async def _survey(self, timeout: float) -> tuple[ClusterDescription, list[TopicDescription]]:
        """Describe the cluster and all of its topics, from the answers of all brokers."""
        answer = await self._cluster.metadata(None, timeout=timeout)
        statuses = await self._statuses(answer.brokers, None, answer.topics)
        rows = sorted(answer.topics, key=lambda row: row.name)
        bootstrap = self._cluster.bootstrap
        cluster = ClusterDescription(
            bootstrap.name,
            bootstrap.cluster_id,
            describe_brokers(answer.brokers, answer.topics, statuses),
            describe_metadata(statuses),
            describe_topics([row for row in rows if row.internal], statuses),
            controller_silent_s(statuses),
        )
        return cluster, describe_topics([row for row in rows if not row.internal], statuses)

    async def _statuses(
        self, brokers: Sequence[BrokerRow], topics: list[str] | None, rows: Sequence[TopicRow] = ()
    ) -> list[BrokerStatusResponse]:
        """Ask brokers for their status; leave out those that do not answer.

        Args:
            brokers: whom to ask.
            topics: which topics they describe; None: all.
            rows: these topics, as far as they are known.
        """
        partitions = sum(len(row.partitions) for row in rows)
        timeout = STATUS_TIMEOUT_S + STATUS_TIMEOUT_PER_PARTITION_S * partitions
        answers = await asyncio.gather(*(self._status(each.id, topics, timeout) for each in brokers))
        return [answer for answer in answers if answer is not None]

    async def _status(
        self, broker_id: int, topics: list[str] | None, timeout: float
    ) -> BrokerStatusResponse | None:
        try:
            async with asyncio.timeout(timeout):
                connection: RpcConnection = await self._cluster.connections.to(broker_id)
                answer, _ = await self._cluster.call(connection, BrokerStatusRequest(topics), timeout=timeout)
        except (RaftlogError, TimeoutError):
            return None
        return answer


class Admin(TopicMethods, OfCluster):
    """These methods for one client, and what only this package needs."""

    def _warn_of_differences(self, asked: CreateTopicRequest, found: TopicRow) -> None:
        """Users may create topics of dead letters and results beforehand, as they like them."""

    async def survey(self, timeout: float) -> tuple[ClusterDescription, list[TopicDescription]]:
        """Describe the cluster and all of its topics, from the answers of all brokers."""
        return await self._survey(timeout)


def _checked(topic: str, config: Mapping[str, Any] | TopicConfig | None) -> TopicConfig:
    """A topic's settings. A warning is logged if one looks like a slip."""
    from raftlog.config import TopicConfig  # here, because it imports pydantic

    checked = TopicConfig.model_validate(config)
    if checked.doubt is not None:
        log.warning("topic %r: %s", topic, checked.doubt)
    return checked


def check_replication_factor(given: int | str) -> int:
    """Return the replication factor for a request, in which 0 stands for "auto"."""
    if given == "auto":
        return AUTO_REPLICATION
    if isinstance(given, bool) or not isinstance(given, int) or given < 1:
        raise ConfigError(f"replication_factor={given!r} is neither 'auto' nor an integer from 1")
    return given
