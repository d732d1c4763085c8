"""Generates the reference page for permissions."""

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
_OPERATIONS: Final = {
    "create a queue, or join a share group": "`read` on the topic and group; for a queue, `create` on its "
    "results and dead-letter topics",
    "protect unfinished tasks from retention": "`write` or `alter-configs` on the topic, without which the "
    "queue warns, and retention can delete them",
    "delete a queue": "`delete` on the group, `read` on the topic",
    "see a queue's settings": "`describe` on the group; for single tasks, also `read` on the topic and its "
    "results",
    "retry a task, or change any schedule": "`write` on the topic; to run a schedule now, also `read`",
    "list schedules": "`describe` on the topic; `read` for their values",
    "cancel a task, or process with another `order` than the default": "those of a queue's worker",
    "process with `state` or `event_time`": "also `read` and `write` on `<group>.state`, `write` on "
    "`<group>.late`, and `create` if they are missing",
    "add or remove a `regroup`": "also `delete` on the group, and on `<group>.state` if its partitions "
    "change",
    "give a pipeline more partitions": "also `alter` on `<group>.state`",
    "list dead letters": "`describe` on the topic, `read` on the dead-letter topic and on the group "
    "`<topic>.revive`",
    "remove dead letters": "also `write` on the transactional ids `<topic>.revive-…`; to retry a queue's, "
    "also `write` on the topic",
    "retry a processor's dead letters": "those for removing, `read` on its group, and `create`, `read` and "
    "`write` on `raftlog.retry.<group>.<topic>`; `alter` on it if the source has grown. Such a user can "
    "feed any record to the group.",
    "process those retries": "`read` on the retry topic, or they wait; with another `order`, also `create` "
    "and `write` on its `.results`",
    "write with `log.once`": "also `write` on the transactional id `raftlog.once/<id>`, so a prefix such as"
    " `raftlog.once/order-` separates teams. All users share `once_ids_max`.",
    "configure a share group": "`alter-configs` on the group",
    "run a pipeline's stages": "nothing more: `read` on its group, by name or prefix, with `write` on the "
    "transactional ids `<group>-…` covers the stages' groups and topics",
    "run a mirror of `orders`": "`read` and `write` on the topic, and `read` on the group "
    "`raftlog.mirror.orders`; `create` and `alter` to create and enlarge the topic",
    "look up a pipeline's state": "`read` on `<group>.state`",
    "rewind a pipeline": "`read` on its sources, and `read`, `delete` and `create` on its own topics and "
    "the emptied outputs",
}
"""The permissions for what the guide's examples do not show."""


def page() -> str:
    *some, last = (_request(name) for name, needs in NEEDS.items() if not needs)
    notes = f"- {', '.join(some)} and {last} need no permission.\n{_EXCEPTIONS}"
    return joined(
        [
            _INTRODUCTION,
            table(["permission", "allows the user to", "Kafka requests"], _rows()),
            notes,
            "## Queues, pipelines and runs",
            "These add to [the minimal permissions](../operate/security.md#grant-permissions-with-acls).",
            table(["operation", "permissions"], map(list, _OPERATIONS.items())),
        ]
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
