"""Keeps one user's task queues from harming other users.

Any user who may read a topic and a consumer group may create a task queue on that topic. These restrictions
apply:

- A queue can stop retention from deleting its unfinished tasks. To turn that on, the user must be allowed to
  write to the topic or to change its settings.
- A partition has a limited number of queues. When few are left, only users who have few queues may create
  more.
- When a worker is lost, its open transaction is aborted only if the worker's user is allowed to abort it.
- A queue's settings decide to which topics the workers of all users write. To choose a topic, the user must
  be allowed to write to it, and to create it if it does not exist (``queue_settings_guard``).
"""

from raftlog.broker.metadata.access import AccessControl
from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.errors import ConfigError
from raftlog.security.acls import CLUSTER_NAME, Operation, Resource
from raftlog.security.reserve import HEAVY_USER_THRESHOLD, is_only_reserve_left
from raftlog.security.users import Client
from raftlog.state.queues import QUEUES_MAX


class QueueRights:
    """The queue-related permissions of one client, evaluated anew on each call.

    Args:
        access: Makes the authorization decisions.
        client: The client, or None for a broker, which may do everything.
    """

    __slots__ = ("_access", "_client")

    def __init__(self, access: AccessControl, client: Client | None) -> None:
        self._access = access
        self._client = None if client is None or client.is_trusted else client

    @property
    def principal(self) -> str:
        """The user's principal, or an empty string if the client knows the cluster secret."""
        return "" if self._client is None else self._client.principal

    @property
    def is_unrestricted(self) -> bool:
        """Whether the client may do everything."""
        return self._client is None or self._access.is_unrestricted(self._client)

    def _allows(self, operation: Operation, resource: Resource, name: str) -> bool:
        return self._client is None or self._access.allows(self._client, operation, resource, name)

    def may_keep(self, topic: str) -> bool:
        """Return True if the client may create a task queue whose unfinished tasks are exempt from the
        topic's retention.
        """
        enough = Operation.WRITE, Operation.ALTER_CONFIGS
        return any(self._allows(operation, Resource.TOPIC, topic) for operation in enough)

    def may_abort(self, transactional_id: str) -> bool:
        """Return True if the client may abort the transactions of this transactional id."""
        return self._allows(Operation.WRITE, Resource.TRANSACTIONAL_ID, transactional_id)

    def check_write(self, topic: str) -> None:
        """Raise PermissionDenied unless the client may write to this topic."""
        if self._client is not None:
            self._access.check(self._client, Operation.WRITE, Resource.TOPIC, topic)

    def may_name(self, topic: str, *, exists: bool) -> bool:
        """Return True if the client may make a queue's workers write to this topic.

        Workers create the topic if it does not exist.
        """
        return self._allows(Operation.WRITE, Resource.TOPIC, topic) and (exists or self._may_create(topic))

    def check_may_name(self, topic: str, *, exists: bool) -> None:
        """Raise PermissionDenied unless :meth:`may_name` is true."""
        self.check_write(topic)  # first, so that the error does not tell other users whether the topic exists
        if self._client is not None and not (exists or self._may_create(topic)):
            raise self._access.denial(self._client, Operation.CREATE, Resource.TOPIC, topic)

    def _may_create(self, topic: str) -> bool:
        if self._allows(Operation.CREATE, Resource.CLUSTER, CLUSTER_NAME):
            return True
        return self._allows(Operation.CREATE, Resource.TOPIC, topic)

    def check_room(self, replica: PartitionReplica) -> None:
        """Raise ConfigError if the partition is close to its limit of task queues, and this client already
        has many of them.

        A queue is attributed to the client if the client may read the queue's consumer group.
        """
        groups = replica.check_leading().queues.by_group
        if self.is_unrestricted or not is_only_reserve_left(len(groups), QUEUES_MAX):
            return
        own = sum(self._allows(Operation.READ, Resource.GROUP, group) for group in groups)
        if own >= HEAVY_USER_THRESHOLD:
            raise ConfigError(
                f"cannot create another queue: {replica.name} has {len(groups)} of at most {QUEUES_MAX} "
                f"queues, and {own} belong to {self.principal}; the remaining ones are reserved for users "
                f"with fewer than {HEAVY_USER_THRESHOLD} queues",
                hint="delete some queues",
            )
