"""The requests that read or change the cluster's metadata, and their responses."""

from typing import Any

from raftlog.net.rpc import POINT_IF_POSSIBLE, PointWanted, Request, Struct, WireError


class BrokerRow(Struct, frozen=True):
    id: int
    host: str
    port: int
    incarnation: int
    node_id: str
    state: str
    """The broker's state as the responding broker sees it: "alive", "draining" or "lost"."""
    pid: int = 0
    kafka: str = ""
    """The broker's "host:port" for Kafka clients, or an empty string if it has none or that is not
    known yet.
    """
    pod: str = ""
    """The name of the broker's Kubernetes pod, or an empty string if it has none or that is not known."""
    worker_group: str = ""
    """The Ray worker group of the broker's node, or an empty string if it has none or that is not known."""


class PartitionRow(Struct, frozen=True):
    replicas: list[int]
    """The broker ids of the replicas, with the preferred leader first."""
    leader: int = -1
    """The leader's broker id as far as the responding broker knows, or -1 if it is unknown."""
    term: int = 0
    replica_ids: list[int] = []
    leaving: list[int] = []
    """The ids of the brokers whose replicas are being removed. One of them may be the leader until the
    removal is complete.
    """


class TopicRow(Struct, frozen=True):
    name: str
    topic_id: bytes
    partitions: list[PartitionRow]
    config: dict[str, Any]
    internal: bool = False
    is_restoring: bool = False
    restored_from: bytes = b""
    """If the topic is a restored copy, the id of the original."""
    created_version: int = 0
    """The first version of the metadata that has the topic, or 0 if that is unknown."""


class MetadataResponse(Struct, frozen=True):
    cluster_id: str
    brokers: list[BrokerRow]
    topics: list[TopicRow]
    unknown_topics: list[str]
    version: int
    """The applied index of the metadata group on the responding broker. Clients keep the metadata with the
    highest version.
    """
    metadata_leader: int = -1
    """The id of the broker that leads the metadata group, and therefore creates topics. The value is -1 if it
    is unknown.
    """
    metadata_term: int = 0
    state: int = 0
    """A counter that increases whenever a topic or a leader changes on the responding broker.

    The client sends it back as ``MetadataRequest.seen``, so that the broker can omit unchanged metadata.
    """
    refused: dict[str, WireError] = {}
    """The error for each requested topic that the client is not allowed to see. The error does not reveal
    whether the topic exists.
    """


class MetadataRequest(Request[MetadataResponse], frozen=True):
    """Requests the brokers and the given topics. ``topics`` is a list of names, or None for all topics."""

    topics: list[str] | None = None
    seen: int = 0
    """The change counter (``MetadataResponse.state``) that the client last received for this request on this
    connection.

    If the broker's counter still has this value, the metadata is unchanged, and the response lists no topics.
    """
    without_brokers: bool = False
    """True if the response need not list the brokers, because the client gets them from another broker."""
    activity: int = 0
    """FINISHED or STILL_READING (``raftlog.net.activity``), or 0 if the client has nothing to report."""
    among: list[str] | None = None
    """If ``topics`` is None, lists only the topics with these names. Unlike a request by name, this neither
    creates an internal topic nor counts as a denial.
    """

    api = 13
    response = MetadataResponse


class CreateTopicResponse(Struct, frozen=True):
    topic: TopicRow
    version: int
    created: bool


class CreateTopicRequest(Request[CreateTopicResponse], frozen=True):
    """Asks the metadata leader to create a topic. A ``replication_factor`` of 0 means "auto", which is min(3,
    brokers).
    """

    name: str
    partitions: int
    replication_factor: int
    config: dict[str, Any]
    exist_ok: bool = False
    assignment: tuple[tuple[int, ...], ...] = ()
    """The broker ids for each partition, with the preferred leader first. If this is empty, the least loaded
    brokers are chosen. The controller may move the replicas later.
    """
    is_dry_run: bool = False
    """If True, the request is checked and rejected as usual, but changes nothing."""

    api = 14
    response = CreateTopicResponse


class DeleteTopicResponse(Struct, frozen=True):
    version: int


class DeleteTopicRequest(Request[DeleteTopicResponse], frozen=True):
    name: str
    topic_id: bytes = b""
    """The id of the topic to delete, so that a delayed request cannot delete a newer topic of the same name.
    If it is empty, any topic of that name is deleted.
    """
    point: PointWanted = POINT_IF_POSSIBLE

    api = 15
    response = DeleteTopicResponse


class InitProducerResponse(Struct, frozen=True):
    producer_id: int
    epoch: int


class InitProducerRequest(Request[InitProducerResponse], frozen=True):
    """Requests a producer id that has never been used, from a block that the metadata group allocated to this
    broker.
    """

    transactional_id: str | None = None

    api = 16
    response = InitProducerResponse


class MetadataCommandResponse(Struct, frozen=True):
    result: Any
    version: int


class MetadataCommandRequest(Request[MetadataCommandResponse], frozen=True):
    """Changes the metadata. The controller and brokers send this to the metadata leader.

    The payload is one encoded command of ``raftlog.state.metadata``.
    """

    api = 17
    response = MetadataCommandResponse


class JoinResponse(Struct, frozen=True):
    broker_id: int
    metadata_replica: int
    """The id of the new broker's replica of the metadata group."""
    initial_members: tuple[tuple[int, int], ...]
    """The (broker id, replica id) of each initial voter of the metadata group."""
    addresses: dict[int, tuple[int, str, int]]
    """Maps each broker id to that broker's (incarnation, host, port)."""


class JoinRequest(Request[JoinResponse], frozen=True):
    """Adds a process with an empty data directory to the cluster as a new broker. Any broker forwards this
    request.
    """

    disk_id: bytes
    """16 random bytes that identify the data directory. A repeated request with the same bytes returns the
    same broker id.
    """
    node_id: str
    zone: str
    level: int
    """The newest feature level that the joining broker's release supports."""

    api = 19
    response = JoinResponse


class UpgradeResponse(Struct, frozen=True):
    level: int
    """The cluster's feature level after the request."""
    known: dict[int, int]
    """Maps each broker id to the newest feature level that its release supports."""


class UpgradeRequest(Request[UpgradeResponse], frozen=True):
    """Asks the metadata leader to raise the cluster's feature level, which cannot be lowered again.

    If ``level`` is 0, the newest level that every broker supports is used.
    """

    level: int = 0

    api = 20
    response = UpgradeResponse
