"""Checks a Kafka client's permissions on the topics of a request, and reports its authorized operations.

A client that may not describe a topic must not learn whether it exists. Permissions are therefore checked
before the topic is looked up. As in Kafka, topic ids are not secret: an unknown id gets UNKNOWN_TOPIC_ID.
"""

from collections.abc import Collection, Iterable
from itertools import repeat
from typing import Any, Final

from raftlog.errors import PermissionDenied
from raftlog.kafka.session import Session
from raftlog.security.acls import CLUSTER_NAME, Operation, Resource

_APPLICABLE: Final = {
    Resource.TOPIC: (
        Operation.READ,
        Operation.WRITE,
        Operation.CREATE,
        Operation.DELETE,
        Operation.ALTER,
        Operation.DESCRIBE,
        Operation.DESCRIBE_CONFIGS,
        Operation.ALTER_CONFIGS,
    ),
    Resource.GROUP: (
        Operation.READ,
        Operation.DELETE,
        Operation.DESCRIBE,
        Operation.DESCRIBE_CONFIGS,
        Operation.ALTER_CONFIGS,
    ),
    Resource.CLUSTER: (
        Operation.CREATE,
        Operation.ALTER,
        Operation.DESCRIBE,
        Operation.CLUSTER_ACTION,
        Operation.DESCRIBE_CONFIGS,
        Operation.ALTER_CONFIGS,
        Operation.IDEMPOTENT_WRITE,
    ),
}
"""The operations that Kafka reports in ``authorized_operations`` for each resource type."""
_ALL: Final = {
    resource: sum(1 << operation for operation in operations) for resource, operations in _APPLICABLE.items()
}


def authorized_operations(session: Session, resource: Resource, name: str = CLUSTER_NAME) -> int:
    """Return a bit field of the operations that the client may perform on a resource."""
    if session.access.is_unrestricted(session.client):
        return _ALL[resource]
    return sum(
        1 << operation for operation in _APPLICABLE[resource] if session.allows(operation, resource, name)
    )


def name_of(session: Session, topic: Any) -> str | None:
    """Return the name of a topic in a request, or None if the request gives an unknown topic id."""
    name: str | None = getattr(topic, "name", None) or getattr(topic, "topic", None)
    topic_id = getattr(topic, "topic_id", None)
    if name is None and topic_id is not None:
        known_topic = session.image.topic_by_id(topic_id.bytes)
        return None if known_topic is None else known_topic.name
    return name


def creation_denial(session: Session, name: str) -> PermissionDenied | None:
    """Return None if the client may create this topic, or else the permission error.

    CREATE permission on either the cluster or the topic is enough.
    """
    if session.allows(Operation.CREATE, Resource.CLUSTER):
        return None
    return session.refusal(Operation.CREATE, Resource.TOPIC, name)


def topic_denials(
    session: Session, operation: Operation, topics: Collection[Any], refusal: PermissionDenied | None = None
) -> Iterable[PermissionDenied | None]:
    """Check ``operation`` on each topic of a request. Return one item per topic: None if the operation is
    allowed, or else the permission error.

    If ``refusal`` is given, the whole request has been denied, and every topic gets that error.
    """
    if refusal is not None or session.access.is_unrestricted(session.client):
        return repeat(refusal, len(topics))
    return [topic_denial(session, operation, topic) for topic in topics]


def topic_denial(session: Session, operation: Operation, topic: Any) -> PermissionDenied | None:
    """Return the error if the client may not perform ``operation`` on one topic, and None otherwise.

    If the request gives only the topic's id and the client may not describe the topic, the error does not
    reveal its name.
    """
    name = name_of(session, topic)
    if name is None:
        return None
    refusal = session.refusal(operation, Resource.TOPIC, name)
    is_denied_by_id = getattr(topic, "topic_id", None) is not None and refusal is not None
    if is_denied_by_id and not session.allows(Operation.DESCRIBE, Resource.TOPIC, name):
        message = f"{session.client.principal} may not {operation.name} this topic"
        return PermissionDenied(message, resource=Resource.TOPIC.name)
    return refusal
