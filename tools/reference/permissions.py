"""Generates the reference page for permissions."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, TypeAlias

from raftlog.security.acls import Operation, Resource
from tools.reference.markdown import joined, table
from tools.reference.permission_needs import NEEDS

Pair: TypeAlias = tuple[Resource, Operation]

ALLOWS: Final[dict[Pair, str]] = {
    (Resource.TOPIC, Operation.READ): "read records, and commit offsets for the topic",
    (Resource.TOPIC, Operation.WRITE): "write records",
    (Resource.TOPIC, Operation.CREATE): "create the topic",
    (Resource.TOPIC, Operation.DELETE): "delete the topic, or its oldest records",
    (Resource.TOPIC, Operation.ALTER): "add partitions",
    (Resource.TOPIC, Operation.DESCRIBE): "see the topic, its partitions and their end offsets",
    (Resource.TOPIC, Operation.DESCRIBE_CONFIGS): "see the topic's settings",
    (Resource.TOPIC, Operation.ALTER_CONFIGS): "change the topic's settings",
    (Resource.GROUP, Operation.READ): "join the group, and commit its offsets",
    (Resource.GROUP, Operation.DESCRIBE): "see the group's members and committed offsets",
    (Resource.GROUP, Operation.DELETE): "delete the group, or its committed offsets",
    (Resource.TRANSACTIONAL_ID, Operation.WRITE): "write in transactions, and abort them",
    (Resource.TRANSACTIONAL_ID, Operation.DESCRIBE): "see the transactions that use this id",
    (Resource.CLUSTER, Operation.CREATE): "create any topic",
    (
        Resource.CLUSTER,
        Operation.ALTER,
    ): "change users, ACLs and the security settings; change a topic's number of replicas; "
    "drain brokers; run `raftlog upgrade`, `raftlog accept-loss` and `raftlog acknowledge`; "
    "abort hanging transactions; "
    "restore topics, and rewind groups to a point",
    (Resource.CLUSTER, Operation.DESCRIBE): "see nodes, clients, counters, users and ACLs",
    (Resource.CLUSTER, Operation.DESCRIBE_CONFIGS): "see quotas, and list the resources that have settings",
    (Resource.CLUSTER, Operation.ALTER_CONFIGS): "change quotas",
    (Resource.CLUSTER, Operation.IDEMPOTENT_WRITE): "get a producer id without having `write` on a topic",
}
"""Describes what each permission allows a user to do."""
_INTRODUCTION: Final = """\
# Permissions

An access control list (ACL) allows or denies a user an operation on a resource. Use `raftlog acls` to manage
ACLs. The operation `all` stands for every operation. A user who may read, write, delete or alter a resource
may also describe it. Likewise, `alter-configs` includes `describe-configs`.

The last column lists the Kafka requests that need each permission. The equivalent requests of raftlog's
Python client need the same permissions. Kafka's tools write user names with the prefix `User:`, as in
`User:ann`, and show a client that has not logged in as `User:ANONYMOUS`.
"""
_EXCEPTIONS: Final = """\
- `create` or `delete` on the cluster allows that operation on every topic. `describe` on the cluster lets
  ListGroups return every group.
- To read or change a broker's settings, DescribeConfigs and AlterConfigs need their permission on the cluster
  instead of on a topic. For a group's settings, they need the permission on the group.
- InitProducerId without a transactional id needs either `write` on at least one topic, or `idempotent-write`
  on the cluster.
- To find a transaction coordinator, FindCoordinator needs `describe` on the transactional id.
- Produce needs `write` on a transactional id only if the records are part of a transaction.
- To delete a share group, DeleteGroups also needs `read` on every topic on which the group has a queue. If
  the user lacks `read` on one of these topics, none of the queues is deleted.
- To name a share group's dead-letter topic, or to turn on the copies of records in it, AlterConfigs and
  IncrementalAlterConfigs also need `write` on that topic.
- To change the topic to which a queue's workers write dead letters or results, a user of the Python client
  needs `write` on the new topic, and `create` if it does not exist.
"""


def page() -> str:
    *some, last = (_request(name) for name, needs in NEEDS.items() if not needs)
    notes = f"- {', '.join(some)} and {last} need no permission.\n{_EXCEPTIONS}"
    return joined(
        [_INTRODUCTION, table(["permission", "allows the user to", "Kafka requests"], _rows()), notes]
    )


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
