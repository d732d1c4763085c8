"""Administration of topics and brokers: create, describe, alter and delete topics, and drain and upgrade
brokers.

All methods are asynchronous and run on the cluster client's event loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Collection, Iterable, Mapping, Sequence
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Literal, TypeAlias

import msgspec

from raftlog.client.admin.client_certificates import describe_client_certificates
from raftlog.client.admin.descriptions import (
    ClusterDescription,
    TopicDescription,
    controller_silent_s,
    describe_brokers,
    describe_metadata,
    describe_topics,
    nodes_without_brokers,
)
from raftlog.client.admin.former_data import describe_former_data, describe_removed_folders
from raftlog.client.admin.losses import describe_losses, parse_loss_ids
from raftlog.client.admin.methods import CALL_TIMEOUT_S, ELECTION_WAIT_S, ClusterMethods, OfCluster
from raftlog.client.admin.partition_hazards import find_hazard
from raftlog.client.admin.topic_changes import change_topic, remove_topic
from raftlog.client.cluster.arguments import is_offset
from raftlog.client.cluster.leaderless import find_unreachable
from raftlog.client.cluster.metadata_cache import PartitionView
from raftlog.client.cluster.retry import UncertainAttempts
from raftlog.client.consumer.offsets import (
    OffsetFinder,
    PartitionName,
    check_timeout,
    to_certain_ms,
    to_topic_partition,
)
from raftlog.errors import (
    ConfigError,
    PermissionDenied,
    RaftlogError,
    RequestTimeout,
    TopicExists,
    UnknownPartition,
    UnknownTopic,
)
from raftlog.net.connection import RpcConnection
from raftlog.net.rpc import PointWanted
from raftlog.net.rpc_cluster import (
    UNCHANGED,
    AlterTopicRequest,
    ConfigureTopicRequest,
    ConfigureTopicResponse,
    DeleteRecordsRequest,
    DrainRequest,
)
from raftlog.net.rpc_losses import AcknowledgeLossesRequest
from raftlog.net.rpc_metadata import (
    BrokerRow,
    CreateTopicRequest,
    CreateTopicResponse,
    TopicRow,
    UpgradeRequest,
)
from raftlog.net.rpc_records import OFFSET_LATEST, READ_UNCOMMITTED
from raftlog.net.rpc_status import BrokerStatusRequest, BrokerStatusResponse
from raftlog.record.types import TopicPartition
from raftlog.util.commands import shell_command
from raftlog.util.names import validate_topic_name

if TYPE_CHECKING:
    from raftlog.config import TopicConfig


_POLL_INTERVAL_S: Final = 0.05
STATUS_TIMEOUT_S: Final = 2.0
"""A broker that does not answer a status request within this time is described as lost."""
STATUS_TIMEOUT_PER_PARTITION_S: Final = 0.001
"""The timeout of a broker status request grows by this much for each partition that the broker has to
describe, because a busy broker needs the extra time.
"""
AUTO_REPLICATION: Final = 0
log = logging.getLogger("raftlog.client")

Before: TypeAlias = Literal["latest"] | datetime | int | Mapping[PartitionName, int]


class TopicMethods(ClusterMethods):
    """The methods of a Log that administer topics and brokers."""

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
            name: The topic's name, made of 1 to 249 of the characters a-z A-Z 0-9 . _ -
            partitions: The number of partitions. Records are ordered within a partition.
            replication_factor: The number of replicas of each partition. "auto" means 3, or one per broker if
                there are fewer than 3 brokers.
            config: The topic's settings. See :class:`raftlog.config.TopicConfig`.
            exist_ok: Do nothing if the topic already exists. If ``config`` has another ``cleanup_policy``
                than that topic, TopicExists is still raised. A warning is logged if the topic differs from
                the rest of ``config``, or from a non-default ``partitions`` or ``replication_factor``.
            timeout: The timeout in seconds.

        Raises:
            TopicExists, InvalidTopic, ConfigError, InvalidReplicationFactor: The topic was not created.
            ConnectionLost, RequestTimeout: The cluster did not respond in time, and may have created the
                topic.
        """
        check_timeout(timeout)
        factor = check_replication_factor(replication_factor)
        if isinstance(partitions, bool) or not isinstance(partitions, int) or partitions < 1:
            raise ConfigError(f"partitions must be a positive integer, got {partitions!r}")

        settings = _validate_topic_config(name, config).model_dump(exclude_unset=True)
        request = CreateTopicRequest(
            validate_topic_name(name),
            partitions=partitions,
            replication_factor=factor,
            config=settings,
            exist_ok=exist_ok,
        )

        deadline = asyncio.get_running_loop().time() + timeout
        # This records whether an attempt has ended with an unknown outcome, and so may have created the
        # topic.
        uncertain_attempts = UncertainAttempts()
        try:
            response = await change_topic(self._cluster, request, timeout, uncertain_attempts)
        except TopicExists:
            if not uncertain_attempts.has_any:
                raise
            # Most likely an earlier attempt created the topic, but its response was lost.
            response = await change_topic(
                self._cluster, msgspec.structs.replace(request, exist_ok=True), timeout, uncertain_attempts
            )
        if exist_ok and not response.created:
            self._compare_with_existing(request, response.topic)

        if response.created or uncertain_attempts.has_any:
            await self._wait_for_first_leaders(name, response, deadline, timeout)
            return

        # Another process may have created the topic just now. If the topic is older, a partition that is
        # offline must not keep the program from using the others.
        deadline = min(deadline, asyncio.get_running_loop().time() + ELECTION_WAIT_S)
        with contextlib.suppress(RequestTimeout):
            await self._wait_for_first_leaders(name, response, deadline, timeout)

    async def _wait_for_first_leaders(
        self, name: str, response: CreateTopicResponse, deadline: float, timeout: float
    ) -> None:
        """Wait until each partition of a new topic has a leader, or raise RequestTimeout at ``deadline``."""
        try:
            async with asyncio.timeout_at(deadline):
                # The user may be allowed to create the topic, but not to describe it.
                with contextlib.suppress(PermissionDenied):
                    topic = await self._cluster.topic_created(
                        response.topic, response.version, timeout=timeout
                    )
                    await asyncio.gather(*(self._cluster.seek_leader(view) for view in topic.partitions))
        except TimeoutError as error:
            raise RequestTimeout(
                f"topic {name!r} was created, but not all of its partitions had a leader within {timeout:g} s"
            ) from error

    def _check_cleanup_policy(self, requested: CreateTopicRequest, existing: TopicRow) -> None:
        """Raise TopicExists if the existing topic would delete other records than the requested one."""
        found = existing.config.get("cleanup_policy", "delete")
        wanted = requested.config.get("cleanup_policy", found)
        if set(found.split(",")) != set(wanted.split(",")):
            alter = shell_command(
                "raftlog topics alter",
                existing.name,
                config=f"cleanup_policy={wanted}",
                cluster=self._cluster.name,
            )
            raise TopicExists(
                f"topic {existing.name!r} already exists with cleanup_policy={found!r}, not {wanted!r}",
                hint=f"pass its policy, or change it with {alter}",
            )

    def _compare_with_existing(self, requested: CreateTopicRequest, existing: TopicRow) -> None:
        """Raise if the existing topic has another cleanup policy, and warn of any other difference."""
        if not existing.partitions:  # the user is not allowed to describe the topic
            return
        self._check_cleanup_policy(requested, existing)
        from raftlog.config import TopicConfig

        partitions = len(existing.partitions)
        replicas = min(len(partition.replicas) for partition in existing.partitions)

        differences = []
        # A request with the default number of partitions or replicas accepts whatever the topic has.
        if requested.partitions not in (1, partitions):
            differences.append(f"partitions={partitions}, not {requested.partitions}")
        if requested.replication_factor not in (AUTO_REPLICATION, replicas):
            differences.append(f"replication_factor={replicas}, not {requested.replication_factor}")
        if requested.config:
            with contextlib.suppress(ConfigError):  # the topic may have settings from a newer release
                existing_config = TopicConfig.model_validate(existing.config).model_dump()
                differences += [
                    f"{name}={existing_config.get(name)!r}, not {value!r}"
                    for name, value in requested.config.items()
                    if existing_config.get(name) != value and name != "cleanup_policy"
                ]

        if differences:
            log.warning(
                "topic %r already exists and was left unchanged, although it has %s",
                requested.name,
                "; ".join(differences),
            )

    async def topics(self) -> list[str]:
        """Return the sorted names of all topics, except internal ones."""
        answer = await self._cluster.metadata(None, timeout=CALL_TIMEOUT_S)
        return sorted(row.name for row in answer.topics if not row.internal)

    async def describe_topic(self, name: str) -> TopicDescription:
        """Describe a topic's partitions: their leaders, replicas, offsets and lagging replicas.

        Raises:
            UnknownTopic, ConnectionLost.
        """
        await self._cluster.topic(validate_topic_name(name), timeout=CALL_TIMEOUT_S)
        answer = await self._cluster.metadata([name], timeout=CALL_TIMEOUT_S)
        self._cluster.raise_if_denied(answer, name)
        row = next((row for row in answer.topics if row.name == name), None)
        if row is None:
            raise UnknownTopic(f"there is no topic {name!r}")

        hosts = {
            broker for partition in row.partitions for broker in (*partition.replicas, *partition.leaving)
        }
        brokers = [broker for broker in answer.brokers if broker.id in hosts]
        statuses = await self._statuses(brokers, [name], [row])
        return describe_topics([row], statuses)[0]

    async def delete_topic(
        self, name: str, timeout: float = CALL_TIMEOUT_S, *, require_point: bool = False
    ) -> None:
        """Delete a topic and all of its records. Once this method returns, no broker accepts records for the
        topic.

        While the restore point is taken, the topic accepts no records. If the deletion fails, the topic
        reopens within seconds.

        If a topic of the same name is created, running clients switch to it:

        - A producer sends its unacknowledged records there, in order. They fail with UnknownTopic if the
          topic is missing or has another number of partitions. An open transaction can still commit, unless
          it had already written to the old topic. A Kafka client's transaction commits even then.
        - A consumer starts where ``auto_offset_reset`` says, and raises UnknownTopic until the topic exists.
          No old offset is committed for the new topic, except by Kafka clients of the classic group protocol.
          A consumer of librdkafka may stall without an error, as on Kafka, so restart it.
        - ``log.table`` keeps the old rows until it has loaded the new topic. Once it has found no topic, it
          raises UnknownTopic for good.
        - A queue or a share group starts empty. For an old task, ``task.is_lost`` is true, finishing has no
          effect, and its id raises UnknownTask. The id may instead find the new task at its offset if the
          caller may not read the topic, a client's clock was ahead, or the topic has ``LogAppendTime``.
        - ``log.process`` continues with a new source, unless it keeps state, and recreates its topics for
          dead letters and results. If its sink is missing, it stops with UnknownTopic, and loses no input.
        - The archive stores the two topics separately.

        If an unreachable broker could still acknowledge records for the topic, this method, and
        ``create_topic`` for the same name, wait for it. After 90 seconds they assume that Ray has ended it. A
        broker that runs without Ray keeps serving the old topic to the clients that can reach it.

        Args:
            name: The topic's name.
            timeout: The timeout in seconds.
            require_point: Raise NoRestorePoint instead of logging a warning, if the cluster has an archive
                but cannot take a restore point first.

        Raises:
            UnknownTopic: The topic does not exist.
            ConnectionLost, RequestTimeout: The topic may have been deleted. If it was, the message says so
                and lists the brokers that may not know yet.
        """
        check_timeout(timeout)
        await self._with_point(
            partial(remove_topic, self._cluster, name, timeout), timeout, is_required=require_point
        )

    async def add_partitions(
        self,
        name: str,
        n: int,
        allow_key_reorder: bool = False,
        timeout: float = CALL_TIMEOUT_S,
        *,
        force: bool = False,
    ) -> int:
        """Add partitions to a topic. The topic stays available for reads and writes.

        Afterwards, most keys map to different partitions. Existing records are not moved, so they are not
        ordered relative to later records with the same key. Producers start using the new partitions within a
        few seconds. Consumers read them too, unless they were created with ``assign``.

        The change is rejected for a compacted topic that has records, for the source of a pipeline with
        state or of a table with upserts, and for a queue's results topic if results would be lost.

        Args:
            name: The topic's name.
            n: The number of partitions to add.
            allow_key_reorder: Confirms that records with the same key may be reordered, or that no record has
                a key.
            timeout: The timeout in seconds.
            force: Add the partitions even to such a topic. Old values and deleted keys may then reappear, the
                pipeline stops, or the results can no longer be found.

        Returns:
            The topic's new number of partitions. All of them have leaders.

        Raises:
            UnknownTopic, InvalidTopic, ConfigError: Nothing was changed.
            ConnectionLost, RequestTimeout: The partitions may have been added.
        """
        return await self._alter(
            name, timeout, more_partitions=n, allow_key_reorder=allow_key_reorder, force=force
        )

    async def set_replication(
        self, name: str, replication_factor: int | str, timeout: float = CALL_TIMEOUT_S
    ) -> None:
        """Change a topic's replication factor. The controller adds or removes replicas in the background.

        Args:
            name: The topic's name.
            replication_factor: The number of replicas per partition. "auto" means 3 as soon as there are
                enough brokers, and never reduces the current number.
            timeout: The timeout in seconds.

        Raises:
            UnknownTopic, InvalidTopic, ConfigError, InvalidReplicationFactor: Nothing was changed.
            ConnectionLost, RequestTimeout: The replication factor may have been changed.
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
        force: bool = False,
    ) -> int:
        """Add partitions or change the replication factor, and return the topic's number of partitions."""
        check_timeout(timeout)
        factor = UNCHANGED if replication_factor is None else check_replication_factor(replication_factor)
        count = UNCHANGED
        if more_partitions is not None:
            if type(more_partitions) is not int or more_partitions < 1:
                raise ConfigError(
                    f"n, the number of new partitions, must be a positive integer, got {more_partitions!r}"
                )
            topic = await self._cluster.current_topic(validate_topic_name(name), timeout=timeout)
            # More partitions would break some topics, such as compacted ones, because keys would move.
            if not force and (hazard := await find_hazard(self._cluster, name, timeout)) is not None:
                raise hazard.error(name)
            # Send the new total number of partitions, so that a retry does not add them twice.
            count = len(topic.partitions) + more_partitions

        request = AlterTopicRequest(validate_topic_name(name), count, factor, allow_key_reorder)
        async with self._cluster.suggesting_topic(name):
            response, _ = await self._cluster.call_leader(
                self._cluster.metadata_view, request, timeout=timeout
            )
        if more_partitions is not None:
            await self._wait_for_partitions(name, response.partitions, timeout)
        return response.partitions

    async def alter_topic(
        self,
        name: str,
        config: Mapping[str, Any] | TopicConfig,
        timeout: float = CALL_TIMEOUT_S,
        *,
        require_point: bool = False,
    ) -> dict[str, Any]:
        """Change a topic's settings. The topic stays available for reads and writes.

        Brokers apply the new settings immediately. An open producer learns of a new ``max_message_bytes``
        within a few seconds, and may send batches of the previous size until then.

        ``segment_bytes`` cannot be changed, and ``flush`` cannot be changed to or from "interval".

        Args:
            name: The topic's name.
            config: The settings to change. A value of None resets a setting to its default. See
                :class:`raftlog.config.TopicConfig`.
            timeout: The timeout in seconds.
            require_point: Raise NoRestorePoint instead of logging a warning, if the cluster has an archive
                but cannot take a restore point before a change that deletes records.

        Returns:
            All of the topic's non-default settings after the change.

        Raises:
            UnknownTopic, InvalidTopic, ConfigError: Nothing was changed.
            ConnectionLost, RequestTimeout: The settings may have been changed.
        """
        from raftlog.config import TopicConfig

        check_timeout(timeout)
        if isinstance(config, TopicConfig):
            config = config.model_dump(exclude_unset=True)
        if not isinstance(config, Mapping) or not config:
            raise ConfigError(f"config must be a non-empty mapping of the settings to change, got {config!r}")

        _validate_topic_config(name, {key: value for key, value in config.items() if value is not None})
        request = ConfigureTopicRequest(validate_topic_name(name), setting_changes(config))
        return await self._configure(request, timeout, require_point)

    async def _configure(
        self, request: ConfigureTopicRequest, timeout: float, require_point: bool
    ) -> dict[str, Any]:
        # ``_with_point`` calls this function, and says whether the broker must take a restore point first.
        async def configure(point: PointWanted) -> ConfigureTopicResponse:
            response, _ = await self._cluster.call_leader(
                self._cluster.metadata_view, msgspec.structs.replace(request, point=point), timeout=timeout
            )
            return response

        async with self._cluster.suggesting_topic(request.name):
            answer = await self._with_point(configure, timeout, is_required=require_point)
        cache = self._cluster.cache
        cache.version = max(cache.version, answer.version)  # never accept metadata from before this change
        return answer.config

    async def delete_records(
        self, topic: str, before: Before, timeout: float = CALL_TIMEOUT_S, *, require_point: bool = False
    ) -> dict[TopicPartition, int]:
        """Delete the oldest records of a topic.

        Once this method returns, the records can no longer be read. As with retention, disk space is freed
        only when all records of a segment have been deleted.

        Args:
            topic: The topic's name.
            before: Which records to delete. "latest" deletes all current records. A time (an aware datetime,
                or milliseconds since the epoch) deletes everything before the first record at or after that
                time. A mapping {(topic, partition): offset} deletes the records below these offsets.
            timeout: The timeout in seconds.
            require_point: Raise NoRestorePoint instead of logging a warning, if the cluster has an archive
                but cannot take a restore point first. If this is False, repeated calls for one topic take at
                most one restore point an hour, and the first call that goes without one logs a warning.

        Returns:
            The first readable offset of each affected partition.

        Raises:
            OffsetOutOfRange: An offset is beyond the end of its partition. Records of other partitions may
                already have been deleted.
            UnknownTopic, UnknownPartition, InvalidTopic, ConfigError: Nothing was deleted.
            ConnectionLost, RequestTimeout: Records may have been deleted.
        """
        check_timeout(timeout)
        views = (await self._cluster.current_topic(validate_topic_name(topic), timeout=timeout)).partitions
        offsets = await self._resolve_deletion_offsets(topic, views, before, timeout)

        async def delete(name: TopicPartition, offset: int, point: PointWanted) -> int:
            request = DeleteRecordsRequest(views[name.partition].topic_id, name.partition, offset, point)
            answer, _ = await self._cluster.call_leader(views[name.partition], request, timeout=timeout)
            return answer.log_start

        async def delete_all(point: PointWanted) -> list[int]:
            return await asyncio.gather(*(delete(name, offset, point) for name, offset in offsets.items()))

        starts = await self._with_point(delete_all, timeout, is_required=require_point)
        return dict(zip(offsets, starts, strict=True))

    async def _resolve_deletion_offsets(
        self, topic: str, views: Sequence[PartitionView], before: Before, timeout: float
    ) -> dict[TopicPartition, int]:
        """Resolve ``before`` to the offset below which records are deleted in each partition."""
        if isinstance(before, Mapping):
            named = {to_topic_partition(place): offset for place, offset in before.items()}
            for name, offset in named.items():
                if name.topic != topic or not 0 <= name.partition < len(views):
                    raise UnknownPartition(f"{name.topic}[{name.partition}] is not a partition of {topic!r}")
                if not is_offset(offset):
                    raise ConfigError(f"an offset must be an integer from 0 to 2^63 - 1, got {offset!r}")
            return named

        finder = OffsetFinder(self._cluster, READ_UNCOMMITTED, timeout)
        if isinstance(before, str):
            if before != "latest":
                raise ConfigError(
                    "the argument before must be 'latest', a time, or a mapping from partitions to "
                    f"offsets, got {before!r}"
                )
            offsets = await finder.find_each(views, OFFSET_LATEST)
        else:
            offsets = await finder.find_each_by_time(views, to_certain_ms(before))
        return {
            TopicPartition(topic, view.index): offset for view, offset in zip(views, offsets, strict=True)
        }

    async def _wait_for_partitions(self, name: str, partitions: int, timeout: float) -> None:
        """Wait until this client knows all partitions of a topic, and each has a leader."""
        try:
            async with asyncio.timeout(timeout):
                topic = await self._cluster.topic(name, timeout=timeout)
                while len(topic.partitions) < partitions:
                    await self._cluster.metadata([name], timeout=timeout)
                    await asyncio.sleep(_POLL_INTERVAL_S)
                await asyncio.gather(*(self._cluster.seek_leader(view) for view in topic.partitions))
        except TimeoutError as error:
            raise RequestTimeout(
                f"topic {name!r} has {partitions} partitions now, but not all of them elected a leader "
                f"within {timeout:g} s"
            ) from error

    async def drain(
        self, brokers: Sequence[int], undo: bool = False, timeout: float = CALL_TIMEOUT_S
    ) -> None:
        """Move all leaders, and then all replicas, away from brokers that will be removed.

        The drain is complete when :meth:`describe_cluster` shows no replicas on these brokers. When Ray
        drains a node, its brokers are drained automatically.

        Args:
            brokers: The ids of the brokers.
            undo: Cancel the drain, so that the brokers get their share of replicas again.
            timeout: The timeout in seconds.

        Raises:
            ConfigError: One of the brokers does not exist.
            ConnectionLost, RequestTimeout.
        """
        check_timeout(timeout)
        if not isinstance(brokers, Collection) or any(type(each) is not int for each in brokers):
            raise ConfigError(f"brokers must be a list of integer broker ids, got {brokers!r}")
        request = DrainRequest(list(brokers), not undo)
        await self._cluster.call_leader(self._cluster.metadata_view, request, timeout=timeout)

    async def acknowledge(self, losses: str | Sequence[str], timeout: float = CALL_TIMEOUT_S) -> None:
        """Acknowledge reports of skipped or damaged records, or of wrong values in tables, so that the health
        check stops listing them.

        An id covers only what had been lost when you read the id. Anything that was lost after that is still
        reported. Acknowledging an id twice changes nothing.

        Args:
            losses: One id or several, from the health check or from ``describe_cluster().losses``.
            timeout: The timeout in seconds.

        Raises:
            ConfigError: One of the ids has never existed. Nothing was acknowledged.
            PermissionDenied: The user may not alter the cluster.
            ConnectionLost, RequestTimeout.
        """
        check_timeout(timeout)
        is_several = isinstance(losses, Iterable) and not isinstance(losses, str | bytes)
        if seen := parse_loss_ids(losses if is_several else [losses]):
            request = AcknowledgeLossesRequest(seen)
            await self._cluster.call_leader(self._cluster.metadata_view, request, timeout=timeout)

    async def upgrade(self, level: int = 0, timeout: float = CALL_TIMEOUT_S) -> int:
        """Raise the cluster's feature level, to enable the features of a new release.

        Every broker must already run that release, unless it is drained and down. The level cannot be lowered
        again.

        Args:
            level: The new feature level, or 0 for the highest level that all brokers support.
            timeout: The timeout in seconds.

        Returns:
            The cluster's feature level.

        Raises:
            ConfigError: A broker does not support that level.
            ConnectionLost, RequestTimeout.
        """
        check_timeout(timeout)
        if type(level) is not int or level < 0:
            raise ConfigError(
                f"level must be a positive integer, or 0 for the newest feature level, got {level!r}"
            )
        request = UpgradeRequest(level)
        answer, _ = await self._cluster.call_leader(self._cluster.metadata_view, request, timeout=timeout)
        return answer.level

    async def kafka_servers(self) -> str:
        """Return the value of ``bootstrap.servers`` for Kafka clients, in the form "host:port,host:port".

        Raises:
            ConfigError: The cluster was started without ``kafka_port``.
        """
        answer = await self._cluster.metadata([], timeout=CALL_TIMEOUT_S)
        servers = [broker.kafka for broker in answer.brokers if broker.kafka and broker.state != "lost"]
        if not servers:
            raise ConfigError(
                "Kafka clients cannot connect, because this cluster was started without a port for "
                "Kafka clients: start it with kafka_port=9092"
            )
        return ",".join(servers)

    async def describe_cluster(self) -> ClusterDescription:
        """Describe the cluster and the state of each broker. A broker that does not respond is "lost"."""
        cluster, _ = await self._describe_cluster_and_topics(CALL_TIMEOUT_S)
        return cluster

    async def _describe_cluster_and_topics(
        self, timeout: float
    ) -> tuple[ClusterDescription, list[TopicDescription]]:
        """Describe the cluster and all of its topics, using the status responses of all brokers."""
        response = await self._cluster.metadata(None, timeout=timeout)
        statuses = await self._statuses(response.brokers, None, response.topics)
        rows = sorted(response.topics, key=lambda row: row.name)

        bootstrap = self._cluster.bootstrap
        metadata = describe_metadata(statuses)
        cluster = ClusterDescription(
            name=bootstrap.name,
            cluster_id=bootstrap.cluster_id,
            brokers=describe_brokers(response.brokers, response.topics, statuses),
            metadata=metadata,
            internal=describe_topics([row for row in rows if row.internal], statuses),
            controller_silent_s=controller_silent_s(statuses),
            nodes_without_brokers=nodes_without_brokers(statuses),
            losses=describe_losses(statuses, None if metadata is None else metadata.leader),
            client_certificates=describe_client_certificates(statuses),
            former_data=describe_former_data(statuses),
            removed_folders=describe_removed_folders(statuses),
        )
        return cluster, describe_topics([row for row in rows if not row.internal], statuses)

    async def _statuses(
        self, brokers: Sequence[BrokerRow], topics: list[str] | None, rows: Sequence[TopicRow] = ()
    ) -> list[BrokerStatusResponse]:
        """Request the status of these brokers, omitting those that do not respond.

        Args:
            brokers: The brokers to query.
            topics: The names of the topics to report on, or None for all topics.
            rows: The known metadata of these topics, whose partition count extends the timeout.
        """
        partitions = sum(len(row.partitions) for row in rows)
        timeout = STATUS_TIMEOUT_S + STATUS_TIMEOUT_PER_PARTITION_S * partitions
        answers = await asyncio.gather(
            *(self._fetch_broker_status(broker.id, topics, timeout) for broker in brokers)
        )
        statuses = [answer for answer in answers if answer is not None]
        if find_unreachable(statuses):
            # A broker did not respond, although the other brokers report it as alive. It may have died a
            # moment ago, so query the other brokers again before concluding that only this client cannot
            # reach it.
            answers = await asyncio.gather(
                *(self._fetch_broker_status(status.broker.id, topics, timeout) for status in statuses)
            )
        return [answer for answer in answers if answer is not None]

    async def _fetch_broker_status(
        self, broker_id: int, topics: list[str] | None, timeout: float
    ) -> BrokerStatusResponse | None:
        try:
            async with asyncio.timeout(timeout):
                connection: RpcConnection = await self._cluster.connections.to(broker_id)
                answer, _ = await self._cluster.call(connection, BrokerStatusRequest(topics), timeout=timeout)
        except RaftlogError, TimeoutError:
            return None
        return answer


class Admin(TopicMethods, OfCluster):
    """Administers topics through one given cluster client, for raftlog's internal use."""

    _takes_points = False

    def _compare_with_existing(self, requested: CreateTopicRequest, found: TopicRow) -> None:
        """Accept an existing topic that differs from the requested one.

        Users may deliberately create a queue's dead-letter and result topics in advance, with their own
        settings.
        """

    async def survey(self, timeout: float) -> tuple[ClusterDescription, list[TopicDescription]]:
        """Describe the cluster and all of its topics, using the status responses of all brokers."""
        return await self._describe_cluster_and_topics(timeout)


def _validate_topic_config(topic: str, config: Mapping[str, Any] | TopicConfig | None) -> TopicConfig:
    """Validate a topic's settings, and log a warning if one of them looks like a mistake."""
    from raftlog.config import TopicConfig  # imported lazily, because it imports pydantic

    checked = TopicConfig.model_validate(config)
    if checked.doubt is not None:
        log.warning("topic %r: %s", topic, checked.doubt)
    return checked


def setting_changes(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return changes of settings in the form of a request. A value of None resets its setting."""
    from raftlog.config import TopicConfig

    given = {name: value for name, value in config.items() if value is not None}
    changes: dict[str, Any] = dict.fromkeys(TopicConfig._names_of(map(str, config)))
    return changes | TopicConfig.model_validate(given).model_dump(exclude_unset=True)


def check_replication_factor(given: int | str) -> int:
    """Return the replication factor for a request, in which 0 stands for "auto"."""
    if given == "auto":
        return AUTO_REPLICATION
    if isinstance(given, bool) or not isinstance(given, int) or given < 1:
        raise ConfigError(f"replication_factor must be 'auto' or a positive integer, got {given!r}")
    return given
