"""The methods with which ``raftlog.Log`` administers a cluster. They wait for asynchronous ones.

This file is made by ``python -m tools.make_blocking``. Change the asynchronous methods instead.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Coroutine, Iterable, Mapping, Sequence
from datetime import datetime, tzinfo
from typing import TYPE_CHECKING, Any, Literal, TypeVar

from raftlog.archive.point import Point, PointName
from raftlog.client.admin.consents import ConsentMethods
from raftlog.client.admin.descriptions import ClusterDescription, GroupDescription, TopicDescription
from raftlog.client.admin.groups import GroupMethods, ResetTo
from raftlog.client.admin.methods import CALL_TIMEOUT_S, OfCluster
from raftlog.client.admin.pending_losses import PendingLoss
from raftlog.client.admin.points import MarkedPoint, PointMethods, PointsDescription
from raftlog.client.admin.queues import WORKERS, QueueDescription, QueueMethods
from raftlog.client.admin.schedules import Missed, ScheduleDescription, ScheduleMethods
from raftlog.client.admin.security import SecurityDescription, SecurityMethods
from raftlog.client.admin.topics import Before, TopicMethods
from raftlog.client.admin.transactions import OpenTransaction, TransactionDescription, TransactionMethods
from raftlog.client.consumer.offsets import Offset, PartitionName
from raftlog.record.types import GivenHeaders, TopicPartition
from raftlog.security.acls import ANY_HOST, Acl
from raftlog.util.units import Span

if TYPE_CHECKING:
    from raftlog.config import TopicConfig
    from raftlog.security.settings import SecurityConfig

T = TypeVar("T")


class AllMethods(
    TopicMethods,
    GroupMethods,
    QueueMethods,
    ScheduleMethods,
    TransactionMethods,
    SecurityMethods,
    PointMethods,
    ConsentMethods,
    OfCluster,
):
    """The asynchronous methods, for one client."""


class BlockingMethods(ABC):
    """What a Log can do with a cluster."""

    @abstractmethod
    def _admin(self) -> AllMethods:
        """The asynchronous methods for this process's client."""

    @abstractmethod
    def _call(self, work: Coroutine[Any, Any, T]) -> T:
        """Wait for the result."""

    def create_topic(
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
        self._call(
            self._admin().create_topic(name, partitions, replication_factor, config, exist_ok, timeout)
        )

    def topics(self) -> list[str]:
        """Return the sorted names of all topics, except internal ones."""
        return self._call(self._admin().topics())

    def describe_topic(self, name: str) -> TopicDescription:
        """Describe a topic's partitions: their leaders, replicas, offsets and lagging replicas.

        Raises:
            UnknownTopic, ConnectionLost.
        """
        return self._call(self._admin().describe_topic(name))

    def delete_topic(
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
        self._call(self._admin().delete_topic(name, timeout, require_point=require_point))

    def add_partitions(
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
        return self._call(self._admin().add_partitions(name, n, allow_key_reorder, timeout, force=force))

    def set_replication(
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
        self._call(self._admin().set_replication(name, replication_factor, timeout))

    def alter_topic(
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
        return self._call(self._admin().alter_topic(name, config, timeout, require_point=require_point))

    def delete_records(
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
        return self._call(self._admin().delete_records(topic, before, timeout, require_point=require_point))

    def drain(self, brokers: Sequence[int], undo: bool = False, timeout: float = CALL_TIMEOUT_S) -> None:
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
        self._call(self._admin().drain(brokers, undo, timeout))

    def acknowledge(self, losses: str | Sequence[str], timeout: float = CALL_TIMEOUT_S) -> None:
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
        self._call(self._admin().acknowledge(losses, timeout))

    def upgrade(self, level: int = 0, timeout: float = CALL_TIMEOUT_S) -> int:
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
        return self._call(self._admin().upgrade(level, timeout))

    @property
    def kafka_servers(self) -> str:
        """Return the value of ``bootstrap.servers`` for Kafka clients, in the form "host:port,host:port".

        Raises:
            ConfigError: The cluster was started without ``kafka_port``.
        """
        return self._call(self._admin().kafka_servers())

    def describe_cluster(self) -> ClusterDescription:
        """Describe the cluster and the state of each broker. A broker that does not respond is "lost"."""
        return self._call(self._admin().describe_cluster())

    def groups(self) -> list[str]:
        """Return the sorted names of all consumer groups that have members or committed offsets."""
        return self._call(self._admin().groups())

    def describe_group(self, group: str) -> GroupDescription:
        """Describe a group's members, its committed offset and lag in each partition, and its dead letters.

        For the group of ``log.process``, the result also says what the workers are doing. This includes
        processors with ``order="none"`` or ``"key"``, although :meth:`groups` does not list them.

        Raises:
            UnknownGroup, ConnectionLost.
            RequestTimeout: The group's coordinator or one of its partitions has no leader.
        """
        return self._call(self._admin().describe_group(group))

    def delete_group(
        self, group: str, timeout: float = CALL_TIMEOUT_S, *, require_point: bool = False
    ) -> None:
        """Delete a group and its committed offsets.

        The group must have no members, and no transaction may be about to commit offsets for it. A member
        that was frozen meanwhile cannot commit its old position, and joins a new group of the same name.

        If the group is a pipeline with :func:`raftlog.regroup`, its earlier stages are deleted too, with
        their internal topics and the state of the whole pipeline.

        Args:
            group: The group's name.
            timeout: The timeout in seconds.
            require_point: Raise NoRestorePoint instead of logging a warning, if the cluster has an archive
                but cannot take a restore point first.

        Raises:
            UnknownGroup, GroupNotEmpty, UnstableOffsets, ConnectionLost, RequestTimeout.
        """
        self._call(self._admin().delete_group(group, timeout, require_point=require_point))

    def commit_offsets(
        self, group: str, offsets: Mapping[PartitionName, Offset], timeout: float = CALL_TIMEOUT_S
    ) -> None:
        """Commit offsets for a group without members. This is for programs that assign partitions themselves.

        Args:
            group: The group's name. A missing group is created, with a warning if another group has a similar
                name.
            offsets: Maps (topic, partition) to the offset of the next record to read, or to an (offset,
                metadata) pair.
            timeout: The timeout in seconds.

        Raises:
            GroupNotEmpty: The group has members, and only they may commit.
            UnknownTopic, UnknownPartition, ConfigError, ConnectionLost, RequestTimeout.
        """
        self._call(self._admin().commit_offsets(group, offsets, timeout))

    def reset_offsets(
        self,
        group: str,
        topic: str,
        to: ResetTo,
        timeout: float = CALL_TIMEOUT_S,
        *,
        create: bool = False,
        require_point: bool = False,
    ) -> dict[TopicPartition, int]:
        """Reset a group's committed offsets in a topic. The group must have no members.

        Args:
            group: The group's name.
            topic: The topic. All of its partitions are reset, unless ``to`` lists specific ones.
            to: "earliest", "latest", a time, or a mapping {(topic, partition): offset}. A time is an aware
                datetime or milliseconds since the epoch, and selects the first record at or after that time.
                A number that looks like an offset or like seconds is rejected.
            timeout: The timeout in seconds.
            create: Whether to create the group if it does not exist.
            require_point: Raise NoRestorePoint instead of logging a warning, if the cluster has an archive
                but cannot take a restore point first.

        Returns:
            The new offsets.

        Raises:
            UnknownGroup: The group does not exist, and ``create`` is False.
            GroupNotEmpty: The group has members. Close its consumers first.
            OffsetOutOfRange: An offset is outside its partition's range. Nothing was changed.
            ConfigError: The group's state already includes records that it would read again. Use
                :meth:`rewind_group`.
            UnknownTopic, UnknownPartition, ConnectionLost, RequestTimeout.
        """
        return self._call(
            self._admin().reset_offsets(group, topic, to, timeout, create=create, require_point=require_point)
        )

    def describe_queues(self, topic: str | None = None) -> list[QueueDescription]:
        """Describe all queues, sorted by topic and group.

        Args:
            topic: If given, describe only the queues of this topic.

        Raises:
            UnknownTopic, ConnectionLost.
            RequestTimeout: A partition has no leader, so its tasks cannot be counted.
        """
        return self._call(self._admin().describe_queues(topic))

    def describe_queue(self, topic: str, group: str = WORKERS) -> QueueDescription:
        """Describe one queue.

        Raises:
            UnknownQueue, UnknownTopic, ConnectionLost.
            RequestTimeout: A partition has no leader, so its tasks cannot be counted.
        """
        return self._call(self._admin().describe_queue(topic, group))

    def reset_queue(
        self,
        topic: str,
        to: Literal["earliest", "latest"],
        group: str = WORKERS,
        *,
        require_point: bool = False,
    ) -> None:
        """Restart a queue at the topic's first record ("earliest") or at the next record to be written
        ("latest").

        The queue forgets which tasks have finished or failed, and their results. It keeps its settings.
        ``require_point`` has the same meaning as in :meth:`delete_group`.

        The partitions are reset one after the other. If the call fails or is interrupted, repeat it before
        you start the workers.

        A worker that has lost contact with the brokers no longer prevents a reset or a deletion. If it
        returns, it can still finish its task, unless another worker has received that task.

        Raises:
            GroupNotEmpty: Workers currently hold tasks of this queue.
            UnknownQueue, UnknownTopic, ConnectionLost, RequestTimeout.
        """
        self._call(self._admin().reset_queue(topic, to, group, require_point=require_point))

    def delete_queue(self, topic: str, group: str = WORKERS, *, require_point: bool = False) -> None:
        """Delete a queue's state. The records stay in the topic, but are no longer protected from retention.

        ``require_point`` has the same meaning as in :meth:`delete_group`.

        The queue must have no connected worker, even an idle one. If the call fails or is interrupted, repeat
        it, because some partitions may still have the queue.

        Raises:
            GroupNotEmpty: Workers currently hold tasks of this queue.
            UnknownQueue, UnknownTopic, ConnectionLost, RequestTimeout.
        """
        self._call(self._admin().delete_queue(topic, group, require_point=require_point))

    def set_schedule(
        self,
        topic: str,
        name: str,
        value: Any = b"",
        *,
        cron: str | None = None,
        every: Span | None = None,
        timezone: str | tzinfo = "UTC",
        missed: Missed = "once",
        missed_max: int | None = None,
        headers: GivenHeaders = (),
    ) -> ScheduleDescription:
        """Make the brokers enqueue a recurring task in a topic, once each time that it is due::

            log.set_schedule("reports", "daily", "sales", cron="30 7 * * MON-FRI", timezone="Europe/Berlin")

        The schedule replaces any schedule of the same name in the topic. Setting an identical schedule
        changes nothing, so a program can safely call this method on every start.

        The tasks go to partition 0. With ``order="key"``, they overlap neither with each other nor with the
        schedule's extra and retried tasks. A task that you put with the same key may go to another partition,
        and can overlap.

        A fixed time such as 2:30 runs once a day: at 3:00 if the clocks skip it, and the first time if it
        occurs twice. If the hour or minute begins with ``*``, the schedule runs whenever the local time
        matches, so never in a skipped hour and twice in a repeated one.

        Schedules follow the wall clock of partition 0's leader. If that is set back by up to 3 hours, they
        pause until it has caught up. After a larger correction they follow it at once, so a task may run
        again. After a restore of the cluster, all times since the restore point count as missed.

        Args:
            topic: An existing topic. Deleting the topic also deletes its schedules.
            name: The schedule's name, 1 to 200 characters long. It is also the key of the tasks.
            value: The value of the tasks, as for a producer's ``send``. Value and headers together may take
                up to 64 KiB.
            cron: A cron expression as in Debian's crontab: minute, hour, day of the month, month and day of
                the week. You can also pass "@hourly", "@daily", "@weekly", "@monthly" or "@yearly". In
                addition, "L" is the last day of a month, "5L" its last Friday, and "MON#1" its first Monday.
            every: An interval of at least one second, as an alternative to ``cron``. Tasks are due at
                multiples of the interval since 1970, so "1h" or 3600 means on the hour.
            timezone: The time zone of the cron expression, as a name such as "America/New_York" or as a
                ``zoneinfo.ZoneInfo``.
            missed: What to do with tasks that could not be enqueued within a minute because the brokers were
                down. "skip" drops them, "once" enqueues the newest one, and "all" enqueues the newest
                ``missed_max``.
            missed_max: The limit for ``missed="all"``. The default is 100 and the maximum is 1,000.
            headers: The headers of the tasks. Each task also gets ``task.schedule`` (the schedule's name) and
                ``task.scheduled`` (its due time, in milliseconds since the epoch).

        Raises:
            ConfigError, InvalidRecord, RecordTooLarge: The schedule is invalid, or the topic already has
                1,000 schedules.
            UnknownTopic, ConnectionLost, RequestTimeout.
        """
        return self._call(
            self._admin().set_schedule(
                topic,
                name,
                value,
                cron=cron,
                every=every,
                timezone=timezone,
                missed=missed,
                missed_max=missed_max,
                headers=headers,
            )
        )

    def describe_schedules(self, topic: str | None = None) -> list[ScheduleDescription]:
        """Describe all schedules, sorted by topic and name.

        Args:
            topic: If given, describe only the schedules of this topic.

        Raises:
            UnknownTopic, ConnectionLost, RequestTimeout.
        """
        return self._call(self._admin().describe_schedules(topic))

    def delete_schedule(self, topic: str, name: str) -> bool:
        """Delete a schedule. Tasks that it has already enqueued remain.

        Returns:
            Whether a schedule of this name existed.

        Raises:
            UnknownTopic, ConnectionLost, RequestTimeout.
        """
        return self._call(self._admin().delete_schedule(topic, name))

    def transactions(self) -> list[TransactionDescription]:
        """Describe all transactional ids and their open transactions, sorted by id.

        The ids of ``log.once`` that have committed are omitted, but :meth:`describe_transaction` finds them.
        """
        return self._call(self._admin().transactions())

    def describe_transaction(self, transactional_id: str) -> TransactionDescription:
        """Describe one transactional id and its transaction.

        Raises:
            UnknownTransactionalId, ConnectionLost, RequestTimeout.
        """
        return self._call(self._admin().describe_transaction(transactional_id))

    def abort_transaction(self, transactional_id: str, timeout: float = CALL_TIMEOUT_S) -> None:
        """Abort the open transaction of a transactional id. Its producer gets TransactionAborted.

        Raises:
            InvalidTransaction: The id belongs to ``log.once``, and has committed.
            UnknownTransactionalId, ConcurrentTransactions, ConnectionLost, RequestTimeout.
        """
        self._call(self._admin().abort_transaction(transactional_id, timeout))

    def open_transactions(self, topic: str) -> list[OpenTransaction]:
        """List the transactions that are open in a topic's partitions, which block ``read_committed``
        consumers.

        Raises:
            UnknownTopic, ConnectionLost, RequestTimeout.
        """
        return self._call(self._admin().open_transactions(topic))

    def abort_hanging_transaction(
        self, topic: str, partition: int, producer_id: int, epoch: int, timeout: float = CALL_TIMEOUT_S
    ) -> None:
        """Abort a hanging transaction, which is open in a partition but unknown to all coordinators.

        Raises:
            InvalidTransaction: A coordinator knows the transaction. Use :meth:`abort_transaction` instead.
            UnknownTopic, UnknownPartition, ConnectionLost, RequestTimeout.
        """
        self._call(self._admin().abort_hanging_transaction(topic, partition, producer_id, epoch, timeout))

    def describe_security(self, timeout: float = CALL_TIMEOUT_S) -> SecurityDescription:
        """Describe the cluster's security settings, users, ACLs and quotas.

        Raises:
            PermissionDenied, ConnectionLost, RequestTimeout.
        """
        return self._call(self._admin().describe_security(timeout))

    def alter_security(self, settings: Mapping[str, Any], timeout: float = CALL_TIMEOUT_S) -> SecurityConfig:
        """Change the cluster's security settings on all brokers at once, without a restart::

            log.alter_security({"tls": "required", "super_users": ["User:root"]})

        Args:
            settings: The settings to change. A value of None resets a setting to its default. See
                :class:`raftlog.security.settings.SecurityConfig`.
            timeout: The timeout in seconds.

        Returns:
            All settings after the change. A warning is logged if one setting has no effect without another.

        Raises:
            ConfigError, PermissionDenied: Nothing was changed.
            ConnectionLost, RequestTimeout: The settings may have been changed.
        """
        return self._call(self._admin().alter_security(settings, timeout))

    def add_user(
        self, name: str, password: str, timeout: float = CALL_TIMEOUT_S, *, keep_acls: bool = False
    ) -> None:
        """Create a user who logs in with a password. Only a verifier (a salted hash of the password) is sent
        to the cluster, never the password itself.

        Args:
            name: The user's name.
            password: The user's password.
            timeout: The timeout in seconds.
            keep_acls: Accept that existing ACLs or the setting ``super_users`` already allow something to
                this name, which may be that of a removed user. By default, that is a ConfigError.

        Raises:
            UserExists: The user already exists. Use :meth:`set_password` to change the password.
            ConfigError, PermissionDenied: Nothing was changed.
            ConnectionLost, RequestTimeout: The user may have been created.
        """
        self._call(self._admin().add_user(name, password, timeout, keep_acls=keep_acls))

    def set_password(self, name: str, password: str, timeout: float = CALL_TIMEOUT_S) -> None:
        """Change a user's password. Users may change their own password.

        Raises:
            UnknownUser, ConfigError, PermissionDenied: Nothing was changed.
            ConnectionLost, RequestTimeout: The password may have been changed.
        """
        self._call(self._admin().set_password(name, password, timeout))

    def remove_user(self, name: str, timeout: float = CALL_TIMEOUT_S) -> None:
        """Remove a user. ACLs and quotas that refer to the user are kept.

        Raises:
            UnknownUser, PermissionDenied: Nothing was changed.
            ConnectionLost, RequestTimeout: The user may have been removed.
        """
        self._call(self._admin().remove_user(name, timeout))

    def allow(
        self,
        user: str,
        operation: str | Sequence[str],
        resource: str,
        name: str | None = None,
        *,
        prefix: bool = False,
        host: str = ANY_HOST,
        timeout: float = CALL_TIMEOUT_S,
    ) -> None:
        """Add ACLs that allow a user to perform operations on a resource::

            log.allow("ann", "read", "topic", "orders")
            log.allow("ann", "read", "group", "ann-", prefix=True)
            log.allow("everybody", "describe", "topics")

        While there are no ACLs, all users may do everything. Once an ACL exists, users may do only what some
        ACL allows and no ACL denies. Super users and programs in the Ray cluster may always do everything.

        Args:
            user: The user's name, or "everybody".
            operation: One or more of "read", "write", "create", "delete", "alter", "describe",
                "describe-configs", "alter-configs", "idempotent-write", "cluster-action" and "all".
            resource: "topic", "group", "transactional-id" or "cluster". The plural means all resources of
                that type.
            name: The resource's name.
            prefix: Match all resources whose names begin with ``name``.
            host: The address from which the user connects.
            timeout: The timeout in seconds.

        Raises:
            ConfigError, InvalidTopic, PermissionDenied: Nothing was changed.
            ConnectionLost, RequestTimeout: The ACLs may have been added.
        """
        self._call(
            self._admin().allow(user, operation, resource, name, prefix=prefix, host=host, timeout=timeout)
        )

    def deny(
        self,
        user: str,
        operation: str | Sequence[str],
        resource: str,
        name: str | None = None,
        *,
        prefix: bool = False,
        host: str = ANY_HOST,
        timeout: float = CALL_TIMEOUT_S,
    ) -> None:
        """Add ACLs that deny operations to a user, overriding any ACL that allows them. See :meth:`allow`."""
        self._call(
            self._admin().deny(user, operation, resource, name, prefix=prefix, host=host, timeout=timeout)
        )

    def remove_acls(
        self, acls: Iterable[Acl], timeout: float = CALL_TIMEOUT_S, *, allow_everything: bool = False
    ) -> None:
        """Remove ACLs.

        Args:
            acls: Items of ``describe_security().acls``. ACLs that no longer exist are ignored.
            timeout: The timeout in seconds.
            allow_everything: Accept that no ACL remains, so that all users may do everything. By default,
                removing the last ACL is a ConfigError.

        Raises:
            ConfigError, PermissionDenied: Nothing was changed.
            ConnectionLost, RequestTimeout: The ACLs may have been removed.
        """
        self._call(self._admin().remove_acls(acls, timeout, allow_everything=allow_everything))

    def set_quota(
        self,
        limits: Mapping[str, float | str | None],
        *,
        user: str | None = None,
        client_id: str | None = None,
        timeout: float = CALL_TIMEOUT_S,
    ) -> dict[str, float]:
        """Set a per-broker quota for a user, a client id, or a combination of both::

            log.set_quota({"producer_byte_rate": "10MB"}, user="ann")

        Args:
            limits: The limits by name. A value of None removes a limit. "producer_byte_rate" and
                "consumer_byte_rate" are in bytes per second, and "request_percentage" is a percentage of the
                broker's time.
            user: The user's name, or "" to set the default for users without a quota of their own.
            client_id: The client id, or "" to set the default for client ids without a quota of their own.
            timeout: The timeout in seconds.

        Returns:
            All limits of this quota after the change.

        Raises:
            ConfigError, PermissionDenied: Nothing was changed.
            ConnectionLost, RequestTimeout: The limits may have been changed.
        """
        return self._call(self._admin().set_quota(limits, user=user, client_id=client_id, timeout=timeout))

    def describe_points(self, timeout: float = CALL_TIMEOUT_S) -> PointsDescription:
        """Return how long the archive keeps restore points, and the names that have been given to points."""
        return self._call(self._admin().describe_points(timeout))

    def points(self, topic: str | None = None) -> list[Point]:
        """Return the restore points, oldest first. This process needs access to the archive's store.

        Args:
            topic: Return only the points that have this topic, with its id and its end offsets.
        """
        return self._call(self._admin().points(topic))

    def find_point(self, point: PointName) -> Point:
        """Return a restore point. This process needs access to the archive's store.

        Args:
            point: A name, a point's number, or a time, which selects the newest point at or before it.

        Raises:
            DataNotFound: There is no such point.
        """
        return self._call(self._admin().find_point(point))

    def keep_points(self, duration: Span, timeout: float = CALL_TIMEOUT_S) -> None:
        """Keep a restore point for each hour, and one before each destructive command.

        Args:
            duration: How long each point is kept, such as "7d", or in seconds. The minimum is "1h".
                Shortening the duration deletes the older points that have no name.
            timeout: The timeout in seconds.
        """
        self._call(self._admin().keep_points(duration, timeout))

    def mark_point(
        self,
        name: str,
        *,
        at: PointName | None = None,
        keep: Span | None = None,
        timeout: float = CALL_TIMEOUT_S,
    ) -> MarkedPoint:
        """Save everything that has been acknowledged so far as a named restore point.

        Args:
            name: A letter, followed by any of the characters a-z A-Z 0-9 . _ -
            at: Give the name to this existing restore point, instead of taking a new one. If the point
                already has this name, its expiry is renewed.
            keep: How long the point is kept from now on, such as "30d", or in seconds. The default is the
                duration of ``keep_points``, but at least a day.
            timeout: The timeout in seconds.

        Raises:
            ConfigError: Another point has this name, or the cluster has no archive.
            Busy: The archive or a partition is unavailable. Nothing was marked.
        """
        return self._call(self._admin().mark_point(name, at=at, keep=keep, timeout=timeout))

    def unmark_point(self, name: str, *, missing_ok: bool = False, timeout: float = CALL_TIMEOUT_S) -> None:
        """Remove a restore point's name. The point then expires like any other unnamed point.

        Raises:
            DataNotFound: No point has this name, and ``missing_ok`` is False.
        """
        self._call(self._admin().unmark_point(name, missing_ok=missing_ok, timeout=timeout))

    def expire_points(self, before: str | datetime, timeout: float = CALL_TIMEOUT_S) -> None:
        """Expire all restore points before a time, including those with names. This cannot be undone.

        Args:
            before: A time, such as "2026-12-28 09:00Z", "3d ago" or "now".
            timeout: The timeout in seconds.
        """
        self._call(self._admin().expire_points(before, timeout))

    def accept_loss(
        self,
        topic: str | None = None,
        *,
        only: Sequence[PendingLoss] | None = None,
        dry_run: bool = False,
        timeout: float = CALL_TIMEOUT_S,
    ) -> list[PendingLoss]:
        """Give up the unreadable or lost records that the health check reports now, and no others.

        Within seconds, consumers skip the records, and raftlog may then delete them. The consent lapses for
        any record that becomes readable first. The health check reports each range until you acknowledge it.
        After a power failure, the partition continues with its remaining records within half a minute.

        Args:
            topic: The topic's name, or None for all topics.
            only: The result of a dry run. Any loss that has appeared or grown since then is left alone.
            dry_run: Only return the losses, and say which restore point has the records of each. This
                process needs access to the archive's store for that.
            timeout: The timeout in seconds.

        Returns:
            The losses that were accepted, or that would be. The list is empty if there are none.

        Raises:
            UnknownTopic, ConfigError: Nothing was accepted.
            PermissionDenied: The user may not alter the cluster.
            ConnectionLost, RequestTimeout: The losses may have been accepted.
        """
        return self._call(self._admin().accept_loss(topic, only=only, dry_run=dry_run, timeout=timeout))
