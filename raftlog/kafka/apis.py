"""The table of supported Kafka requests. ApiVersions reports it to clients, and docs/reference/kafka.md lists
it.
"""

import io
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import cache
from typing import Any, Final, TypeAlias

from kio.index import load_response_schema
from kio.schema.errors import ErrorCode

from raftlog.errors import AuthenticationFailed
from raftlog.kafka import (
    cluster,
    consumer_groups,
    coordinators,
    fetch,
    group_offsets,
    groups,
    metadata,
    offsets,
    sasl,
    security,
    settings,
    share_acknowledge,
    share_fetch,
    share_groups,
    topics,
    transaction_tools,
    transactions,
)
from raftlog.kafka.entities import API_KEYS, load_schema, make_entity
from raftlog.kafka.session import Session

_SHARE_FEATURE: Final = "share.version"
_TRANSACTION_FEATURE: Final = "transaction.version"
_KIP_890_LEVEL: Final = 2
"""The ``transaction.version`` level from which clients use a new producer epoch for each transaction."""
_SUPPORTED_FEATURES: Final = [
    {"name": _TRANSACTION_FEATURE, "min_version": 0, "max_version": _KIP_890_LEVEL},
    {"name": _SHARE_FEATURE, "min_version": 0, "max_version": 1},
]
_FEATURES_FROM_ZERO_VERSION: Final = 4
"""The first version of ApiVersions that may list a supported feature whose range begins at 0. Older Java
clients fail on such a range, so Kafka omits these features from earlier versions too (KAFKA-17492).
"""

Handler: TypeAlias = Callable[[Session, Any], Awaitable[Any]]


@dataclass(frozen=True, slots=True)
class Api:
    """A supported Kafka request type.

    Args:
        name: the request's name in kio's schemas.
        lowest: the lowest supported version.
        highest: the highest supported version.
        handler: the function that serves the request. It returns a response entity, a list of buffers with
            the encoded body, or None if the client expects no response.
            Produce has no handler, because the connection serves it without a task.
        advertised_from: the lowest version that ApiVersions reports, if it differs from ``lowest``.
    """

    name: str
    lowest: int
    highest: int
    handler: Handler | None
    advertised_from: int | None = None
    key: int = field(init=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "key", API_KEYS[self.name])


async def api_versions(session: Session, request: Any) -> Any:
    if request.__version__ >= 3:
        session.software = f"{request.client_software_name} {request.client_software_version}"
    return [_encode_versions(request.__version__)]


@cache
def _encode_versions(version: int) -> bytes:
    """Encode the response to a valid ApiVersions request. It is cached because clients send one on every
    connection.
    """
    # Clients read the finalized features to decide whether to use the transaction protocol of KIP-890, and
    # share groups.
    finalized_features = [
        {
            "name": _TRANSACTION_FEATURE,
            "min_version_level": _KIP_890_LEVEL,
            "max_version_level": _KIP_890_LEVEL,
        },
        {"name": _SHARE_FEATURE, "min_version_level": 1, "max_version_level": 1},
    ]
    values = {
        "api_keys": _advertised_versions(),
        # The supported ranges begin at 0, on which older Java clients fail (KAFKA-17492). Older versions of
        # the response therefore list none.
        "supported_features": _SUPPORTED_FEATURES if version >= _FEATURES_FROM_ZERO_VERSION else [],
        "finalized_features_epoch": 0,
        "finalized_features": finalized_features,
    }

    key = API_KEYS["api_versions"]
    response = make_entity(load_response_schema(key, version), values)
    encoded = io.BytesIO()
    load_schema(key, version).write(encoded, response)
    return encoded.getvalue()


async def reject_anonymous(session: Session, request: Any) -> Any:
    """Reject a request because the cluster requires a login and the client has not logged in.

    A Metadata request for specific topics gets a response that reports them as unauthorized.

    Raises:
        AuthenticationFailed: for every other request.
    """
    error = AuthenticationFailed(
        "this cluster does not accept anonymous clients: set security.protocol=SASL_SSL, sasl.mechanism, "
        "the user and the password"
    )
    session.report_missing_login(error)
    if request.__api_key__ == API_KEYS["metadata"]:
        response = await metadata.deny_requested_topics(session, request)
        if response is not None:
            return response
    raise error


def unsupported_version() -> Any:
    """Return the response to an ApiVersions request with an unsupported version.

    The response uses version 0, which every client can read, and lists the versions that the client may retry
    with.
    """
    values = {"error_code": ErrorCode.unsupported_version, "api_keys": _advertised_versions()}
    return make_entity(load_response_schema(API_KEYS["api_versions"], 0), values)


def _advertised_versions() -> list[dict[str, int]]:
    return [
        {
            "api_key": key,
            "min_version": api.lowest if api.advertised_from is None else api.advertised_from,
            "max_version": api.highest,
        }
        for key, api in sorted(APIS.items())
    ]


APIS: Final[dict[int, Api]] = {
    api.key: api
    for api in (
        Api("produce", 3, 13, None, advertised_from=0),
        Api("fetch", 4, 17, fetch.fetch),
        Api("list_offsets", 1, 11, offsets.list_offsets),
        Api("metadata", 0, 13, metadata.metadata),
        Api("offset_commit", 2, 10, group_offsets.offset_commit),
        Api("offset_fetch", 1, 10, group_offsets.offset_fetch),
        Api("find_coordinator", 0, 6, coordinators.find_coordinator),
        Api("join_group", 0, 9, groups.join_group),
        Api("heartbeat", 0, 4, groups.heartbeat),
        Api("leave_group", 0, 5, groups.leave_group),
        Api("sync_group", 0, 5, groups.sync_group),
        Api("describe_groups", 0, 6, groups.describe_groups),
        Api("list_groups", 0, 5, groups.list_groups),
        Api("api_versions", 0, 4, api_versions),
        Api("sasl_handshake", 0, 1, sasl.sasl_handshake),
        Api("sasl_authenticate", 0, 2, sasl.sasl_authenticate),
        Api("init_producer_id", 0, 5, transactions.init_producer_id),
        Api("add_partitions_to_txn", 0, 5, transactions.add_partitions_to_txn),
        Api("add_offsets_to_txn", 0, 4, transactions.add_offsets_to_txn),
        Api("end_txn", 0, 5, transactions.end_txn),
        Api("txn_offset_commit", 0, 5, group_offsets.txn_offset_commit),
        Api("list_transactions", 0, 2, transaction_tools.list_transactions),
        Api("describe_transactions", 0, 0, transaction_tools.describe_transactions),
        Api("describe_producers", 0, 0, transaction_tools.describe_producers),
        Api("write_txn_markers", 1, 2, transaction_tools.write_txn_markers),
        Api("delete_groups", 0, 2, groups.delete_groups),
        Api("consumer_group_heartbeat", 0, 1, consumer_groups.consumer_group_heartbeat),
        Api("consumer_group_describe", 0, 1, consumer_groups.consumer_group_describe),
        Api("share_group_heartbeat", 1, 1, share_groups.share_group_heartbeat),
        Api("share_group_describe", 1, 1, share_groups.share_group_describe),
        Api("share_fetch", 1, 2, share_fetch.share_fetch),
        Api("share_acknowledge", 1, 2, share_acknowledge.share_acknowledge),
        Api("describe_share_group_offsets", 0, 1, share_groups.describe_share_group_offsets),
        Api("alter_share_group_offsets", 0, 0, share_groups.alter_share_group_offsets),
        Api("delete_share_group_offsets", 0, 0, share_groups.delete_share_group_offsets),
        Api("offset_delete", 0, 0, group_offsets.offset_delete),
        Api("offset_for_leader_epoch", 2, 4, offsets.offset_for_leader_epoch),
        Api("create_topics", 2, 7, topics.create_topics),
        Api("delete_topics", 1, 6, topics.delete_topics),
        Api("delete_records", 0, 2, topics.delete_records),
        Api("create_partitions", 0, 3, topics.create_partitions),
        Api("describe_configs", 1, 4, settings.describe_configs),
        Api("alter_configs", 0, 2, settings.alter_configs),
        Api("incremental_alter_configs", 0, 1, settings.incremental_alter_configs),
        Api("list_config_resources", 0, 1, cluster.list_config_resources),
        Api("describe_log_dirs", 1, 4, cluster.describe_log_dirs),
        Api("elect_leaders", 0, 2, cluster.elect_leaders),
        Api("alter_replica_log_dirs", 1, 2, cluster.alter_replica_log_dirs),
        Api("alter_partition_reassignments", 0, 1, cluster.alter_partition_reassignments),
        Api("list_partition_reassignments", 0, 0, cluster.list_partition_reassignments),
        Api("describe_quorum", 0, 2, cluster.describe_quorum),
        Api("describe_topic_partitions", 0, 0, cluster.describe_topic_partitions),
        Api("describe_client_quotas", 0, 1, security.describe_client_quotas),
        Api("alter_client_quotas", 0, 1, security.alter_client_quotas),
        Api("describe_user_scram_credentials", 0, 0, security.describe_user_scram_credentials),
        Api("alter_user_scram_credentials", 0, 0, security.alter_user_scram_credentials),
        Api("describe_delegation_token", 1, 3, cluster.describe_delegation_token),
        Api("describe_acls", 1, 3, security.describe_acls),
        Api("create_acls", 1, 3, security.create_acls),
        Api("delete_acls", 1, 3, security.delete_acls),
        Api("describe_cluster", 0, 2, metadata.describe_cluster),
    )
}
"""Maps each supported API key to its description and handler."""

BEFORE_LOGIN: Final = frozenset(
    API_KEYS[name] for name in ("api_versions", "sasl_handshake", "sasl_authenticate")
)
"""The API keys of the requests that a client may send before it has logged in."""
