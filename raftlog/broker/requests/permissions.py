"""The permissions that each request of raftlog's own protocol needs, and what users see of the responses.

``PERMISSIONS`` is the table of rules. The operations are those of Kafka's authorizer. Clients that know the
cluster secret do not count as users, and may do everything.

- If a response has an error field for each partition, only the partitions that the user may not use are
  rejected. Otherwise the whole request is rejected.
- A listing leaves out what the user may not see. A request that names such a resource is rejected, whether
  the resource exists or not.
- A request type that is not in the table is rejected.
- A request that names a producer but does not go to its coordinator has a ``claim``, which is verified first
  (``producer_claims``).

For each request, ``contributing/REQUESTS.md`` lists whose identity it names, how much work its numeric
fields can cause, and what state it leaves behind.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, TypeAlias

from msgspec.structs import replace

from raftlog.broker.coordinators.topic_patterns import is_pattern, restrict
from raftlog.broker.metadata.access import AccessControl
from raftlog.broker.metadata.internal_topics import COORDINATOR_TOPICS, GROUPS_TOPIC
from raftlog.broker.requests.producer_claims import ProducerClaim
from raftlog.errors import PermissionDenied, RaftlogError, UnknownReplica
from raftlog.model.losses import DAMAGED, OTHER_GROUPS, Loss
from raftlog.model.worker_status import WorkerReport, error_type_of
from raftlog.net import rpc, rpc_groups, rpc_metadata, rpc_peers, rpc_records, rpc_status
from raftlog.net import rpc_archive as archive
from raftlog.net import rpc_cluster as admin
from raftlog.net import rpc_losses as losses
from raftlog.net import rpc_points as points
from raftlog.net import rpc_processors as processors
from raftlog.net import rpc_queues as queues
from raftlog.net import rpc_repair as repair
from raftlog.net import rpc_restores as restores
from raftlog.net import rpc_schedules as schedules
from raftlog.net import rpc_security as security
from raftlog.net import rpc_transactions as txn
from raftlog.net.frames import Buffer
from raftlog.net.handshake import encode_error
from raftlog.net.server import Reply, ServerConnection
from raftlog.security.acls import ANY_NAME, CLUSTER_NAME, Operation, Resource
from raftlog.security.users import Client, User
from raftlog.state.metadata import MetadataState
from raftlog.state.transactions import Identity

READ: Final = Operation.READ
WRITE: Final = Operation.WRITE
CREATE: Final = Operation.CREATE
DELETE: Final = Operation.DELETE
ALTER: Final = Operation.ALTER
DESCRIBE: Final = Operation.DESCRIBE
DESCRIBE_CONFIGS: Final = Operation.DESCRIBE_CONFIGS
ALTER_CONFIGS: Final = Operation.ALTER_CONFIGS
IDEMPOTENT_WRITE: Final = Operation.IDEMPOTENT_WRITE

_SETTINGS_FOR_PRODUCERS: Final = ("max_message_bytes", "cleanup_policy")
"""The topic settings that producers need, which are shown to every user who can see the topic."""


class UserAccess:
    """The current permissions of one user.

    Args:
        access: Makes the authorization decisions.
        image: The applied metadata.
        client: The user's connection identity.
    """

    __slots__ = ("_access", "_client", "image")

    def __init__(self, access: AccessControl, image: MetadataState, client: Client) -> None:
        self._access = access
        self._client = client
        self.image = image

    @property
    def principal(self) -> str:
        """The user's principal, such as "User:ann"."""
        return self._client.principal

    def check(self, operation: Operation, resource: Resource, name: str = CLUSTER_NAME) -> None:
        """Raise PermissionDenied if the user may not perform the operation on the resource."""
        self._access.check(self._client, operation, resource, name)

    def refusal(self, operation: Operation, resource: Resource, name: str) -> PermissionDenied | None:
        """Return the error if the operation is denied, or None if it is allowed. A denial is audited."""
        return self._access.refusal(self._client, operation, resource, name)

    def allows(self, operation: Operation, resource: Resource, name: str = CLUSTER_NAME) -> bool:
        """Return True if the user may perform the operation on the resource."""
        return self._access.allows(self._client, operation, resource, name)

    def check_on_any(self, operation: Operation, resource: Resource) -> None:
        """Raise PermissionDenied unless the user may perform the operation on some resource of this type."""
        if not self._access.allows_on_any_resource(self._client, operation, resource):
            raise self._access.denial(self._client, operation, resource, ANY_NAME)

    def sees_topic(self, name: str) -> bool:
        """Return True if the user may know that this topic exists."""
        return self.allows(DESCRIBE, Resource.TOPIC, name)

    def sees_topic_id(self, topic_id: bytes) -> bool:
        """Return True if a topic with this id exists and the user may know that."""
        topic = self.image.topic_by_id(topic_id)
        return topic is not None and self.sees_topic(topic.name)

    def check_topic_id(self, operation: Operation, topic_id: bytes) -> None:
        """Raise PermissionDenied if the user may not perform the operation on the topic with this id.

        Raises:
            UnknownReplica: This broker does not know the topic, so it cannot decide.
        """
        self.check(operation, Resource.TOPIC, self._name_of(topic_id))

    def check_topic_id_unaudited(self, operation: Operation, topic_id: bytes) -> None:
        """Check like :meth:`check_topic_id`, but without auditing a denial (:meth:`AccessControl.decide`)."""
        name = self._name_of(topic_id)
        refusal = self._access.decide(self._client, operation, Resource.TOPIC, name)
        if refusal is not None:
            raise refusal

    def _name_of(self, topic_id: bytes) -> str:
        topic = self.image.topic_by_id(topic_id)
        if topic is None:
            raise _unknown_topic_error(topic_id)
        return topic.name


def _unknown_topic_error(topic_id: bytes) -> UnknownReplica:
    return UnknownReplica(f"this broker knows no topic with id {topic_id.hex()}")


# -- what a request needs ------------------------------------------------------------------------------------

PermissionCheck: TypeAlias = Callable[[UserAccess, Any], None]
"""A check that raises PermissionDenied if the user may not send a request."""


def topic(operation: Operation) -> PermissionCheck:
    """Return a check that the user may perform ``operation`` on the topic named in ``request.name``."""
    return lambda user, request: user.check(operation, Resource.TOPIC, request.name)


def partition(operation: Operation) -> PermissionCheck:
    """Return a check that the user may perform ``operation`` on the topic with the id
    ``request.topic_id``.
    """
    return lambda user, request: user.check_topic_id(operation, request.topic_id)


def topics(operation: Operation, field: str) -> PermissionCheck:
    """Return a check that the user may perform ``operation`` on the topic of every partition listed in the
    request attribute ``field``.

    Topics that no longer exist are skipped.
    """

    def check(user: UserAccess, request: Any) -> None:
        for topic_id in _topic_ids(getattr(request, field)):
            topic = user.image.topic_by_id(topic_id)
            if topic is not None:
                user.check(operation, Resource.TOPIC, topic.name)

    return check


def group(operation: Operation) -> PermissionCheck:
    """Return a check that the user may perform ``operation`` on the consumer group ``request.group_id``."""
    return lambda user, request: user.check(operation, Resource.GROUP, request.group_id)


def transaction(operation: Operation) -> PermissionCheck:
    """Return a check that the user may perform ``operation`` on ``request.transactional_id``."""
    return lambda user, request: user.check(operation, Resource.TRANSACTIONAL_ID, request.transactional_id)


def named(operation: Operation, resource: Resource, field: str) -> PermissionCheck:
    """Return a check that the user may perform ``operation`` on every resource listed in the request
    attribute ``field``.
    """

    def check(user: UserAccess, request: Any) -> None:
        for name in getattr(request, field) or ():
            user.check(operation, resource, name)

    return check


def cluster(operation: Operation) -> PermissionCheck:
    """Return a check that the user may perform ``operation`` on the cluster."""
    return lambda user, request: user.check(operation, Resource.CLUSTER)


def cluster_or(operation: Operation, other: PermissionCheck) -> PermissionCheck:
    """Return a check that passes if the user may perform ``operation`` on the cluster, or if the check
    ``other`` passes.
    """

    def check(user: UserAccess, request: Any) -> None:
        if not user.allows(operation, Resource.CLUSTER):
            other(user, request)

    return check


def anywhere(operation: Operation, resource: Resource) -> PermissionCheck:
    """Return a check that the user may perform ``operation`` on at least one resource of the given type."""
    return lambda user, request: user.check_on_any(operation, resource)


def only_if(condition: Callable[[Any], bool], need: PermissionCheck) -> PermissionCheck:
    """Apply the check ``need`` only to requests for which ``condition`` is true."""

    def check(user: UserAccess, request: Any) -> None:
        if condition(request):
            need(user, request)

    return check


def _topic_ids(partitions: Iterable[Any] | None) -> Iterable[bytes]:
    """Return the distinct topic ids in a list of (topic id, partition) pairs or structs."""
    return dict.fromkeys(each[0] if isinstance(each, tuple) else each.topic_id for each in partitions or ())


def _check_subscribed_topics(user: UserAccess, request: rpc_groups.GroupHeartbeatRequest) -> None:
    for name in request.topics:
        if not is_pattern(name):
            user.check(READ, Resource.TOPIC, name)


def _check_processor_sources(user: UserAccess, request: processors.ReportWorkerRequest) -> None:
    for name in request.setup.sources:
        user.check(READ, Resource.TOPIC, name)


def _check_may_create_internal_topics(user: UserAccess, request: rpc_metadata.MetadataRequest) -> None:
    """Check that the user may trigger the creation of the internal topics that it asks for.

    Clients find coordinators by requesting an internal topic's metadata, and the first request creates the
    topic.
    """
    for name in request.topics or ():
        if name in COORDINATOR_TOPICS and name not in user.image.topics:
            kind = Resource.GROUP if name == GROUPS_TOPIC else Resource.TRANSACTIONAL_ID
            user.check_on_any(DESCRIBE, kind)


def _check_partitions_exist(
    user: UserAccess, request: rpc_groups.OffsetCommitRequest | rpc_groups.StageOffsetsRequest
) -> None:
    """Reject offsets for partitions that do not exist, if the sender is not a member of the group.

    A group keeps its offsets for days, so made-up partitions would waste space. Members need no such check,
    because they can only commit for their own partitions.
    """
    if request.member_id != rpc_groups.NO_MEMBER:
        return
    for offset in request.offsets:
        topic = user.image.topic_by_id(offset.topic_id)
        if topic is None and offset.topic_id in user.image.deletions:
            _, topic = user.image.deletions[offset.topic_id]
        if topic is None or offset.partition >= len(topic.partitions):
            raise UnknownReplica(
                f"this broker does not know partition {offset.partition} of topic {offset.topic_id.hex()}"
            )


def _allow_own_password_or(other: PermissionCheck) -> PermissionCheck:
    """Return a check that lets users set their own password, and applies the check ``other`` to all other
    changes of users.
    """

    def check(user: UserAccess, request: security.AlterUserRequest) -> None:
        is_own = user.principal == User(request.name, {}).principal and request.exists is True
        if not is_own or not request.verifiers or None in request.verifiers.values():
            other(user, request)

    return check


# -- which producer a request names -------------------------------------------------------------------------


def _producer_of_offsets(request: rpc_groups.StageOffsetsRequest) -> ProducerClaim:
    identity = Identity(request.producer_id, request.producer_epoch)
    return ProducerClaim(request.transactional_id, identity, groups=(request.group_id,))


def _producer_of_tasks(request: queues.SettleTasksRequest) -> ProducerClaim | None:
    if request.producer is None:
        return None
    partitions = [(request.topic_id, row.partition) for row in request.partitions]
    return ProducerClaim(request.transactional_id, Identity(*request.producer), partitions)


# -- what is changed in a request ----------------------------------------------------------------------------


def _resolve_patterns(
    user: UserAccess, request: rpc_groups.GroupHeartbeatRequest
) -> rpc_groups.GroupHeartbeatRequest:
    """Restrict the request's topic patterns to the topics that the user may read."""
    is_readable = partial(user.allows, READ, Resource.TOPIC)
    return replace(request, topics=restrict(request.topics, user.image.topics, is_readable))


def _restrict_dead_letter_topic(
    user: UserAccess, request: processors.ReportWorkerRequest
) -> processors.ReportWorkerRequest:
    """Remove the dead-letter topic from a worker's report, unless the user may write to that topic."""
    name = request.setup.dead_letters
    if name is None or user.allows(WRITE, Resource.TOPIC, name):
        return request
    return replace(request, setup=replace(request.setup, dead_letters=None))


def _restrict_next_transaction(
    user: UserAccess, request: txn.EndTransactionRequest
) -> txn.EndTransactionRequest:
    """Return a commit request, with its ``again`` flag cleared if the user has lost a permission that the
    flag needs.

    The flag begins the next transaction with the same partitions and groups. Without it, the producer adds
    them in a separate request, and gets an error there for those that are denied.
    """
    if not request.again:
        return request
    may_begin_next = all(
        topic is None or user.allows(operation, Resource.TOPIC, topic.name)
        for operation, partitions in ((WRITE, request.partitions), (READ, request.queues))
        for topic in map(user.image.topic_by_id, _topic_ids(partitions))
    )
    may_begin_next = may_begin_next and all(
        user.allows(READ, Resource.GROUP, name) for name in request.groups
    )
    return replace(request, again=may_begin_next)


# -- what an answer shows ------------------------------------------------------------------------------------


def _filter_metadata(
    user: UserAccess, request: rpc_metadata.MetadataRequest, response: rpc_metadata.MetadataResponse
) -> rpc_metadata.MetadataResponse:
    """Remove from a metadata response what the user may not see.

    A denied topic that the request names is reported as refused whether it exists or not, so that its
    existence stays hidden. All users may see the internal topics, which they need to find their coordinators.
    """
    refused = {}
    for name in request.topics or ():
        refusal = None if name in COORDINATOR_TOPICS else user.refusal(DESCRIBE, Resource.TOPIC, name)
        if refusal is not None:
            refused[name] = encode_error(refusal)

    return replace(
        response,
        brokers=[_filter_broker(user, broker) for broker in response.brokers],
        topics=[
            _filter_topic(user, topic)
            for topic in response.topics
            if topic.internal or user.sees_topic(topic.name)
        ],
        unknown_topics=[name for name in response.unknown_topics if name not in refused],
        refused=refused,
    )


def _filter_topic(user: UserAccess, row: rpc_metadata.TopicRow) -> rpc_metadata.TopicRow:
    if user.allows(DESCRIBE_CONFIGS, Resource.TOPIC, row.name):
        return row
    return replace(
        row, config={name: row.config[name] for name in _SETTINGS_FOR_PRODUCERS if name in row.config}
    )


def _filter_broker(user: UserAccess, row: rpc_metadata.BrokerRow) -> rpc_metadata.BrokerRow:
    if user.allows(DESCRIBE, Resource.CLUSTER):
        return row
    return replace(row, node_id="", pid=0, pod="", worker_group="")


def _filter_created_topic(
    user: UserAccess, request: rpc_metadata.CreateTopicRequest, response: rpc_metadata.CreateTopicResponse
) -> rpc_metadata.CreateTopicResponse:
    return replace(response, topic=_filter_topic(user, response.topic))


def _filter_status(
    user: UserAccess, request: rpc_status.BrokerStatusRequest, response: rpc_status.BrokerStatusResponse
) -> rpc_status.BrokerStatusResponse:
    """Remove from a broker's status what the user may not see. A user who may describe the cluster sees
    everything except other users' topics and, without a further permission, the settings.
    """
    shows_all = user.allows(DESCRIBE, Resource.CLUSTER)
    replicas = _filter_replicas(user, response.replicas, shows_all=shows_all)

    settings = response.settings if user.allows(Operation.DESCRIBE_CONFIGS, Resource.CLUSTER) else None
    visible_losses = response.losses
    if response.losses:
        visible_losses = [loss for loss in response.losses if _sees_loss(user, loss)]

    if shows_all:
        return replace(
            response,
            mixed_partitioners=[name for name in response.mixed_partitioners if user.sees_topic(name)],
            former_data=[_filter_former_data(user, row) for row in response.former_data],
            restoring={
                name: command for name, command in response.restoring.items() if user.sees_topic(name)
            },
            replicas=replicas,
            settings=settings,
            losses=visible_losses,
        )

    # Build a new response, so that only the fields named here reach a user who may not describe the cluster.
    return rpc_status.BrokerStatusResponse(
        broker=_filter_broker(user, response.broker),
        replicas=replicas,
        clients=[],
        version=response.version,
        started_ms=response.started_ms,
        settings=settings,
        losses=visible_losses,
        alive_brokers=response.alive_brokers,
    )


def _filter_replicas(
    user: UserAccess, rows: Iterable[rpc_status.ReplicaRow], *, shows_all: bool
) -> list[rpc_status.ReplicaRow]:
    """Keep the rows that the user may see. ``shows_all`` is True if the user may describe the cluster."""
    replicas = []
    for row in rows:
        topic = user.image.topics.get(row.topic)
        if user.sees_topic(row.topic) or (shows_all and (topic is None or topic.internal)):
            replicas.append(row)
        elif topic is not None and topic.internal:
            replicas.append(_without_offsets_and_sizes(row))  # all users may see if coordinators are healthy
    return replicas


def _sees_loss(user: UserAccess, loss: Loss) -> bool:
    if loss.group == OTHER_GROUPS:
        return user.allows(DESCRIBE, Resource.CLUSTER)
    if loss.cause != DAMAGED:
        return user.allows(DESCRIBE, Resource.GROUP, loss.group)
    topic = loss.damaged_topic
    if topic in COORDINATOR_TOPICS:
        return user.allows(DESCRIBE, Resource.CLUSTER)
    return user.sees_topic(topic)


def _filter_former_data(user: UserAccess, row: rpc_status.FormerDataRow) -> rpc_status.FormerDataRow:
    ranges = [
        (topic, partition, start, end)
        for topic, partition, start, end in row.ranges
        if user.sees_topic(topic)
    ]
    return replace(row, ranges=ranges)


def _without_offsets_and_sizes(row: rpc_status.ReplicaRow) -> rpc_status.ReplicaRow:
    """Return the row without the fields that reveal how much data the log holds."""
    return replace(
        row,
        start_offset=0,
        end_offset=0,
        committed_offset=0,
        last_index=0,
        commit_index=0,
        applied_index=0,
        durable_index=0,
        size_bytes=0,
        bytes_awaiting_room=0,
        blocked=(),
        accepted=(),
        followers=[rpc_status.FollowerRow(each.broker, each.state, -1) for each in row.followers],
    )


def _filter_offsets(
    user: UserAccess, request: rpc_groups.OffsetFetchRequest, response: rpc_groups.OffsetFetchResponse
) -> rpc_groups.OffsetFetchResponse:
    def is_shown(topic_id: bytes) -> bool:
        # A group may still have committed offsets for a topic that has been deleted. Show those offsets only
        # to administrators, who need them to restore the topic.
        if user.image.topic_by_id(topic_id) is None:
            return user.allows(ALTER, Resource.CLUSTER)
        return user.sees_topic_id(topic_id)

    return replace(response, offsets=[each for each in response.offsets if is_shown(each.topic_id)])


def _filter_groups(
    user: UserAccess, request: rpc_groups.DescribeGroupsRequest, response: rpc_groups.DescribeGroupsResponse
) -> rpc_groups.DescribeGroupsResponse:
    return rpc_groups.DescribeGroupsResponse(
        [
            _filter_group(user, row)
            for row in response.groups
            if user.allows(DESCRIBE, Resource.GROUP, row.group_id)
        ]
    )


def _filter_group(user: UserAccess, row: rpc_groups.GroupRow) -> rpc_groups.GroupRow:
    """Remove the topics that the user may not see from the description of a group, and mark the description
    as partial if the group reads any of them.
    """

    members = [_filter_member(user, member) for member in row.members]

    # A deleted topic does not make the description partial, because no user can see the offsets in it.
    topics_read = {topic.name for offset in row.offsets if (topic := user.image.topic_by_id(offset.topic_id))}
    topics_read.update(name for member in row.members for name in member.topics if not is_pattern(name))
    return replace(
        row,
        is_partial=not all(map(user.sees_topic, topics_read)),
        members=members,
        offsets=[offset for offset in row.offsets if user.sees_topic_id(offset.topic_id)],
        pending=[
            (topic_id, partition) for topic_id, partition in row.pending if user.sees_topic_id(topic_id)
        ],
    )


def _filter_member(user: UserAccess, member: rpc_groups.MemberRow) -> rpc_groups.MemberRow:
    def shown(assignment: dict[bytes, tuple[int, ...]]) -> dict[bytes, tuple[int, ...]]:
        return {
            topic_id: partitions
            for topic_id, partitions in assignment.items()
            if user.sees_topic_id(topic_id)
        }

    return replace(
        member,
        topics=tuple(name for name in member.topics if is_pattern(name) or user.sees_topic(name)),
        assigned=shown(member.assigned),
        target=shown(member.target),
    )


def _filter_group_status(
    user: UserAccess, request: processors.GroupStatusRequest, response: processors.GroupStatusResponse
) -> processors.GroupStatusResponse:
    return processors.GroupStatusResponse(
        [
            replace(
                row,
                processor=None if row.processor is None else _filter_processor(user, row.processor),
                unread=[each for each in row.unread if user.sees_topic_id(each.topic_id)],
            )
            for row in response.groups
            if user.allows(DESCRIBE, Resource.GROUP, row.group_id)
        ]
    )


def _filter_processor(user: UserAccess, row: processors.ProcessorRow) -> processors.ProcessorRow:
    """Hide the names of topics that the user may not see. Reduce errors to their types unless the user may
    read all sources, since an error's message may quote a record.
    """
    sources = row.setup.sources
    may_read = all(user.allows(READ, Resource.TOPIC, name) for name in sources)

    def shown(report: WorkerReport) -> WorkerReport:
        if may_read:
            return report
        error = report.error and error_type_of(report.error)
        return replace(report, record=None, doubt=None, error=error, frames=())

    def visible_topic(name: str | None) -> str | None:
        return name if name is not None and user.sees_topic(name) else None

    setup = replace(
        row.setup,
        sources=tuple(filter(user.sees_topic, sources)),
        sink=visible_topic(row.setup.sink),
        dead_letters=visible_topic(row.setup.dead_letters),
    )
    workers = [replace(worker, report=shown(worker.report)) for worker in row.workers]
    # A watermark reveals a record's time, and may be waiting for a topic of another stage.
    time = row.time if may_read or row.time is None else replace(row.time, partitions=[])
    return processors.ProcessorRow(setup, shown(row.summary), workers, time)


def _filter_dead_letter_counts(
    user: UserAccess,
    request: processors.CountDeadLettersRequest,
    response: processors.CountDeadLettersResponse,
) -> processors.CountDeadLettersResponse:
    """Keep the counts for topics that the user may see, but hide the names of groups that they may not."""
    counts = [
        row if user.allows(DESCRIBE, Resource.GROUP, row.group_id) else replace(row, group_id="")
        for row in response.counts
        if user.sees_topic_id(row.topic_id) and user.sees_topic_id(row.dead_letter_topic_id)
    ]
    counted = [
        (topic_id, partition) for topic_id, partition in response.counted if user.sees_topic_id(topic_id)
    ]
    return replace(response, counts=counts, counted=counted)


def _filter_transactions(
    user: UserAccess, request: txn.DescribeTransactionsRequest, response: txn.DescribeTransactionsResponse
) -> txn.DescribeTransactionsResponse:
    """Keep only the transactions that the user may describe, and in each only the topics and groups that the
    user may see.
    """
    return txn.DescribeTransactionsResponse(
        [
            replace(
                row,
                partitions=[
                    (topic_id, partition)
                    for topic_id, partition in row.partitions
                    if user.sees_topic_id(topic_id)
                ],
                groups=[name for name in row.groups if user.allows(DESCRIBE, Resource.GROUP, name)],
            )
            for row in response.transactions
            if user.allows(DESCRIBE, Resource.TRANSACTIONAL_ID, row.transactional_id)
        ]
    )


def _filter_queues(
    user: UserAccess, request: queues.DescribeQueuesRequest, response: queues.DescribeQueuesResponse
) -> queues.DescribeQueuesResponse:
    rows = [
        row
        for row in response.queues
        if user.sees_topic_id(row.topic_id) and user.allows(DESCRIBE, Resource.GROUP, row.group_id)
    ]
    dead = [
        row for row in response.dead if all(map(user.sees_topic_id, (row.topic_id, row.dead_letter_topic_id)))
    ]
    tasks = response.tasks if rows else []

    def may_read(row: queues.QueueRow) -> bool:
        topic = user.image.topic_by_id(row.topic_id)
        return topic is not None and user.allows(READ, Resource.TOPIC, topic.name)

    def reduced(failure: queues.TaskFailure) -> queues.TaskFailure:
        """Reduce an error to its type, since its message may quote the task."""
        return replace(failure, error=error_type_of(failure.error))

    # The tasks all belong to one topic.
    if tasks and not may_read(rows[0]):
        tasks = [replace(task, failure=task.failure and reduced(task.failure)) for task in tasks]
    rows = [row if may_read(row) else replace(row, failures=list(map(reduced, row.failures))) for row in rows]
    partitions = [
        (topic_id, index) for topic_id, index in response.partitions if user.sees_topic_id(topic_id)
    ]
    return queues.DescribeQueuesResponse(rows, tasks, dead, partitions)


def _filter_schedules(
    user: UserAccess, request: schedules.DescribeSchedulesRequest, response: schedules.SchedulesResponse
) -> schedules.SchedulesResponse:
    """Hide the schedules' values and headers unless the user may read the topic, since they are record
    data.
    """
    topic = user.image.topic_by_id(request.topic_id)
    if topic is not None and user.allows(READ, Resource.TOPIC, topic.name):
        return response
    return schedules.SchedulesResponse(
        [replace(row, schedule=replace(row.schedule, value=None, headers=())) for row in response.schedules]
    )


# -- the table -----------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class PerPartition:
    """A rule that checks each partition's topic separately, and still serves the permitted partitions."""

    operation: Operation


@dataclass(frozen=True, slots=True)
class TrustedOnly:
    """A rule that denies a request to all users. Only trusted processes with these roles may send it."""

    roles: tuple[str, ...] = ("broker",)


class Needs:
    """A permission rule that rejects the whole request if any of its checks fails.

    Args:
        needs: The checks, each of which may raise PermissionDenied.
        change: A function that restricts the request to what the user may do. Its result is served instead.
        show: A function that removes from the response what the user may not see.
        claim: A function that extracts the producer and transaction that the request names. The transaction
            coordinator must confirm them before the request is served.
    """

    __slots__ = ("_filter_response", "_permission_checks", "_rewrite_request", "claim")

    def __init__(
        self,
        *needs: PermissionCheck,
        change: Callable[[UserAccess, Any], Any] | None = None,
        show: Callable[[UserAccess, Any, Any], Any] | None = None,
        claim: Callable[[Any], ProducerClaim | None] = lambda request: None,
    ) -> None:
        self.claim: Final = claim
        self._permission_checks = needs
        self._rewrite_request = change
        self._filter_response = show

    def admit(self, user: UserAccess, request: Any, reply: Reply) -> tuple[Any, Reply]:
        """Check a request, and return the request to serve and the reply to send its response to.

        Raises:
            PermissionDenied: The request is denied.
            UnknownReplica: This broker does not know the topic.
        """
        for check in self._permission_checks:
            check(user, request)

        if hasattr(request, "partition"):
            topic = user.image.topic_by_id(request.topic_id)
            if topic is None or not (topic.internal or user.sees_topic(topic.name)):
                # The handler's own error would reveal the topic's name.
                raise _unknown_topic_error(request.topic_id)

        if self._filter_response is not None:
            reply = _FilteredReply(reply, user, request, self._filter_response)
        if self._rewrite_request is not None:
            request = self._rewrite_request(user, request)
        return request, reply


class _FilteredReply:
    """A reply that removes from the response whatever the user may not see."""

    __slots__ = ("_filter_response", "_reply", "_request", "_user")

    def __init__(
        self, reply: Reply, user: UserAccess, request: Any, show: Callable[[UserAccess, Any, Any], Any]
    ) -> None:
        self._reply = reply
        self._user = user
        self._request = request
        self._filter_response = show

    @property
    def connection(self) -> ServerConnection | None:
        return self._reply.connection

    @property
    def is_done(self) -> bool:
        return self._reply.is_done

    def ok(self, response: rpc.Struct, payload: Sequence[Buffer] = ()) -> None:
        self._reply.ok(self._filter_response(self._user, self._request, response), payload)

    def part(self, response: rpc.Struct, size: int) -> None:
        raise AssertionError("only Produce requests are answered in parts, and those are not filtered")

    def fail(self, error: RaftlogError) -> None:
        self._reply.fail(error)

    def refusal(self, error: RaftlogError) -> rpc.WireError:
        return self._reply.refusal(error)


PERMISSIONS: Final[dict[type[rpc.Struct], PerPartition | Needs | TrustedOnly]] = {
    # Requests that write, read and delete records.
    rpc_records.ProduceRequest: PerPartition(WRITE),
    rpc_records.FetchRequest: PerPartition(READ),
    rpc_records.ListOffsetsRequest: PerPartition(DESCRIBE),
    rpc_records.ArchivedVolumesRequest: Needs(partition(READ)),
    rpc_metadata.InitProducerRequest: Needs(cluster_or(IDEMPOTENT_WRITE, anywhere(WRITE, Resource.TOPIC))),
    admin.DeleteRecordsRequest: Needs(partition(DELETE)),
    # Requests that list, create, change and delete topics.
    rpc_metadata.MetadataRequest: Needs(_check_may_create_internal_topics, show=_filter_metadata),
    rpc_metadata.CreateTopicRequest: Needs(cluster_or(CREATE, topic(CREATE)), show=_filter_created_topic),
    rpc_metadata.DeleteTopicRequest: Needs(topic(DELETE)),
    admin.ConfigureTopicRequest: Needs(topic(ALTER_CONFIGS)),
    admin.AlterTopicRequest: Needs(
        topic(ALTER),
        only_if(lambda request: request.replication_factor != admin.UNCHANGED, cluster(ALTER)),
    ),
    # Requests about consumer groups and their committed offsets.
    rpc_groups.GroupHeartbeatRequest: Needs(
        group(READ),
        only_if(lambda request: request.member_epoch != rpc_groups.LEAVE_EPOCH, _check_subscribed_topics),
        change=_resolve_patterns,
    ),
    rpc_groups.OffsetCommitRequest: Needs(group(READ), topics(READ, "offsets"), _check_partitions_exist),
    rpc_groups.OffsetFetchRequest: Needs(
        group(DESCRIBE), topics(DESCRIBE, "partitions"), show=_filter_offsets
    ),
    rpc_groups.DescribeGroupsRequest: Needs(named(DESCRIBE, Resource.GROUP, "groups"), show=_filter_groups),
    rpc_groups.KeepOffsetsRequest: Needs(group(READ)),
    rpc_groups.DeleteGroupRequest: Needs(group(DELETE)),
    rpc_groups.DeleteOffsetsRequest: Needs(group(DELETE), topics(READ, "partitions")),
    # Requests that show what groups and processors are doing.
    processors.ReportWorkerRequest: Needs(
        group(READ), _check_processor_sources, change=_restrict_dead_letter_topic
    ),
    processors.GroupStatusRequest: Needs(
        named(DESCRIBE, Resource.GROUP, "groups"), show=_filter_group_status
    ),
    processors.CountDeadLettersRequest: Needs(show=_filter_dead_letter_counts),
    processors.OldestUnreadRequest: TrustedOnly(),
    restores.DescribeRestoresRequest: Needs(cluster(ALTER)),
    restores.BeginRestoreRequest: Needs(cluster(ALTER)),
    restores.RestoreBatchesRequest: Needs(cluster(ALTER)),
    restores.RestoreOffsetsRequest: Needs(cluster(ALTER)),
    restores.FinishRestoreRequest: Needs(cluster(ALTER)),
    losses.StoreLossRequest: Needs(group(READ)),
    losses.FindSkippedRequest: Needs(group(READ)),
    losses.AcknowledgeLossesRequest: Needs(cluster(ALTER)),
    losses.AcceptLossesRequest: Needs(cluster(ALTER)),
    # The permissions needed to list and manage restore points (snapshots of the cluster in the archive).
    points.DescribePointsRequest: Needs(cluster(DESCRIBE)),
    points.TakeCutRequest: Needs(cluster(ALTER)),
    points.MarkPointRequest: Needs(cluster(ALTER)),
    points.UnmarkPointRequest: Needs(cluster(ALTER)),
    points.KeepPointsRequest: Needs(cluster(ALTER)),
    points.ExpirePointsRequest: Needs(cluster(ALTER)),
    # Requests about task queues.
    queues.TakeTasksRequest: Needs(group(READ), partition(READ)),
    queues.SettleTasksRequest: Needs(group(READ), partition(READ), claim=_producer_of_tasks),
    queues.ReportTasksRequest: Needs(group(READ), partition(READ)),
    queues.FindTaskRequest: Needs(
        partition(DESCRIBE), only_if(lambda request: request.target >= 0, partition(WRITE))
    ),
    queues.TaskPermitsRequest: TrustedOnly(),
    queues.DescribeQueuesRequest: Needs(named(DESCRIBE, Resource.GROUP, "groups"), show=_filter_queues),
    queues.AlterQueueRequest: Needs(
        only_if(lambda request: request.action == queues.DELETE, group(DELETE)),
        only_if(lambda request: request.action != queues.DELETE, group(READ)),
        partition(READ),
    ),
    # Requests about schedules (repeating tasks).
    schedules.SetScheduleRequest: Needs(partition(WRITE)),
    schedules.DeleteScheduleRequest: Needs(partition(WRITE)),
    schedules.DescribeSchedulesRequest: Needs(partition(DESCRIBE), show=_filter_schedules),
    # Requests about transactions.
    txn.InitTransactionsRequest: Needs(transaction(WRITE)),
    txn.OpenOnceRequest: Needs(transaction(WRITE)),
    txn.EnlistRequest: Needs(
        transaction(WRITE),
        topics(WRITE, "partitions"),
        topics(READ, "queues"),
        named(READ, Resource.GROUP, "groups"),
    ),
    rpc_groups.StageOffsetsRequest: Needs(
        group(READ), topics(READ, "offsets"), _check_partitions_exist, claim=_producer_of_offsets
    ),
    txn.EndTransactionRequest: Needs(transaction(WRITE), change=_restrict_next_transaction),
    txn.DescribeTransactionsRequest: Needs(
        named(DESCRIBE, Resource.TRANSACTIONAL_ID, "transactional_ids"), show=_filter_transactions
    ),
    txn.OpenTransactionsRequest: Needs(partition(READ)),
    txn.AbortTransactionRequest: Needs(
        only_if(lambda request: request.hanging is None, transaction(WRITE)),
        only_if(lambda request: request.hanging is not None, cluster(ALTER)),
    ),
    # Requests that inspect or administer the whole cluster.
    rpc_status.BrokerStatusRequest: Needs(show=_filter_status),
    admin.DrainRequest: Needs(cluster(ALTER)),
    rpc_metadata.UpgradeRequest: Needs(cluster(ALTER)),
    security.DescribeSecurityRequest: Needs(cluster(DESCRIBE)),
    security.AlterSecurityRequest: Needs(cluster(ALTER)),
    security.AlterUserRequest: Needs(_allow_own_password_or(cluster(ALTER))),
    security.AlterAclsRequest: Needs(cluster(ALTER)),
    security.AlterQuotaRequest: Needs(cluster(ALTER_CONFIGS)),
    # Internal requests, which need the cluster secret.
    rpc_metadata.JoinRequest: TrustedOnly(("broker", "client", "controller")),
    rpc_metadata.MetadataCommandRequest: TrustedOnly(("broker", "controller")),
    admin.ImageRequest: TrustedOnly(("controller",)),
    admin.ReportRequest: TrustedOnly(("controller",)),
    repair.LogFramesRequest: TrustedOnly(),
    repair.SnapshotBytesRequest: TrustedOnly(),
    repair.SegmentBytesRequest: TrustedOnly(),
    repair.VolumesRequest: TrustedOnly(),
    repair.VolumeBytesRequest: TrustedOnly(),
    archive.HoldRequest: TrustedOnly(),
    archive.MarkRequest: TrustedOnly(),
    archive.WriteTailRequest: TrustedOnly(),
    archive.ArchivedRequest: TrustedOnly(),
    archive.WantCutRequest: TrustedOnly(),
    points.SavePointRequest: TrustedOnly(),
    points.CloseTopicRequest: TrustedOnly(),
    txn.WriteMarkersRequest: TrustedOnly(),
    txn.OutcomesRequest: TrustedOnly(),
    txn.FindTransactionNumberRequest: TrustedOnly(),
    # Messages between brokers that have no response.
    rpc_peers.Addresses: TrustedOnly(),
    rpc_peers.RaftMessages: TrustedOnly(),
    rpc_peers.BrokerHeartbeat: TrustedOnly(),
}
"""The permission rule for each type of request or one-way message."""
ROLES: Final = {kind: rule.roles for kind, rule in PERMISSIONS.items() if isinstance(rule, TrustedOnly)}
"""For each request type that users may not send, the connection roles (such as "broker") that may send it."""
