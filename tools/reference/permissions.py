"""Generates the reference page for permissions."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, TypeAlias

from raftlog.security.acls import Operation, Resource
from tools.reference.markdown import joined, table
from tools.reference.permission_needs import NEEDS

Pair: TypeAlias = tuple[Resource, Operation]

ALLOWS: Final[dict[Pair, str]] = {
    (Resource.TOPIC, Operation.READ): "read records, and commit offsets for them",
    (Resource.TOPIC, Operation.WRITE): "write records",
    (Resource.TOPIC, Operation.CREATE): "create the topic",
    (Resource.TOPIC, Operation.DELETE): "delete the topic, or its oldest records",
    (Resource.TOPIC, Operation.ALTER): "add partitions",
    (Resource.TOPIC, Operation.DESCRIBE): "see that it exists, its partitions and where they end",
    (Resource.TOPIC, Operation.DESCRIBE_CONFIGS): "see its settings",
    (Resource.TOPIC, Operation.ALTER_CONFIGS): "change its settings",
    (Resource.GROUP, Operation.READ): "join the group, and commit its offsets",
    (Resource.GROUP, Operation.DESCRIBE): "see its members and committed offsets",
    (Resource.GROUP, Operation.DELETE): "delete the group, or its committed offsets",
    (Resource.TRANSACTIONAL_ID, Operation.WRITE): "write in transactions, and abort them",
    (Resource.TRANSACTIONAL_ID, Operation.DESCRIBE): "see its transactions",
    (Resource.CLUSTER, Operation.CREATE): "create any topic",
    (
        Resource.CLUSTER,
        Operation.ALTER,
    ): "change the number of replicas, users, ACLs and the security settings; "
    "drain brokers, upgrade, abort transactions that hang",
    (Resource.CLUSTER, Operation.DESCRIBE): "see nodes, clients, counters, users and ACLs",
    (Resource.CLUSTER, Operation.DESCRIBE_CONFIGS): "see quotas, and which settings there are",
    (Resource.CLUSTER, Operation.ALTER_CONFIGS): "change quotas",
    (Resource.CLUSTER, Operation.IDEMPOTENT_WRITE): "get a producer id, without `write` for any topic",
}
"""Describes what each permission allows a user to do."""
_INTRODUCTION: Final = """\
# Permissions

An access control list (ACL) allows or denies a user an operation on a resource; `raftlog acls` changes them.
`all` is every operation. A user who may read, write, delete or alter something may also describe it, and
`alter-configs` includes `describe-configs`. The last column has Kafka's requests; raftlog's own need the
same. In Kafka's tools users are `User:` and their name, and `User:ANONYMOUS` is a client that has not logged
in.
"""
_EXCEPTIONS: Final = """\
- `create` and `delete` for the cluster hold for all topics, and `describe` for all groups in ListGroups.
- DescribeConfigs and AlterConfigs of a broker need the permission for the cluster, and of a group that for
  the group.
- InitProducerId without a transactional id needs `write` for any topic, or `idempotent-write` for the
  cluster.
- FindCoordinator for transactions needs `describe` transactional-id. Produce needs `write` for one only in
  transactions.
- DeleteGroups of a share group needs `read` for the topics of all its queues. Otherwise none is deleted.
"""


def page() -> str:
    *some, last = (_request(name) for name, needs in NEEDS.items() if not needs)
    notes = f"- Nothing is needed for {', '.join(some)} and {last}.\n{_EXCEPTIONS}"
    return joined([_INTRODUCTION, table(["permission", "its user may", "requests"], _rows()), notes])


def _request(name: str) -> str:
    return name.title().replace("_", "")


def _rows() -> Iterator[list[str]]:
    for (resource, operation), text in ALLOWS.items():
        names = [
            _request(name)
            for name, needs in NEEDS.items()
            if any((need.resource, need.operation) == (resource, operation) for need in needs)
        ]
        words = [each.name.lower().replace("_", "-") for each in (operation, resource)]
        yield [f"`{words[0]}` {words[1]}", text, ", ".join(names)]
