"""What a user's queues may cost others. Whoever may read a topic and a group may have a queue, but:

- Retention spares its tasks only if somebody has asked for that who may put tasks there, or who may change
  the retention itself.
- The last queues that a partition has room for are kept for users who have few.
- Other workers abort the transaction of a lost one only if its user could have done so itself.
"""

from __future__ import annotations

from raftlog.broker.metadata.access import AccessControl
from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.errors import ConfigError
from raftlog.security.acls import Operation, Resource
from raftlog.security.reserve import FEW, is_reserved
from raftlog.security.users import Client
from raftlog.state.queues import QUEUES_MAX


class QueueRights:
    """The rights of one client, as they are when somebody asks.

    Args:
        access: decides.
        client: None: a broker, which may do everything.
    """

    __slots__ = ("_access", "_client")

    def __init__(self, access: AccessControl, client: Client | None) -> None:
        self._access = access
        self._client = None if client is None or client.is_trusted else client

    @property
    def principal(self) -> str:
        """The user; empty if the client knows the cluster's secret."""
        return "" if self._client is None else self._client.principal

    def _allows(self, operation: Operation, resource: Resource, name: str) -> bool:
        return self._client is None or self._access.allows(self._client, operation, resource, name)

    def may_keep(self, topic: str) -> bool:
        """Whether retention is to spare the tasks of a queue if this client asks for that."""
        enough = Operation.WRITE, Operation.ALTER_CONFIGS
        return any(self._allows(operation, Resource.TOPIC, topic) for operation in enough)

    def may_abort(self, transactional_id: str) -> bool:
        """Whether the client may abort the transactions of this id."""
        return self._allows(Operation.WRITE, Resource.TRANSACTIONAL_ID, transactional_id)

    def check_write(self, topic: str) -> None:
        """Raise PermissionDenied unless the client may write to this topic."""
        if self._client is not None:
            self._access.check(self._client, Operation.WRITE, Resource.TOPIC, topic)

    def check_room(self, replica: PartitionReplica) -> None:
        """Raise ConfigError if the partition has no further queue for this client. Its own ones are those
        whose groups it may read."""
        groups = replica.check_leading().queues.by_group
        if self._client is None or self._access.is_free(self._client):
            return
        if not is_reserved(len(groups), QUEUES_MAX):
            return
        own = sum(self._allows(Operation.READ, Resource.GROUP, group) for group in groups)
        if own >= FEW:
            raise ConfigError(
                f"{replica.name} has {len(groups)} of {QUEUES_MAX} queues, and {own} are those of "
                f"{self.principal}: the others are for users with fewer than {FEW}",
                hint="delete some",
            )
