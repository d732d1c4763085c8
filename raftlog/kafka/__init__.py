"""The Kafka protocol: a second listener in each broker, through which unmodified Kafka clients use the
cluster.

To support a new request, write a handler and add it to the table in :mod:`raftlog.kafka.apis`::

    async def list_offsets(session: Session, request: Any) -> Any:
        answer = await session.ask(broker_id, rpc.ListOffsetsRequest(...))
        return response_to(request, topics=[{"name": "t", "partitions": [{"partition_index": 0, ...}]}])

    Api("list_offsets", 1, 11, offsets.list_offsets)

- ``request`` is the entity from ``kio.schema.list_offsets.v<version>.request``. Older versions lack some
  fields, so read those with ``getattr(request, name, default)``.
- :func:`raftlog.kafka.entities.response_to` builds the response in the request's version, and omits the
  fields that this version lacks. Use the field names of kio's newest version: ``throttle_time``, not
  ``throttle_time_ms``.
- A handler reaches the brokers only through its :class:`raftlog.kafka.session.Session`. ``ask`` sends a
  request to any broker, ``call`` sends one to this broker, and ``router.send_to_leader`` sends one to the
  leader of a log. The session also exposes the metadata (``image``) and this broker's ``replicas``. Changes
  to topics, users or the cluster go through :func:`raftlog.kafka.controller.change_metadata`. A long poll
  must end when ``session.interrupted`` is done.
- If a handler raises a RaftlogError, it becomes the response's ``error_code``. If the response has only
  per-topic or per-partition errors, the handler must catch the errors itself and convert them with
  :func:`raftlog.kafka.errors.error_code`.
- Check the client's permissions first, with :meth:`raftlog.kafka.session.Session.check`, or with
  :func:`raftlog.kafka.permissions.topic_denials` for many topics. ``tests/kafka/permission_table.py`` has a
  row for each request, which both the tests and the documentation use.
- Any other exception from a handler is a bug. It is logged, and the connection is closed.

In tests, pass ``LocalCluster(kafka=True).kafka_servers`` to clients as ``bootstrap.servers``. In a simulated
cluster, set ``kafka_port`` in the config, and connect to ``broker.kafka.address``.

In a cluster on Ray, ``raftlog.start(kafka_port=9092)`` opens the ports.

Clients and tools do not notice the following differences from Kafka, but programs that build requests by hand
may. docs/kafka/migrate.md lists the differences that users notice, and contributing/DIVERGENCE.md lists
more.

- Leader epochs start at 1. Epoch 0 means "unknown", which is how some Go clients use it.
- Produce: a duplicate of a batch older than the last five gets DUPLICATE_SEQUENCE_NUMBER, which clients treat
  as success, instead of OUT_OF_ORDER_SEQUENCE_NUMBER. A batch with meaningless values in its header is
  rejected (INVALID_RECORD).
- Fetch: responses contain only whole batches, and always have session id 0, so each request must list all its
  partitions. A response lists the aborted transactions that have records in it, but no later ones.
- ListOffsets: timestamp lookups match only existing records, never deleted records or transaction markers.
  The earliest offset is returned without a leader epoch.
- CreateTopics, AlterConfigs: a setting without a value gets its default. ``max.message.bytes`` must be
  between 1 KiB and 32 MiB.
- DescribeConfigs supports topics, brokers and share groups, but not loggers or client metrics.
  AlterClientQuotas can remove ``controller_mutation_rate``, but cannot set it.
- OffsetCommit: the group id must not be empty. DeleteGroups returns UNSTABLE_OFFSET_COMMIT while a
  transaction has pending offsets for the group.
- ConsumerGroupHeartbeat: a member of a group that no longer exists gets UNKNOWN_MEMBER_ID, which makes
  clients rejoin, instead of GROUP_ID_NOT_FOUND. A leave request from a non-member succeeds. Topics that match
  a regular expression are assigned immediately, instead of with the next heartbeat.
- ShareGroupHeartbeat: an unknown member gets UNKNOWN_MEMBER_ID, even if the group does not exist.
- ShareFetch: partitions without records, errors or acknowledgements are omitted. An unknown topic gets its
  own error instead of failing the whole request.
- AddPartitionsToTxn, AddOffsetsToTxn, EndTxn: a producer id that is not the transactional id's current one
  gets PRODUCER_FENCED (INVALID_PRODUCER_EPOCH in old versions) instead of INVALID_PRODUCER_ID_MAPPING. A
  forced recovery replaces producer ids, and Flink could not restore a checkpoint after the latter code.
- EndTxn: aborting when no transaction is open succeeds. The epoch that a producer has just bumped gets
  INVALID_TXN_STATE instead of PRODUCER_FENCED. Clients treat both codes as fatal. After a forced recovery, a
  repeated commit gets PRODUCER_FENCED, because it may belong to a later transaction that was lost.
- Produce, TxnOffsetCommit: while the previous transaction is still ending, the response has a code that every
  client retries, instead of CONCURRENT_TRANSACTIONS. A late request of a transaction that its producer has
  ended gets an abortable code instead of INVALID_PRODUCER_EPOCH.
- ListTransactions: a coordinator that has just been elected is omitted until it serves, instead of reporting
  COORDINATOR_LOAD_IN_PROGRESS.
- After a timeout or an operator has aborted a transaction, most clients get codes that let them continue. See
  :mod:`raftlog.kafka.transaction_errors`.
- A nonsensical request, such as one with a duplicate partition, a timeout of 0 or a cursor that does not
  match the request, may get a different error or a best-effort response.

The modules, from the top layer down, are ``listener``, ``connection``, ``apis``, the handlers, the helpers
that handlers share, ``errors`` and ``session``, ``entities`` and ``produce_request``, ``lengths`` and
``partial_frame``.
"""

from importlib.util import find_spec

from raftlog.errors import ConfigError


def check_installed() -> None:
    """Raise ConfigError if ``kio``, which provides the schemas of the Kafka protocol, is not installed."""
    if find_spec("kio") is None:
        raise ConfigError("brokers need more packages to serve Kafka clients: pip install 'raftlog[kafka]'")
