"""Maps raftlog's errors to Kafka's error codes."""

from dataclasses import fields
from typing import Any, Final

from kio.index import load_response_from_request
from kio.schema.errors import ErrorCode

from raftlog import errors
from raftlog.kafka.entities import response_to
from raftlog.security.acls import Resource

CODES: Final[dict[type[BaseException], ErrorCode]] = {
    errors.ConfigError: ErrorCode.invalid_config,
    errors.InvalidTopic: ErrorCode.invalid_topic_exception,
    errors.UnknownTopic: ErrorCode.unknown_topic_or_partition,
    errors.UnknownPartition: ErrorCode.unknown_topic_or_partition,
    errors.TopicExists: ErrorCode.topic_already_exists,
    errors.InvalidReplicationFactor: ErrorCode.invalid_replication_factor,
    errors.InvalidRecord: ErrorCode.invalid_record,
    errors.RecordTooLarge: ErrorCode.message_too_large,
    errors.CorruptBatch: ErrorCode.corrupt_message,
    errors.CorruptFrame: ErrorCode.corrupt_message,
    errors.IncompatibleVersion: ErrorCode.unsupported_version,
    errors.NeedsUpgrade: ErrorCode.unsupported_version,
    errors.AuthenticationFailed: ErrorCode.sasl_authentication_failed,
    errors.ProtocolError: ErrorCode.invalid_request,
    errors.ConnectionLost: ErrorCode.leader_not_available,
    errors.RequestTimeout: ErrorCode.request_timed_out,
    errors.NotLeader: ErrorCode.not_leader_or_follower,
    # The batch may have been written. With NOT_LEADER_OR_FOLLOWER, librdkafka would wrongly conclude that it
    # was not.
    errors.LeadershipLost: ErrorCode.not_enough_replicas_after_append,
    errors.UnknownReplica: ErrorCode.not_leader_or_follower,
    errors.Busy: ErrorCode.not_enough_replicas,
    errors.StaleController: ErrorCode.not_controller,
    errors.StorageFull: ErrorCode.kafka_storage_error,
    errors.StorageFailed: ErrorCode.kafka_storage_error,
    errors.ArchiveUnavailable: ErrorCode.kafka_storage_error,
    errors.ArchiveRefused: ErrorCode.kafka_storage_error,
    errors.OutOfOrderSequence: ErrorCode.out_of_order_sequence_number,
    errors.DuplicateSequence: ErrorCode.duplicate_sequence_number,
    errors.ProducerFenced: ErrorCode.invalid_producer_epoch,
    errors.UnknownProducer: ErrorCode.unknown_producer_id,
    errors.OffsetOutOfRange: ErrorCode.offset_out_of_range,
    errors.LogTruncated: ErrorCode.offset_out_of_range,
    errors.ConcurrentTransactions: ErrorCode.concurrent_transactions,
    errors.InvalidTransaction: ErrorCode.invalid_txn_state,
    errors.TransactionAborted: ErrorCode.invalid_txn_state,
    errors.UnknownTransactionalId: ErrorCode.invalid_producer_id_mapping,
    errors.StaleCoordinator: ErrorCode.transaction_coordinator_fenced,
    errors.StaleMember: ErrorCode.unknown_member_id,
    errors.UnknownGroup: ErrorCode.group_id_not_found,
    errors.GroupNotEmpty: ErrorCode.non_empty_group,
    errors.UnstableOffsets: ErrorCode.unstable_offset_commit,
    errors.UnknownUser: ErrorCode.resource_not_found,
    errors.UserExists: ErrorCode.duplicate_resource,
}
"""Maps error classes to Kafka error codes. A class that is not listed uses the code of its nearest base
class.
"""

COORDINATOR_CODES: Final[dict[type[BaseException], ErrorCode]] = {
    errors.Busy: ErrorCode.coordinator_load_in_progress,
    errors.ConnectionLost: ErrorCode.coordinator_not_available,
    errors.LeadershipLost: ErrorCode.not_coordinator,
    errors.NotLeader: ErrorCode.not_coordinator,
    errors.RequestTimeout: ErrorCode.coordinator_not_available,
    errors.UnknownReplica: ErrorCode.not_coordinator,
}
"""The codes that override ``CODES`` in responses from a group or transaction coordinator."""

_DENIAL_CODES: Final = {
    Resource.TOPIC.name: ErrorCode.topic_authorization_failed,
    Resource.GROUP.name: ErrorCode.group_authorization_failed,
    Resource.TRANSACTIONAL_ID.name: ErrorCode.transactional_id_authorization_failed,
}
"""Maps the resource type of a PermissionDenied to its code. Other resource types get
CLUSTER_AUTHORIZATION_FAILED.
"""


def error_code(error: BaseException, *, coordinator: bool = False) -> ErrorCode:
    """Return the Kafka error code for an exception.

    Args:
        error: any exception. An exception without a mapping gets UNKNOWN_SERVER_ERROR.
        coordinator: whether the response comes from a group or transaction coordinator instead of a partition
            leader.
    """
    if isinstance(error, errors.PermissionDenied):
        return _DENIAL_CODES.get(error.resource, ErrorCode.cluster_authorization_failed)
    for cls in type(error).__mro__:
        if coordinator and cls in COORDINATOR_CODES:
            return COORDINATOR_CODES[cls]
        if cls in CODES:
            return CODES[cls]
    return ErrorCode.unknown_server_error


def refuse(request: Any, error: errors.RaftlogError) -> Any:
    """Return a response that reports ``error`` for the whole request.

    Raises:
        RaftlogError: the response has no top-level error code, only codes per topic, partition or group,
            which the handler should have filled in. The connection is then closed.
    """
    names = {field.name for field in fields(load_response_from_request(type(request)))}
    if "error_code" not in names:
        raise error
    message = {"error_message": str(error)} if "error_message" in names else {}
    return response_to(request, error_code=error_code(error), **message)
