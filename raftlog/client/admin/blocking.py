"""The methods with which ``raftlog.Log`` administers a cluster. They wait for asynchronous ones.

This file is made by ``python -m tools.make_blocking``. Change the asynchronous methods instead.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Coroutine, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Literal, TypeVar

from raftlog.client.admin.descriptions import ClusterDescription, GroupDescription, TopicDescription
from raftlog.client.admin.groups import GroupMethods, ResetTo
from raftlog.client.admin.methods import CALL_TIMEOUT_S, OfCluster
from raftlog.client.admin.queues import WORKERS, QueueDescription, QueueMethods
from raftlog.client.admin.schedules import Missed, ScheduleDescription, ScheduleMethods
from raftlog.client.admin.security import SecurityDescription, SecurityMethods
from raftlog.client.admin.topics import Before, TopicMethods
from raftlog.client.admin.transactions import OpenTransaction, TransactionDescription, TransactionMethods
from raftlog.client.consumer.offsets import Offset, PartitionName
from raftlog.record.types import TopicPartition
from raftlog.security.acls import ANY_HOST, Acl
from raftlog.units import Span

if TYPE_CHECKING:
    from raftlog.config import TopicConfig
    from raftlog.security.settings import SecurityConfig

T = TypeVar("T")


class AllMethods(
    TopicMethods, GroupMethods, QueueMethods, ScheduleMethods, TransactionMethods, SecurityMethods, OfCluster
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
        self._call(
            self._admin().create_topic(name, partitions, replication_factor, config, exist_ok, timeout)
        )

    def topics(self) -> list[str]:
        """Names of all topics, in order."""
        return self._call(self._admin().topics())

    def describe_topic(self, name: str) -> TopicDescription:
        """Ask the brokers for a topic's partitions: leaders, replicas, offsets, and replicas that are behind.

        Raises:
            UnknownTopic, ConnectionLost.
        """
        return self._call(self._admin().describe_topic(name))

    def delete_topic(self, name: str, timeout: float = CALL_TIMEOUT_S) -> None:
        """Delete a topic and all of its records. When this returns, no broker takes records for it any more.

        Raises:
            UnknownTopic: there is no such topic.
            ConnectionLost, RequestTimeout: the topic may have been deleted. The message says so if it was,
                and names brokers that may not know yet.
        """
        self._call(self._admin().delete_topic(name, timeout))

    def add_partitions(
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
        return self._call(self._admin().add_partitions(name, n, allow_key_reorder, timeout))

    def set_replication(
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
        self._call(self._admin().set_replication(name, replication_factor, timeout))

    def alter_topic(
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
        return self._call(self._admin().alter_topic(name, config, timeout))

    def delete_records(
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
        return self._call(self._admin().delete_records(topic, before, timeout))

    def drain(self, brokers: Sequence[int], undo: bool = False, timeout: float = CALL_TIMEOUT_S) -> None:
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
        self._call(self._admin().drain(brokers, undo, timeout))

    def upgrade(self, level: int = 0, timeout: float = CALL_TIMEOUT_S) -> int:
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
        return self._call(self._admin().upgrade(level, timeout))

    @property
    def kafka_servers(self) -> str:
        """What Kafka clients take as ``bootstrap.servers``: "host:port,host:port".

        Raises:
            ConfigError: the cluster was started without ``kafka_port``.
        """
        return self._call(self._admin().kafka_servers())

    def describe_cluster(self) -> ClusterDescription:
        """Ask each broker for its state. A broker that does not answer is "lost"."""
        return self._call(self._admin().describe_cluster())

    def groups(self) -> list[str]:
        """Names of all consumer groups, in order: those with members, and those with committed offsets."""
        return self._call(self._admin().groups())

    def describe_group(self, group: str) -> GroupDescription:
        """Ask for a group's members, and for its committed offset and lag in each partition.

        Raises:
            UnknownGroup, ConnectionLost, RequestTimeout.
        """
        return self._call(self._admin().describe_group(group))

    def delete_group(self, group: str, timeout: float = CALL_TIMEOUT_S) -> None:
        """Delete a group and its committed offsets.

        Raises:
            UnknownGroup, GroupNotEmpty, UnstableOffsets, ConnectionLost, RequestTimeout.
        """
        self._call(self._admin().delete_group(group, timeout))

    def commit_offsets(
        self, group: str, offsets: Mapping[PartitionName, Offset], timeout: float = CALL_TIMEOUT_S
    ) -> None:
        """Commit offsets for a group without members, for programs that assign partitions themselves.

        Args:
            group: need not exist yet. A warning is logged if it does not, and another one has a similar name.
            offsets: (topic, partition) -> offset of the next record to read, or (that, metadata).
            timeout: seconds.

        Raises:
            GroupNotEmpty: the group has members, which commit themselves.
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
        create: bool | None = None,
    ) -> dict[TopicPartition, int]:
        """Let a group without members read a topic from other offsets.

        Args:
            group: its name.
            topic: all of its partitions, unless ``to`` names some.
            to: "earliest", "latest", a time (an aware datetime, or milliseconds since the epoch: the first
                record of that time or later), or offsets: {(topic, partition): offset}.
            timeout: seconds.
            create: whether to create the group if there is none. None: do so, and log a warning.

        Returns:
            The new offsets.

        Raises:
            UnknownGroup: there is none, and ``create`` is False.
            GroupNotEmpty: the group has members; close its consumers first.
            OffsetOutOfRange: a partition has no such offset. Nothing was changed.
            UnknownTopic, UnknownPartition, ConfigError, ConnectionLost, RequestTimeout.
        """
        return self._call(self._admin().reset_offsets(group, topic, to, timeout, create=create))

    def describe_queues(self, topic: str | None = None) -> list[QueueDescription]:
        """Ask the brokers for all queues, by topic and group.

        Args:
            topic: only those of this topic.

        Raises:
            UnknownTopic, ConnectionLost, RequestTimeout.
        """
        return self._call(self._admin().describe_queues(topic))

    def describe_queue(self, topic: str, group: str = WORKERS) -> QueueDescription:
        """Describe one queue.

        Raises:
            UnknownQueue, UnknownTopic, ConnectionLost, RequestTimeout.
        """
        return self._call(self._admin().describe_queue(topic, group))

    def reset_queue(self, topic: str, to: Literal["earliest", "latest"], group: str = WORKERS) -> None:
        """Let a queue begin again: with the first record that there is, or with the next one that is written.
        All that was finished, or has failed, is forgotten.

        Raises:
            GroupNotEmpty: workers have tasks of it.
            UnknownQueue, UnknownTopic, ConnectionLost, RequestTimeout.
        """
        self._call(self._admin().reset_queue(topic, to, group))

    def delete_queue(self, topic: str, group: str = WORKERS) -> None:
        """Forget a queue. The records stay, and retention does not spare them any more.

        Raises:
            GroupNotEmpty: workers have tasks of it.
            UnknownQueue, UnknownTopic, ConnectionLost, RequestTimeout.
        """
        self._call(self._admin().delete_queue(topic, group))

    def set_schedule(
        self,
        topic: str,
        name: str,
        value: bytes | None = b"",
        *,
        cron: str | None = None,
        every: Span | None = None,
        timezone: str = "UTC",
        missed: Missed = "once",
        missed_max: int | None = None,
        headers: Iterable[tuple[str, bytes | None]] | Mapping[str, bytes | None] = (),
    ) -> ScheduleDescription:
        """Let the brokers put a task into a topic again and again, once for each time at which it is due::

            log.set_schedule("reports", "daily", b"sales", cron="30 7 * * MON-FRI", timezone="Europe/Berlin")

        It replaces the topic's schedule of this name. If that is the same, nothing changes, so each start of
        a program may call this.

        Args:
            topic: must exist. Its schedules are deleted with it.
            name: 1 to 200 characters. It is the key of the tasks.
            value: of the tasks. With their headers up to 64 KiB.
            cron: minute, hour, day of the month, month and day of the week, as in Debian's crontab.
            every: instead, an interval from a second on. It is due at its multiples since 1970: "1h", or
                3600, is on the hour.
            timezone: of the cron line, such as "America/New_York".
            missed: what becomes of tasks that could not be put within a minute, because the brokers were
                away. "skip": none of them is put. "once": the newest is. "all": the newest ``missed_max``.
            missed_max: with "all", up to 1,000. Default: 100.
            headers: of the tasks. They also get ``task.schedule``, the name, and ``task.scheduled``, for
                which time they are, in milliseconds since the epoch.

        Raises:
            ConfigError, InvalidRecord, RecordTooLarge: there can be no such schedule, or the topic has 1,000.
            NeedsUpgrade: the cluster's feature level is below 7.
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
        """Ask the brokers for all schedules, by topic and name.

        Args:
            topic: only those of this topic.

        Raises:
            UnknownTopic, ConnectionLost, RequestTimeout.
        """
        return self._call(self._admin().describe_schedules(topic))

    def delete_schedule(self, topic: str, name: str) -> bool:
        """End a schedule. The tasks that it has put stay.

        Returns:
            Whether there was one of this name.

        Raises:
            UnknownTopic, ConnectionLost, RequestTimeout.
        """
        return self._call(self._admin().delete_schedule(topic, name))

    def transactions(self) -> list[TransactionDescription]:
        """Ask for all transactional ids, in order, with their open transactions."""
        return self._call(self._admin().transactions())

    def describe_transaction(self, transactional_id: str) -> TransactionDescription:
        """Ask for one transactional id and its transaction.

        Raises:
            UnknownTransactionalId, ConnectionLost, RequestTimeout.
        """
        return self._call(self._admin().describe_transaction(transactional_id))

    def abort_transaction(self, transactional_id: str, timeout: float = CALL_TIMEOUT_S) -> None:
        """Abort the open transaction of a transactional id. Its producer gets TransactionAborted.

        Raises:
            UnknownTransactionalId, ConcurrentTransactions, ConnectionLost, RequestTimeout.
        """
        self._call(self._admin().abort_transaction(transactional_id, timeout))

    def open_transactions(self, topic: str) -> list[OpenTransaction]:
        """Ask for the transactions that are open in a topic's partitions, and hold up readers of committed
        records.

        Raises:
            UnknownTopic, ConnectionLost, RequestTimeout.
        """
        return self._call(self._admin().open_transactions(topic))

    def abort_hanging_transaction(
        self, topic: str, partition: int, producer_id: int, epoch: int, timeout: float = CALL_TIMEOUT_S
    ) -> None:
        """Abort a transaction that is open in a partition and that no coordinator knows.

        Raises:
            InvalidTransaction: a coordinator knows it; use :meth:`abort_transaction`.
            UnknownTopic, UnknownPartition, ConnectionLost, RequestTimeout.
        """
        self._call(self._admin().abort_hanging_transaction(topic, partition, producer_id, epoch, timeout))

    def describe_security(self, timeout: float = CALL_TIMEOUT_S) -> SecurityDescription:
        """Ask for the cluster's security settings, its users, ACLs and quotas.

        Raises:
            PermissionDenied, ConnectionLost, RequestTimeout.
        """
        return self._call(self._admin().describe_security(timeout))

    def alter_security(self, settings: Mapping[str, Any], timeout: float = CALL_TIMEOUT_S) -> SecurityConfig:
        """Change security settings of the cluster, on all brokers at once and without a restart::

            log.alter_security({"tls": "required", "super_users": ["User:root"]})

        Args:
            settings: those to change; None resets one to its default. See
                :class:`raftlog.security.settings.SecurityConfig`.
            timeout: seconds.

        Returns:
            All settings as they are now. A warning in the log says if one of them has no effect without
            another.

        Raises:
            ConfigError, PermissionDenied: nothing was changed.
            NeedsUpgrade: the cluster has to be upgraded first, with :meth:`upgrade`.
            ConnectionLost, RequestTimeout: the settings may have been changed.
        """
        return self._call(self._admin().alter_security(settings, timeout))

    def add_user(self, name: str, password: str, timeout: float = CALL_TIMEOUT_S) -> None:
        """Create a user who logs in with a password. Only what can check the password leaves this process.

        Raises:
            UserExists: :meth:`set_password` gives a user another password.
            ConfigError, PermissionDenied, NeedsUpgrade: nothing was changed.
            ConnectionLost, RequestTimeout: the user may have been created.
        """
        self._call(self._admin().add_user(name, password, timeout))

    def set_password(self, name: str, password: str, timeout: float = CALL_TIMEOUT_S) -> None:
        """Give a user another password. Users may do this for themselves.

        Raises:
            UnknownUser, ConfigError, PermissionDenied: nothing was changed.
            ConnectionLost, RequestTimeout: the password may have been changed.
        """
        self._call(self._admin().set_password(name, password, timeout))

    def remove_user(self, name: str, timeout: float = CALL_TIMEOUT_S) -> None:
        """Remove a user. ACLs and quotas that name it stay.

        Raises:
            UnknownUser, PermissionDenied: nothing was changed.
            ConnectionLost, RequestTimeout: the user may have been removed.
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
        """Allow a user to do something::

            log.allow("ann", "read", "topic", "orders")
            log.allow("ann", "read", "group", "ann-", prefix=True)
            log.allow("everybody", "describe", "topics")

        As long as there are no ACLs, everybody may do everything. From the first one on, users may do what
        ACLs allow and none denies. Super users and programs in the Ray cluster may always do everything.

        Args:
            user: its name, or "everybody".
            operation: "read", "write", "create", "delete", "alter", "describe", "describe-configs",
                "alter-configs", "idempotent-write", "cluster-action" or "all"; or several.
            resource: "topic", "group", "transactional-id" or "cluster"; the plural for all of them.
            name: of the resource.
            prefix: for all whose names begin with ``name``.
            host: the address that the user comes from.
            timeout: seconds.

        Raises:
            ConfigError, InvalidTopic, PermissionDenied, NeedsUpgrade: nothing was changed.
            ConnectionLost, RequestTimeout: it may be allowed.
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
        """Deny something to a user, whatever else allows it. See :meth:`allow`."""
        self._call(
            self._admin().deny(user, operation, resource, name, prefix=prefix, host=host, timeout=timeout)
        )

    def remove_acls(self, acls: Iterable[Acl], timeout: float = CALL_TIMEOUT_S) -> None:
        """Remove ACLs. Without any, everybody may do everything.

        Args:
            acls: as in ``describe_security().acls``. Those that are gone already are no error.
            timeout: seconds.

        Raises:
            ConfigError, PermissionDenied: nothing was changed.
            ConnectionLost, RequestTimeout: they may have been removed.
        """
        self._call(self._admin().remove_acls(acls, timeout))

    def set_quota(
        self,
        limits: Mapping[str, float | str | None],
        *,
        user: str | None = None,
        client_id: str | None = None,
        timeout: float = CALL_TIMEOUT_S,
    ) -> dict[str, float]:
        """Limit what a user, a client id, or both together may use of each broker::

            log.set_quota({"producer_byte_rate": "10MB"}, user="ann")

        Args:
            limits: name -> limit; None removes it. "producer_byte_rate" and "consumer_byte_rate" are bytes
                per second, "request_percentage" is time of the broker, in percent.
            user: its name; "" for each user who has no limits of its own.
            client_id: the same for what clients call themselves.
            timeout: seconds.

        Returns:
            All of these limits that there are now.

        Raises:
            ConfigError, PermissionDenied, NeedsUpgrade: nothing was changed.
            ConnectionLost, RequestTimeout: the limits may have been changed.
        """
        return self._call(self._admin().set_quota(limits, user=user, client_id=client_id, timeout=timeout))
