"""The permissions that each Kafka request requires.

``tests/kafka/test_permissions.py`` checks that the brokers enforce this table.
"""

from typing import Final, NamedTuple

from raftlog.security.acls import Operation, Resource


class Need(NamedTuple):
    """A permission that a request requires.

    If ``is_silent`` is true, a user without the permission gets no error. Instead the response omits the
    resource, or the topics in the case of a cluster permission.
    """

    operation: Operation
    resource: Resource
    is_silent: bool = False


READ_TOPIC = Need(Operation.READ, Resource.TOPIC)
WRITE_TOPIC = Need(Operation.WRITE, Resource.TOPIC)
DESCRIBE_TOPIC = Need(Operation.DESCRIBE, Resource.TOPIC)
DELETE_TOPIC = Need(Operation.DELETE, Resource.TOPIC)
READ_GROUP = Need(Operation.READ, Resource.GROUP)
DESCRIBE_GROUP = Need(Operation.DESCRIBE, Resource.GROUP)
DELETE_GROUP = Need(Operation.DELETE, Resource.GROUP)
WRITE_TRANSACTION = Need(Operation.WRITE, Resource.TRANSACTIONAL_ID)
DESCRIBE_TRANSACTION = Need(Operation.DESCRIBE, Resource.TRANSACTIONAL_ID)
ALTER_CLUSTER = Need(Operation.ALTER, Resource.CLUSTER)
DESCRIBE_CLUSTER = Need(Operation.DESCRIBE, Resource.CLUSTER)

NEEDS: Final[dict[str, tuple[Need, ...]]] = {
    "produce": (WRITE_TOPIC, WRITE_TRANSACTION),
    "fetch": (READ_TOPIC,),
    "list_offsets": (DESCRIBE_TOPIC,),
    "metadata": (DESCRIBE_TOPIC,),
    "offset_commit": (READ_GROUP, READ_TOPIC),
    "offset_fetch": (DESCRIBE_GROUP, DESCRIBE_TOPIC),
    "find_coordinator": (DESCRIBE_GROUP,),
    "join_group": (READ_GROUP,),
    "heartbeat": (READ_GROUP,),
    "leave_group": (READ_GROUP,),
    "sync_group": (READ_GROUP,),
    "describe_groups": (DESCRIBE_GROUP,),
    "list_groups": (DESCRIBE_GROUP._replace(is_silent=True),),
    "api_versions": (),
    "sasl_handshake": (),
    "sasl_authenticate": (),
    "create_topics": (Need(Operation.CREATE, Resource.TOPIC),),
    "delete_topics": (DELETE_TOPIC,),
    "delete_records": (DELETE_TOPIC,),
    "init_producer_id": (WRITE_TRANSACTION,),
    "offset_for_leader_epoch": (DESCRIBE_TOPIC,),
    "add_partitions_to_txn": (WRITE_TRANSACTION, WRITE_TOPIC),
    "add_offsets_to_txn": (WRITE_TRANSACTION, READ_GROUP),
    "end_txn": (WRITE_TRANSACTION,),
    "write_txn_markers": (ALTER_CLUSTER,),
    "txn_offset_commit": (WRITE_TRANSACTION, READ_GROUP, READ_TOPIC),
    "describe_configs": (Need(Operation.DESCRIBE_CONFIGS, Resource.TOPIC),),
    "alter_configs": (Need(Operation.ALTER_CONFIGS, Resource.TOPIC),),
    "incremental_alter_configs": (Need(Operation.ALTER_CONFIGS, Resource.TOPIC),),
    "alter_replica_log_dirs": (ALTER_CLUSTER,),
    "describe_log_dirs": (DESCRIBE_CLUSTER._replace(is_silent=True),),
    "create_partitions": (Need(Operation.ALTER, Resource.TOPIC),),
    "describe_delegation_token": (),
    "delete_groups": (DELETE_GROUP,),
    "elect_leaders": (ALTER_CLUSTER,),
    "alter_partition_reassignments": (ALTER_CLUSTER,),
    "list_partition_reassignments": (DESCRIBE_CLUSTER,),
    "offset_delete": (DELETE_GROUP, READ_TOPIC),
    "share_group_heartbeat": (READ_GROUP, DESCRIBE_TOPIC),
    "share_group_describe": (DESCRIBE_GROUP,),
    "share_fetch": (READ_GROUP, READ_TOPIC),
    "share_acknowledge": (READ_GROUP,),  # also READ_TOPIC, once the member has a session
    "describe_share_group_offsets": (DESCRIBE_GROUP, DESCRIBE_TOPIC),
    "alter_share_group_offsets": (READ_GROUP, READ_TOPIC),
    "delete_share_group_offsets": (DELETE_GROUP,),  # also READ_TOPIC, if the group uses the topic
    "describe_quorum": (DESCRIBE_CLUSTER,),
    "describe_cluster": (),
    "describe_producers": (READ_TOPIC,),
    "describe_transactions": (DESCRIBE_TRANSACTION,),
    "list_transactions": (DESCRIBE_TRANSACTION._replace(is_silent=True),),
    "consumer_group_heartbeat": (READ_GROUP, DESCRIBE_TOPIC),
    "consumer_group_describe": (DESCRIBE_GROUP,),
    "list_config_resources": (Need(Operation.DESCRIBE_CONFIGS, Resource.CLUSTER),),
    "describe_topic_partitions": (DESCRIBE_TOPIC,),
    "describe_client_quotas": (Need(Operation.DESCRIBE_CONFIGS, Resource.CLUSTER),),
    "alter_client_quotas": (Need(Operation.ALTER_CONFIGS, Resource.CLUSTER),),
    "describe_user_scram_credentials": (DESCRIBE_CLUSTER,),
    "alter_user_scram_credentials": (ALTER_CLUSTER,),
    "describe_acls": (DESCRIBE_CLUSTER,),
    "create_acls": (ALTER_CLUSTER,),
    "delete_acls": (ALTER_CLUSTER,),
}
"""Maps each request name in ``raftlog.kafka.apis`` to the permissions needed on the request's resources."""
