"""Metadata and DescribeCluster: the brokers, the topics and the partition leaders.

Any broker can answer for the whole cluster. A topic's id is reported as its UUID, and a leader's Raft term as
its leader epoch. The leader of the metadata group is reported as the controller, although any broker forwards
controller requests.

Metadata responses are encoded by hand, because ``kio`` takes half a second for 10,000 partitions, and all
clients refresh their metadata after each leader change.
"""

import asyncio
import struct
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple
from uuid import UUID

from kio.schema.errors import ErrorCode

from raftlog.errors import InvalidTopic, RaftlogError, RequestTimeout
from raftlog.kafka.controller import change_metadata, check_collision, wait_for_leaders
from raftlog.kafka.encoding import I16, I32, NO_TAGS, length, text
from raftlog.kafka.entities import response_to
from raftlog.kafka.errors import error_code
from raftlog.kafka.permissions import authorized_operations, creation_denial, topic_denials
from raftlog.kafka.session import Session
from raftlog.net.frames import Buffer
from raftlog.net.rpc_metadata import CreateTopicRequest
from raftlog.security.acls import Operation, Resource
from raftlog.state.image import Topic
from raftlog.state.metadata import MetadataState
from raftlog.util.names import validate_topic_name

_NO_ID: Final = UUID(int=0)
_NOT_REQUESTED: Final = -(2**31)
_BROKER_ENDPOINT_TYPE: Final = 1
"""The DescribeCluster endpoint type that requests brokers instead of controllers (KIP-919)."""
_CLIENTS_SHOWN_ONLY_LIVE_BROKERS: Final = frozenset(
    {"apache-kafka-java", "kafka-python", "kgo", "platformatic-kafka", "sarama"}
)
"""The software names of the Kafka clients whose Metadata responses list only live brokers. These clients
would fail when they contact a dead broker.

All other clients that report a name get the full list. librdkafka needs it, because it waits forever for a
group coordinator that is no longer listed (librdkafka#5511). librdkafka cannot be recognised by name, because
each program that embeds it may report a different one.
"""

_TIMEOUT_S: Final = 10.0
_CONCURRENCY_MAX: Final = 10
"""The maximum number of topics that one request creates concurrently."""
_KAFKA_INTERNAL_TOPICS: Final = frozenset({"__cluster_metadata", "__consumer_offsets", "__transaction_state"})
"""Kafka's internal topics, which are never auto-created. Tools look for them, and empty topics with these
names would mislead those tools.
"""


async def metadata(session: Session, request: Any) -> list[Buffer]:
    """Describe the requested topics, or all topics.

    The list of all topics omits internal topics. Clients cannot read them, and not every client excludes them
    when it subscribes by regular expression.
    """
    if session.broker_id not in session.image.brokers:
        # This broker's copy of the cluster metadata does not even list the broker itself yet. Wait until it
        # is up to date, or existing topics might be reported as missing.
        await session.ready()

    requested = request.topics
    # A request for all topics has a null list, or an empty one in version 0.
    if requested is not None and (requested or request.__version__ > 0):
        topics_found, rejected_topics = await _find_requested_topics(
            session, requested, getattr(request, "allow_auto_topic_creation", True)
        )
        # Some clients retry a missing or denied topic in a tight loop, so slow those responses down.
        if any(rejected.code is not ErrorCode.leader_not_available for rejected in rejected_topics):
            await session.throttle_error_responses()
        return [_Writer(session, request).write(topics_found, rejected_topics)]

    return [_encode_all_topics(session, request)]


def _encode_all_topics(session: Session, request: Any) -> bytes:
    """Encode the response to a request for all topics, from the shared cache if the client may see all."""
    writer = _Writer(session, request)
    topics = [topic for topic in session.image.topics.values() if not topic.internal]
    if not session.access.is_unrestricted(session.client):
        visible = [topic for topic in topics if _may_see(session, topic.name)]
        # Such a response is specific to this client, so it is not cached.
        if writer.wants_operations or len(visible) < len(topics):
            return writer.write(visible, [])

    # The response for all topics is expensive to encode, so clients share it until the cluster changes.
    state = (session.image.applied_index, session.leaders.revision, writer.alive)
    response: bytes
    cached_state, response = session.shared.get(writer.cache_key, (None, b""))
    if cached_state != state:
        response = writer.write(topics, [])
        session.shared[writer.cache_key] = state, response
    return response


async def deny_requested_topics(session: Session, request: Any) -> list[Buffer] | None:
    """Return a Metadata response that denies every requested topic, for a client that has not logged in.

    Clients report this error immediately, whereas they would keep retrying if the connection were closed.
    Returns None if the request is for all topics.
    """
    requested = request.topics
    if requested is None or (not requested and request.__version__ == 0):
        return None

    await session.throttle_error_responses()
    writer = _Writer(session, request)
    writer.alive = {session.broker_id}
    code = ErrorCode.topic_authorization_failed
    rejected = [_Rejected(code, entry.name, _requested_id(entry)) for entry in requested]
    return [writer.write([], rejected)]


def _requested_id(entry: Any) -> bytes:
    """Return the topic id in a request's entry, or zeros if the entry has none."""
    return (getattr(entry, "topic_id", None) or _NO_ID).bytes


class _Rejected(NamedTuple):
    """A requested topic that cannot be described, with its error code."""

    code: ErrorCode
    name: str | None = None
    topic_id: bytes = bytes(16)


async def _find_requested_topics(
    session: Session, requested: Collection[Any], may_create: bool
) -> tuple[Collection[Topic], list[_Rejected]]:
    """Look up the requested topics, auto-creating them if allowed. Return the distinct topics found, and
    errors for the rest.
    """
    image = session.image
    topics_by_name: dict[str, Topic] = {}
    # Topics that are missing by name may still be created, so their errors are not final yet.
    missing_errors: dict[str, ErrorCode] = {}
    rejected: list[_Rejected] = []
    for entry, refusal in zip(requested, topic_denials(session, Operation.DESCRIBE, requested), strict=True):
        topic_id = _requested_id(entry)
        if refusal is not None:
            rejected.append(_Rejected(ErrorCode.topic_authorization_failed, entry.name, topic_id))
            continue
        if entry.name is not None:
            topic = image.topics.get(entry.name)
            if topic is None:
                missing_errors[entry.name] = missing_topic_error(entry.name)
        else:
            topic = image.topic_by_id(topic_id)
            if topic is None:
                rejected.append(_Rejected(ErrorCode.unknown_topic_id, topic_id=topic_id))
        if topic is not None:
            topics_by_name[topic.name] = topic

    if may_create:
        # This moves each topic that it creates from ``missing_errors`` to ``topics_by_name``.
        await _create_missing_topics(session, image, missing_errors, topics_by_name)

    rejected += [_Rejected(error, name) for name, error in missing_errors.items()]
    return topics_by_name.values(), rejected


async def _create_missing_topics(
    session: Session,
    image: MetadataState,
    missing_errors: dict[str, ErrorCode],
    topics_by_name: dict[str, Topic],
) -> None:
    """Try to create the unknown topics in ``missing_errors``, and move those that then exist to
    ``topics_by_name``.
    """
    missing = [
        name for name, error in missing_errors.items() if error is ErrorCode.unknown_topic_or_partition
    ]
    if not missing:
        return

    failed = await create_missing(session, missing)
    for name in missing:
        topic = image.topics.get(name)
        if topic is not None:
            topics_by_name[name] = topic
            del missing_errors[name]
        else:
            # If the topic was created but is not in this broker's metadata yet, LEADER_NOT_AVAILABLE
            # makes the client retry.
            missing_errors[name] = failed.get(name, ErrorCode.leader_not_available)


def _may_see(session: Session, name: str) -> bool:
    return session.allows(Operation.DESCRIBE, Resource.TOPIC, name)


def missing_topic_error(name: str) -> ErrorCode:
    """Return the error code for a topic that does not exist, which depends on whether its name is valid."""
    try:
        validate_topic_name(name)
    except InvalidTopic:
        return ErrorCode.invalid_topic_exception
    return ErrorCode.unknown_topic_or_partition


class _Writer:
    """Encodes one Metadata response in the version of its request.

    Attributes:
        alive: the ids of the brokers that are up.
        wants_operations: whether the request asks for the client's authorized operations on each topic.
        cache_key: a cache key that covers the request options which affect the response, apart from the
            topics.
    """

    def __init__(self, session: Session, request: Any) -> None:
        self._session = session
        self._version: int = request.__version__
        self._is_flexible = self._version >= 9
        self._tags = NO_TAGS if self._is_flexible else b""
        self.alive = session.alive_brokers()
        # ``_leader_broker_ids`` collects the brokers that lead the encoded partitions, and
        # ``_encoded_replica_lists`` caches the encoded replica lists.
        self._leader_broker_ids: set[int] = set()
        self._encoded_replica_lists: dict[tuple[int, ...], bytes] = {}
        self.wants_operations: bool = getattr(request, "include_topic_authorized_operations", False)
        wants_cluster = getattr(request, "include_cluster_authorized_operations", False)
        software_name = session.software.partition(" ")[0]
        # Some clients fail when they contact a dead broker, whereas librdkafka hangs if its coordinator is no
        # longer listed. Each program that embeds librdkafka may report a different name, so dead brokers are
        # listed unless the client reports no name, or one that is known to fail.
        self._lists_dead_brokers = (
            software_name != "" and software_name not in _CLIENTS_SHOWN_ONLY_LIVE_BROKERS
        )
        self._cluster_operations = I32.pack(_cluster_operations(session) if wants_cluster else _NOT_REQUESTED)
        operations = self.wants_operations, self._cluster_operations
        self.cache_key = "metadata", self._version, *operations, self._lists_dead_brokers

    def write(self, topics: Collection[Topic], refused: Collection[_Rejected]) -> bytes:
        """Encode the whole response body."""
        version = self._version
        flexible = self._is_flexible
        rows = [length(len(topics) + len(refused), flexible)]
        for topic in topics:
            rows += self._topic(ErrorCode.none, topic.name, topic.topic_id, topic.internal)
            rows.append(length(len(topic.partitions), flexible))
            rows += self._partitions(topic)
            rows.append(self._end_of_topic(topic.name))
        for rejected in refused:
            rows += self._topic(rejected.code, rejected.name, rejected.topic_id, is_internal=False)
            rows += (length(0, flexible), self._end_of_topic(None))

        parts = [I32.pack(0)] if version >= 3 else []  # The 0 is throttle_time_ms.
        parts += self._brokers()  # The broker list depends on the leaders that were collected above.
        if version >= 2:
            parts.append(text(self._session.identity.cluster_id, flexible))
        if version >= 1:
            parts.append(I32.pack(_controller(self._session, self.alive)))
        parts += rows
        if 8 <= version <= 10:
            parts.append(self._cluster_operations)
        if version >= 13:
            # This is the error code of the whole response.
            parts.append(I16.pack(0))
        parts.append(self._tags)
        return b"".join(parts)

    def _brokers(self) -> Iterator[bytes]:
        flexible = self._is_flexible
        wanted = self.alive | self._leader_broker_ids
        if self._lists_dead_brokers:
            wanted |= self._session.leaders.kafka_addresses.keys()
        rows = list(_broker_addresses(self._session, wanted))
        yield length(len(rows), flexible)
        for broker_id, host, port, rack in rows:
            yield I32.pack(broker_id) + text(host, flexible) + I32.pack(port)
            if self._version >= 1:
                yield text(rack, flexible)
            yield self._tags

    def _topic(
        self, code: ErrorCode, name: str | None, topic_id: bytes, is_internal: bool
    ) -> Iterator[bytes]:
        yield I16.pack(code)
        yield text(name if name is not None or self._version >= 12 else "", self._is_flexible)
        if self._version >= 10:
            yield topic_id
        if self._version >= 1:
            yield b"\1" if is_internal else b"\0"

    def _end_of_topic(self, name: str | None) -> bytes:
        """Encode the trailing fields of a topic entry. ``name`` is None for a topic that is reported with an
        error.
        """
        if self._version < 8:
            return b""
        operations = _NOT_REQUESTED
        if self.wants_operations and name is not None:
            operations = authorized_operations(self._session, Resource.TOPIC, name)
        return I32.pack(operations) + self._tags

    def _partitions(self, topic: Topic) -> list[bytes]:
        """Encode the entries for a topic's partitions. This is the hot loop for large responses."""
        session = self._session
        replicas = self._encoded_replica_lists
        leaders = self._leader_broker_ids
        rows = []
        pack = struct.Struct(">hiii").pack if self._version >= 7 else _pack_without_epoch
        for index, partition in enumerate(topic.partitions):
            epoch, leader = session.leaders.announced(topic, index)
            leaders.add(leader)
            hosts = tuple([broker_id for _, broker_id in partition.members])
            encoded = replicas.get(hosts)
            if encoded is None:
                encoded = replicas[hosts] = self._encode_replicas(hosts)
            rows.append(pack(0, index, leader, epoch) + encoded)
        return rows

    def _encode_replicas(self, hosts: tuple[int, ...]) -> bytes:
        """Encode a partition's lists of all, in-sync and offline replicas. A replica counts as in sync while
        its broker is up.
        """
        up = [broker_id for broker_id in hosts if broker_id in self.alive]
        down = [broker_id for broker_id in hosts if broker_id not in self.alive]
        arrays = (hosts, up, down) if self._version >= 5 else (hosts, up)
        encoded = (length(len(ids), self._is_flexible) + struct.pack(f">{len(ids)}i", *ids) for ids in arrays)
        return b"".join(encoded) + self._tags


def _pack_without_epoch(code: int, index: int, leader: int, _epoch: int) -> bytes:
    return struct.pack(">hii", code, index, leader)


def _cluster_operations(session: Session) -> int:
    """Return the bit field of the client's authorized cluster operations, or 0 if it may not describe the
    cluster.
    """
    if not session.allows(Operation.DESCRIBE, Resource.CLUSTER):
        return 0
    return authorized_operations(session, Resource.CLUSTER)


async def describe_cluster(session: Session, request: Any) -> Any:
    """Describe the brokers that are up."""
    endpoints = getattr(request, "endpoint_type", _BROKER_ENDPOINT_TYPE)
    if endpoints != _BROKER_ENDPOINT_TYPE:
        return response_to(
            request,
            error_code=ErrorCode.mismatched_endpoint_type,
            error_message="this is the address of a broker, not of a controller",
            endpoint_type=endpoints,
        )

    alive = session.alive_brokers()
    wants_operations = request.include_cluster_authorized_operations
    return response_to(
        request,
        endpoint_type=endpoints,
        cluster_id=session.identity.cluster_id,
        controller_id=_controller(session, alive),
        brokers=[
            {"broker_id": broker_id, "host": host, "port": port, "rack": rack}
            for broker_id, host, port, rack in _broker_addresses(session, alive)
        ],
        cluster_authorized_operations=_cluster_operations(session) if wants_operations else _NOT_REQUESTED,
    )


def _broker_addresses(session: Session, wanted: set[int]) -> Iterator[tuple[int, str, int, str | None]]:
    """Yield (id, host, port, rack) for each broker in ``wanted`` that has a Kafka address.

    Callers keep a dead leader's broker in ``wanted`` until a new leader is elected. A client that cannot find
    the leader's address may otherwise give up on the partition.
    """
    for broker_id, (host, port) in sorted(session.leaders.kafka_addresses.items()):
        registered = session.image.brokers.get(broker_id)
        if broker_id in wanted and registered is not None:
            yield broker_id, host, port, registered.zone or None


def _controller(session: Session, alive: set[int]) -> int:
    leader = session.metadata.replica.leader_broker
    return leader if leader in alive and leader in session.leaders.kafka_addresses else session.broker_id


async def create_missing(session: Session, names: Sequence[str]) -> Mapping[str, ErrorCode]:
    """Create topics that are missing from this broker's metadata, if auto-creation is enabled and the client
    has permission.

    Returns the error code for each topic that still does not exist.
    """
    config = session.config
    errors = dict.fromkeys(names, ErrorCode.unknown_topic_or_partition)
    if not config.kafka_auto_create:
        return errors

    denied = [name for name in names if creation_denial(session, name) is not None]
    errors.update(dict.fromkeys(denied, ErrorCode.topic_authorization_failed))
    to_create = set(names) - {*denied, *_KAFKA_INTERNAL_TOPICS}
    semaphore = asyncio.Semaphore(_CONCURRENCY_MAX)

    async def create(name: str) -> None:
        # A replication factor of 0 lets the cluster choose.
        request = CreateTopicRequest(
            name, partitions=config.num_partitions, replication_factor=0, config={}, exist_ok=True
        )
        try:
            check_collision(session, name)
            async with semaphore:
                await change_metadata(session, request, _TIMEOUT_S)
                await wait_for_leaders(session, name, _TIMEOUT_S)
        # LEADER_NOT_AVAILABLE makes the client retry.
        except RequestTimeout:
            errors[name] = ErrorCode.leader_not_available
        except RaftlogError as error:
            errors[name] = ErrorCode.leader_not_available if error.retriable else error_code(error)
        else:
            del errors[name]

    try:
        async with asyncio.timeout(_TIMEOUT_S):
            await asyncio.gather(*map(create, sorted(to_create)))
    except TimeoutError:
        pass  # Clients retry the topics that are still missing.
    return errors
