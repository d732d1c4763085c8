"""The permissions that each Kafka request needs according to Apache Kafka 4.2, and a sample of each
request.
"""

import uuid
from datetime import timedelta
from typing import Any, Final

from kio.index import load_request_schema

from raftlog.kafka.apis import Api
from raftlog.kafka.entities import _fields
from raftlog.record.codec import encode_batch
from raftlog.security.acls import CLUSTER_NAME, Operation, Pattern, Permission, Resource

TOPIC, GROUP, TRANSACTION = "orders", "billing", "copy"
NAMES: Final = {
    Resource.TOPIC: TOPIC,
    Resource.GROUP: GROUP,
    Resource.TRANSACTIONAL_ID: TRANSACTION,
    Resource.CLUSTER: CLUSTER_NAME,
}
CODES: Final = {
    Resource.TOPIC: "topic_authorization_failed",
    Resource.GROUP: "group_authorization_failed",
    Resource.TRANSACTIONAL_ID: "transactional_id_authorization_failed",
    Resource.CLUSTER: "cluster_authorization_failed",
}


_VALUES: Final[dict[str, Any]] = {
    "acks": -1,
    "coordinator_keys": [GROUP],
    "endpoint_type": 1,
    "group_id": GROUP,
    "group_ids": [GROUP],
    "groups_names": [GROUP],
    "host": "*",
    "key": GROUP,
    "member_id": "m",
    "name": TOPIC,
    "operation": Operation.READ,
    "partition_indexes": [0],
    "partitions": [0],
    "pattern_type_filter": Pattern.LITERAL,
    "permission_type": Permission.ALLOW,
    "principal": "User:nobody",
    "principal_filter": "User:nobody",
    "records": encode_batch(
        [b"x"], None, 5, producer_id=1, producer_epoch=0, base_sequence=0, transactional=True
    ),
    "replica_id": -1,
    "resource_name": TOPIC,
    "resource_pattern_type": Pattern.LITERAL,
    "resource_type": Resource.TOPIC,
    "resource_type_filter": Resource.TOPIC,
    "session_epoch": -1,
    "subscribed_topic_names": [TOPIC],
    "timeout": timedelta(seconds=5),
    "topic": TOPIC,
    "topic_name": TOPIC,
    "topic_names": [TOPIC],
    "transactional_id": TRANSACTION,
    "transactional_ids": [TRANSACTION],
    "validate_only": True,
}
"""Sample values for request fields, by field name. Other fields are zero, empty or null."""
_OTHERS: Final[dict[str, dict[str, Any]]] = {
    "alter_configs": {"configs": []},
    "consumer_group_heartbeat": {"member_epoch": 5},  # No member has this epoch.
    "delete_groups": {"groups_names": [f"{GROUP}-old"]},
    "delete_topics": {"name": f"{TOPIC}-old", "topic_names": [f"{TOPIC}-old"]},
    "describe_groups": {"groups": [GROUP]},
    # Use an unknown transactional id. The response for the known one has a time before 1970, which the kio
    # library cannot decode.
    "describe_transactions": {"transactional_ids": [f"{TRANSACTION}-old"]},
    "describe_topic_partitions": {"cursor": None, "response_partition_limit": 10},
    "incremental_alter_configs": {"configs": []},
    "list_config_resources": {"resource_types": []},
    **{name: {"group_id": f"{GROUP}-shared"} for name in ("alter_share_group_offsets", "share_acknowledge")},
    "describe_share_group_offsets": {"group_id": f"{GROUP}-shared"},
    "share_fetch": {"acknowledgement_batches": [], "group_id": f"{GROUP}-shared"},
    "share_group_heartbeat": {"member_epoch": 5},
    "sync_group": {"protocol_type": "consumer", "protocol_name": "range"},
}
"""Overrides for individual requests, so that a permitted request changes nothing."""


def values_of(api: Api, version: int, topic_id: uuid.UUID) -> dict[str, Any]:
    """Return sample values for all fields of a request that identify a resource."""
    values = _VALUES | {"topic_id": topic_id} | _OTHERS.get(api.name, {})

    def fill(cls: Any) -> dict[str, Any]:
        found = {}
        names = {field.name for field in _fields(cls)}
        for field in _fields(cls):
            name = field.name.removeprefix("v3_and_below_")
            if name == "topic_id" and "name" in names:
                continue  # The topic's name is enough to identify it.
            if name in _OTHERS.get(api.name, {}) or (name in values and field.entity is None):
                found[field.name] = values[name]
            elif field.is_array and field.entity is not None:
                found[field.name] = [fill(field.entity)]
        return found

    return fill(load_request_schema(api.key, version))
