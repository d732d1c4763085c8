"""Kafka's protocol: a second listener in each broker, through which unmodified Kafka clients use the cluster.

To serve a request, write a handler and give it a row in :mod:`raftlog.kafka.apis`::

    async def list_offsets(session: Session, request: Any) -> Any:
        answer = await session.ask(broker_id, rpc.ListOffsetsRequest(...))
        return response_to(request, topics=[{"name": "t", "partitions": [{"partition_index": 0, ...}]}])

    Api("list_offsets", 1, 11, offsets.list_offsets)

- ``request`` is the entity of ``kio.schema.list_offsets.v<version>.request``. Older versions lack fields:
  read those with ``getattr(request, name, default)``.
- :func:`raftlog.kafka.entities.response_to` makes the response in the request's version, and leaves out what
  that version lacks. The names of fields are those of kio's newest version: ``throttle_time``, not
  ``throttle_time_ms``.
- :class:`raftlog.kafka.session.Session` is a handler's only way to the brokers: ``ask`` any of them,
  ``call`` this one, or have ``router.ask`` find the leader of a log. It has the metadata (``image``) and this
  broker's ``replicas``, too. What changes topics, users or the cluster goes through
  :func:`raftlog.kafka.controller.change_metadata`. ``session.followed`` ends a wait.
- A RaftlogError that a handler raises becomes the response's ``error_code``. Where a response has errors
  only of single topics or partitions, the handler catches them and uses
  :func:`raftlog.kafka.errors.error_code`.
- Ask first whether the client may do that: :meth:`raftlog.kafka.session.Session.check`, and
  :func:`raftlog.kafka.permissions.refuse_topics` for many topics. ``tests/kafka/permission_table.py`` has a
  row for each request, for the tests and the documentation.
- A handler that raises anything else has a bug: it is logged, and the connection closes.

In tests, ``LocalCluster(kafka=True).kafka_servers`` is what clients take as ``bootstrap.servers``. In a
simulated cluster, set ``kafka_port`` in its config; ``broker.kafka.address`` is where it listens.

In a cluster on Ray, ``raftlog.start(kafka_port=9092)`` opens the ports.

Clients and tools do not notice these differences from Kafka, but programs that write requests by hand may
(docs/FROM_KAFKA.md has those that users notice, and docs/contributing/DIVERGENCE.md further ones):

- Leader epochs begin at 1. 0 stands for "not known", as some clients written in Go mean it.
- Produce: a duplicate of an older batch than the last five is DUPLICATE_SEQUENCE_NUMBER, which clients take
  for a success, and not OUT_OF_ORDER_SEQUENCE_NUMBER. A batch whose header has fields without a meaning is
  refused (INVALID_RECORD).
- Fetch: answers have whole batches, and the session 0, so each request names all its partitions. They name
  the aborted transactions that have records in them, and no later ones.
- ListOffsets: times are those of records that are there, never of deleted ones or of transaction markers. The
  beginning comes without its leader epoch.
- CreateTopics, AlterConfigs: a setting without a value gets its default. ``max.message.bytes`` is 1 KiB to
  32 MiB.
- DescribeConfigs knows topics, brokers and share groups, and no loggers or client metrics.
  AlterClientQuotas only removes ``controller_mutation_rate``.
- OffsetCommit: no group has an empty name. DeleteGroups: UNSTABLE_OFFSET_COMMIT while a transaction is about
  to commit offsets of the group.
- ConsumerGroupHeartbeat: a member of a group that is gone gets UNKNOWN_MEMBER_ID, after which clients join
  again, and not GROUP_ID_NOT_FOUND. Who is no member may leave. Topics of an expression are assigned at once,
  and not with the next heartbeat.
- ShareGroupHeartbeat: an unknown member gets UNKNOWN_MEMBER_ID, also of a group that is not there.
- ShareFetch: partitions without records, errors or acknowledgements are left out. An unknown topic is an
  error of its own, and not of the whole request.
- AddPartitionsToTxn, AddOffsetsToTxn, EndTxn: a producer with another id than the transactional id has now is
  PRODUCER_FENCED (INVALID_PRODUCER_EPOCH in old versions), and not INVALID_PRODUCER_ID_MAPPING.
- EndTxn: an abort of nothing succeeds. The epoch that a producer has just replaced by its next one is
  INVALID_TXN_STATE, and not PRODUCER_FENCED.
- What makes no sense, such as a partition that is named twice, a timeout of 0 or a cursor that does not
  belong to the request, may get another error, or an answer as far as it can be understood.

The modules, the highest first: ``listener``, ``connection``, ``apis``, the handlers, what several of them
use, ``errors`` and ``session``, ``entities``, ``lengths`` and ``partial_frame``.
"""

from __future__ import annotations

from importlib.util import find_spec

from raftlog.errors import ConfigError


def check_installed() -> None:
    """Raise ConfigError if the schemas of Kafka's protocol are not installed."""
    if find_spec("kio") is None:
        raise ConfigError("for Kafka clients, brokers need more packages: pip install 'raftlog[kafka]'")
