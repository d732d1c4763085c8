"""raftlog: a replicated, durable log inside a Ray cluster.

::

    import raftlog

    log = raftlog.start()                                    # or raftlog.connect()
    log.create_topic("orders", partitions=6, exist_ok=True)

    with log.producer() as producer:
        delivery = producer.send("orders", b"value", key=b"key")
        print(delivery.result().offset)

    with log.consumer("orders") as consumer:
        for record in consumer.records(until="end"):
            print(record.offset, record.value)

This module is the public API; ``raftlog.aio`` is the same with ``await``. Its names are imported from other
modules when they are first used, so ``import raftlog`` is quick and does not import Ray.

To read the source, begin with ``client`` for what producers and consumers do, with ``broker`` for the other
end of their requests, and with ``raft`` for replication. Each package's docstring says where to begin.
"""

from __future__ import annotations

import importlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from raftlog.extras import importing
from raftlog.former_paths import find_moved_modules
from raftlog.units import Size, Span, number_in, seconds_of

if TYPE_CHECKING:
    from ray.data import Dataset

    from raftlog import aio, config, errors, schemas, serde, serve, testing
    from raftlog.client.admin.descriptions import (
        BrokerDescription,
        ClusterDescription,
        GroupDescription,
        GroupOffsetDescription,
        MemberDescription,
        PartitionDescription,
        TopicDescription,
    )
    from raftlog.client.admin.health import Health, Problem
    from raftlog.client.admin.queues import QueueDescription, QueuePartitionDescription
    from raftlog.client.admin.schedules import ScheduleDescription
    from raftlog.client.admin.security import QuotaDescription, SecurityDescription
    from raftlog.client.admin.transactions import OpenTransaction, TransactionDescription
    from raftlog.client.log import Log
    from raftlog.client.processing.outcome import Processing
    from raftlog.client.processing.work import Output, ProcessStats
    from raftlog.client.producer.delivery import BatchDelivery, Delivery
    from raftlog.client.queue.blocking import Queue
    from raftlog.client.queue.dead_letter_admin import DeadLetter, LetterOutcome
    from raftlog.client.queue.task import Task, TaskStatus
    from raftlog.client.queue.task_admin import TaskDetails
    from raftlog.client.runs.blocking import Run
    from raftlog.client.sync.consumer import Consumer
    from raftlog.client.sync.producer import Producer, Transaction
    from raftlog.client.sync.table import Table
    from raftlog.config import BrokerConfig
    from raftlog.console import start as console
    from raftlog.data.sink import Commit
    from raftlog.data.source import Isolation
    from raftlog.data.spans import Offsets, Where
    from raftlog.data.streaming import DatasetStream
    from raftlog.data.tables.iceberg import AnyCatalog
    from raftlog.data.typed import OnError
    from raftlog.environment import Transport
    from raftlog.errors import RaftlogError
    from raftlog.record.types import BatchRange, Record, RecordMetadata, TopicPartition
    from raftlog.schemas.given import ArrowSchema, KeySchema, Schema

__all__ = [
    "BatchDelivery",
    "BatchRange",
    "BrokerDescription",
    "ClusterDescription",
    "Consumer",
    "DeadLetter",
    "Delivery",
    "GroupDescription",
    "GroupOffsetDescription",
    "Health",
    "LetterOutcome",
    "Log",
    "MemberDescription",
    "OpenTransaction",
    "Output",
    "PartitionDescription",
    "Problem",
    "ProcessStats",
    "Processing",
    "Producer",
    "Queue",
    "QueueDescription",
    "QueuePartitionDescription",
    "QuotaDescription",
    "RaftlogError",
    "Record",
    "RecordMetadata",
    "Run",
    "ScheduleDescription",
    "SecurityDescription",
    "Table",
    "Task",
    "TaskDetails",
    "TaskStatus",
    "TopicDescription",
    "TopicPartition",
    "Transaction",
    "TransactionDescription",
    "__version__",
    "aio",
    "config",
    "connect",
    "console",
    "errors",
    "health",
    "offsets_of",
    "parquet_files",
    "read_topic",
    "schemas",
    "serde",
    "serve",
    "shutdown",
    "start",
    "stream",
    "testing",
    "write_delta",
    "write_iceberg",
    "write_parquet",
    "write_topic",
]

find_moved_modules()

_FROM = {
    "BatchDelivery": "raftlog.client.producer.delivery",
    "BatchRange": "raftlog.record.types",
    "BrokerDescription": "raftlog.client.admin.descriptions",
    "ClusterDescription": "raftlog.client.admin.descriptions",
    "Consumer": "raftlog.client.sync.consumer",
    "DeadLetter": "raftlog.client.queue.dead_letter_admin",
    "Delivery": "raftlog.client.producer.delivery",
    "GroupDescription": "raftlog.client.admin.descriptions",
    "GroupOffsetDescription": "raftlog.client.admin.descriptions",
    "Health": "raftlog.client.admin.health",
    "LetterOutcome": "raftlog.client.queue.dead_letter_admin",
    "Log": "raftlog.client.log",
    "MemberDescription": "raftlog.client.admin.descriptions",
    "OpenTransaction": "raftlog.client.admin.transactions",
    "Output": "raftlog.client.processing.work",
    "PartitionDescription": "raftlog.client.admin.descriptions",
    "Problem": "raftlog.client.admin.health",
    "ProcessStats": "raftlog.client.processing.work",
    "Processing": "raftlog.client.processing.outcome",
    "Producer": "raftlog.client.sync.producer",
    "Queue": "raftlog.client.queue.blocking",
    "QueueDescription": "raftlog.client.admin.queues",
    "QueuePartitionDescription": "raftlog.client.admin.queues",
    "QuotaDescription": "raftlog.client.admin.security",
    "RaftlogError": "raftlog.errors",
    "Record": "raftlog.record.types",
    "RecordMetadata": "raftlog.record.types",
    "Run": "raftlog.client.runs.blocking",
    "ScheduleDescription": "raftlog.client.admin.schedules",
    "SecurityDescription": "raftlog.client.admin.security",
    "Table": "raftlog.client.sync.table",
    "Task": "raftlog.client.queue.task",
    "TaskDetails": "raftlog.client.queue.task_admin",
    "TaskStatus": "raftlog.client.queue.task",
    "TopicDescription": "raftlog.client.admin.descriptions",
    "TopicPartition": "raftlog.record.types",
    "Transaction": "raftlog.client.sync.producer",
    "TransactionDescription": "raftlog.client.admin.transactions",
}
_SUBMODULES = frozenset({"schemas", "aio", "config", "console", "errors", "serde", "serve", "testing"})


def start(
    name: str = "default",
    brokers: int | None = None,
    data_dir: str | Path | None = None,
    ephemeral: bool = False,
    brokers_per_node: int = 1,
    replace_after: Span = 30.0,
    config: Mapping[str, Any] | BrokerConfig | None = None,
    new: bool = False,
    kafka_port: int | None = None,
    tls: Literal["auto"] | None = None,
    archive: str | None = None,
    take_over: bool = False,
    cut: int | None = None,
    move_archive: str | None = None,
) -> Log:
    """Start a cluster on Ray: found a new one, recover it from its data, or connect to it if it is running.

    If Ray is not initialised, this connects to the running Ray cluster, or starts one in this process. A
    running raftlog cluster keeps the settings with which it was started; a warning says so if others are
    passed. A log line on stderr, of level INFO, says whether the cluster was founded or recovered, and in
    which directory.

    Args:
        name: the cluster's name.
        brokers: the number of brokers. Default: one on every node of the Ray cluster, also on nodes that are
            added later, up to 30. More join when data or load ask for it.
        data_dir: where brokers keep their data, on every node (each node expands ``~`` and ``$VARIABLES``
            itself). Default: the environment variable RAFTLOG_DATA_DIR, or the last directory of this
            cluster, or the user's data folder.
        ephemeral: keep the data in a temporary folder, which is removed with the cluster.
        brokers_per_node: more than 1 is for nodes with many cores.
        replace_after: for how many seconds a broker may be away before its replicas are copied to others. The
            time begins when Ray has declared its node dead, some 15 s after it has died. Replicas of a
            drained node are copied at once.
        config: settings of the brokers (``raftlog.config.BrokerConfig``).
        new: start an empty cluster, and fail if one of this name is running or has data.
        kafka_port: let Kafka clients connect too, at this port of the nodes (0: any free one);
            ``log.kafka_servers`` says where. See docs/KAFKA_CLIENTS.md.
        tls: "auto": all connections have to use TLS, with certificates by the cluster's own authority. That
            holds from now on, also for a cluster that is running. See docs/SECURITY.md.
        archive: let older records go to this folder of an object store, such as ``s3://bucket/folder``, when
            the brokers' disks need room. Default: the environment variable RAFTLOG_ARCHIVE. A cluster that
            has one keeps it. Without data on its disks, a cluster goes on from what it had when it was shut
            down. See docs/ARCHIVE.md.
        take_over: do so although the cluster that uses the archive was not shut down, because it is gone.
            With data on the disks: start although the archive is away, empty, or another cluster's.
        cut: go on from the cut with this number, and not from the newest one. ``raftlog archive cuts`` lists
            them.
        move_archive: go on with the archive at this URL, such as a copy of the present one; "none": without
            an archive.

    Raises:
        DataNotFound: the cluster has run here before, and its data is not where it was.
        DataDirError, ConfigError, IncompatibleVersion: the cluster cannot be started; the message says why
            and what to do.
        AlreadyRunning: with ``new``, ``cut`` or ``move_archive``, a cluster of that name is running.
    """
    from raftlog.client import connect as clusters
    from raftlog.client.cluster.start_options import StartOptions

    options = StartOptions(
        name=name,
        brokers=brokers,
        data_dir=data_dir,
        ephemeral=ephemeral,
        brokers_per_node=brokers_per_node,
        replace_after=seconds_of(replace_after, "replace_after"),
        config=config,
        new=new,
        kafka_port=kafka_port,
        tls=tls,
        archive=archive,
        take_over=take_over,
        cut=cut,
        move_archive=move_archive,
    )
    return clusters.start(options)


def connect(
    name: str | None = None,
    timeout: float = 30.0,
    transport: Transport | None = None,
    *,
    servers: str | Iterable[str] | None = None,
    user: str | None = None,
    password: str | None = None,
    token: str | Callable[[], str] | None = None,
    ca_file: str | Path | None = None,
) -> Log:
    """Connect to a running cluster. Never starts Ray. Each call returns a Log of the caller's own.

    With ``servers`` this works outside the Ray cluster, without Ray. There a user logs in, with a password or
    a token. Programs in the Ray cluster may do everything, unless they log in as a user too.

    Args:
        name: the cluster's name. Default: the environment variable RAFTLOG_CLUSTER, or "default".
        timeout: seconds.
        transport: how to reach the brokers. "streams": TCP connections to their ports. "actor": calls of
            their Ray actors, for clients that cannot reach the ports; slower (see docs/PERFORMANCE.md).
            "auto": streams if a port answers, otherwise "actor"; the Log's ``transport`` says which. Default:
            the environment variable RAFTLOG_TRANSPORT, or "streams".
        servers: addresses of some brokers, as "host:port,host:port" or in a list. Default: the environment
            variable RAFTLOG_SERVERS.
        user: as whom to log in. Default: RAFTLOG_USER.
        password: that of the user. Default: RAFTLOG_PASSWORD.
        token: an OAuth token (JWT) to log in with instead, or a function that returns one and is called for
            each connection. Default: RAFTLOG_TOKEN.
        ca_file: certificates of whom the client trusts, as `raftlog ca` prints them. With it, all connections
            use TLS. Default: RAFTLOG_CA_FILE, or whom this machine trusts.

    Raises:
        NotRunning: there is no Ray cluster, or no raftlog cluster of that name on it.
        ConfigError: there is no such transport, or arguments are missing or contradict each other.
        AuthenticationFailed: the user and password, or the token, are wrong, or the broker's certificate is.
        ConnectionLost: with "auto", no broker answers by either transport; with ``servers``, none answers.
    """
    from raftlog.client import connect as clusters

    return clusters.connect(name, timeout, transport, servers, user, password, token, ca_file)


def shutdown(name: str = "default", force: bool = False) -> None:
    """Stop a cluster's brokers. Its data stays, unless it was started as ephemeral.

    Args:
        name: the cluster's name.
        force: stop it even if other processes are connected.

    Raises:
        NotRunning: there is no such cluster.
        ClusterInUse: other processes are connected; the message names them.
    """
    from raftlog.client import connect as clusters

    clusters.shutdown(name, force)


def health(log: Log | None = None, lag_max: int = 100_000, timeout: float = 10.0) -> Health:
    """Find out whether a cluster is well and, if not, what is wrong and what to do.

    Args:
        log: the cluster. None: the one that :func:`connect` finds.
        lag_max: how many records a consumer group may be behind.
        timeout: seconds for the brokers to answer.

    Returns:
        ``state`` is "well", "attention" or "failing", ``problems`` lists what is wrong, and ``str()`` is one
        sentence, the first line of ``raftlog status``. ``raftlog.client.admin.health.judge`` returns the same
        for descriptions that you have already.

    Raises:
        NotRunning, ConnectionLost, RequestTimeout: there is no such cluster, or no broker answers.
    """
    from raftlog.client.admin.health import check

    return check(connect() if log is None else log, lag_max, timeout)


# -- Ray Data (the extra ``data``) ---------------------------------------------------------------------------


def read_topic(
    topics: str | Sequence[str],
    *,
    start: Where = "earliest",
    end: Where = "latest",
    group: str | None = None,
    columns: Sequence[str] | None = None,
    isolation: Isolation = "read_committed",
    log: Log | None = None,
    archive: str | None = None,
    cluster: str | None = None,
    schema: Schema | None = None,
    on_error: OnError = "column",
    record_columns: Sequence[str] | None = None,
    key_schema: KeySchema | None = None,
    **options: Any,
) -> Dataset:
    """Make a Ray Dataset of the records that are in topics now. They are read when the Dataset runs. The
    offsets are fixed now, so each run reads the same records, and so do repeated tasks.

    Its columns are ``key`` and ``value`` (bytes), ``topic``, ``partition``, ``offset``, ``timestamp`` (UTC,
    milliseconds) and ``headers`` (a list of pairs of ``key`` and ``value``). With ``schema``, columns for the
    fields of the values take the place of ``value``.

    Args:
        topics: a name, or several.
        start: where to begin: "earliest", an offset, an aware datetime (the first record of that time or
            later), or offsets as {(topic, partition): offset}. Partitions that are not named begin at their
            earliest record.
        end: where to stop: "latest", or any value that ``start`` may have. The record at the end is not read.
        group: begin at this group's committed offsets, and at ``start`` in partitions that have none. See
            :func:`offsets_of`.
        columns: the columns to read. None: all. Those of ``schema`` always come.
        isolation: "read_committed" leaves out records of aborted transactions, and ends before the first open
            one.
        log: the cluster. None: the one that :func:`connect` finds.
        archive: read without brokers what the newest cut in a cluster's archive has, such as
            ``s3://bucket/folder``. See docs/ARCHIVE.md.
        cluster: the cluster's name. Default: the environment variable RAFTLOG_CLUSTER, or "default".
        schema: what the values are: a pydantic model or a ``pyarrow.Schema`` for JSON, "json" for the fields
            that the records have, a class of Protobuf messages, or a
            ``raftlog.schemas.Registry``. See docs/PIPELINES.md.
        on_error: what happens to records that do not fit the schema. "column": their fields are null,
            ``_error`` says why, and ``_value`` has the value. "raise": the Dataset fails.
        record_columns: with ``schema``, in the place of ``columns``: what to read of each record besides its
            fields, such as ["key", "timestamp"], or "tombstone". These columns begin with an underscore
            (``_key``), and each field has its own name. Without it a field that is called like a column of
            the record has a prefix (``value_timestamp``), as with it one called ``_key`` (``value__key``).
        key_schema: with ``schema``: what the keys are. Any kind of schema makes the column of keys a struct,
            and ``pyarrow.string()`` or the type of a number makes it that.
        options: options of ``ray.data.read_datasource``, such as ``override_num_blocks`` or ``num_cpus``.

    Raises:
        OffsetOutOfRange: a partition does not have the offsets, or no longer.
        UnknownTopic, ConfigError, NotRunning, ConnectionLost, RequestTimeout.
        DataNotFound: the archive has nothing of that cluster, or nothing complete.
        ArchiveUnavailable, ArchiveRefused: the archive cannot be read.
        DeserializationError: (from the Dataset) with on_error="raise", a record does not fit.
    """
    with importing("read_topic", "data"):
        from raftlog.data import source

    return source.read_topic(
        topics,
        start=start,
        end=end,
        group=group,
        columns=columns,
        isolation=isolation,
        log=log,
        archive=archive,
        cluster=cluster,
        schema=schema,
        on_error=on_error,
        record_columns=record_columns,
        key_schema=key_schema,
        **options,
    )


def offsets_of(ds: Dataset) -> Offsets:
    """Return the offsets up to which a Dataset reads its topics. A group commits them when the Dataset is
    processed.

    Args:
        ds: a Dataset of :func:`read_topic` or :func:`stream`, or one derived from it, and not materialized.
            Records that ``limit`` or ``filter`` leave out count as read.

    Returns:
        {(topic, partition): offset after the last record}, for ``write_topic(…, commit=(group, offsets))`` or
        ``log.commit_offsets(group, offsets)``.

    Raises:
        ConfigError: the Dataset reads no topic, or reads one twice up to different offsets.
    """
    with importing("offsets_of", "data"):
        from raftlog.data import source

    return source.offsets_of(ds)


def write_topic(
    ds: Dataset,
    topic: str,
    *,
    value: str | None = None,
    key: str | None = None,
    partition: str | None = None,
    headers: str | None = None,
    timestamp: str | None = None,
    semantics: Literal["exactly-once", "at-least-once"] = "exactly-once",
    commit: Commit | None = None,
    compression: Literal["none", "lz4", "zstd"] = "lz4",
    transaction_timeout_ms: Span | None = None,
    log: Log | None = None,
    null_timestamp: Literal["now", "none"] = "now",
    schema: Schema | None = None,
    key_schema: KeySchema | None = None,
) -> None:
    """Run a Dataset and write each of its rows to a topic as a record: all of them or, if this raises, none.

    With "exactly-once", tasks only encode the rows. When all tasks are done, this process sends the encoded
    batches in one transaction, so repeated tasks write nothing twice. Records with the same key, or with a
    ``partition``, keep their order. With "at-least-once", each task writes its rows itself as soon as it can.
    That is faster if many nodes write more than one process can send.

    Args:
        ds: the Dataset.
        topic: its name; the topic has to exist.
        value: the column of values: bytes or text. Null is a tombstone.
        key: the column of keys. Null or None: no key.
        partition: the column of partitions. None: chosen by key, or any if there is no key.
        headers: the column of headers: lists of structs of ``key`` and ``value``, as :func:`read_topic`
            returns them, or maps. Null or None: no headers.
        timestamp: the column of timestamps: Arrow timestamps of any unit, or milliseconds since the epoch.
            None: the time at which the row is encoded.
        semantics: see above.
        commit: (group, offsets): also commit these offsets of a group without members, in the same
            transaction. With "at-least-once" they are committed afterwards.
        compression: the codec of the batches.
        transaction_timeout_ms: how long sending may take, at most 15 minutes. None: one minute, and another
            for each 240 MB. If this process dies while it sends, readers of the topic wait for this long, or
            until the next write for the same group.
        log: the cluster. None: the one that :func:`connect` finds.
        null_timestamp: what null means in the column of timestamps: the time at which the row is encoded
            ("now"), or no timestamp ("none"), as where :func:`read_topic` returns it.
        schema: instead of ``value``: make the values of the columns for its fields, as :func:`read_topic`
            returns them. With "json", of all columns that no other argument names, without the
            ``record_columns`` of the read.
        key_schema: make the keys of the column ``key`` with this schema, as in :func:`read_topic`.

    Raises:
        StaleOffsets: the group's offsets have changed since the Dataset was read. Nothing was written.
        TransactionAborted, TransactionTimedOut, ProducerFenced: another write for the same group has begun,
            or this one took too long. Nothing was written.
        CommitInDoubt: the coordinator has not answered for minutes. With ``commit=``, the group's offsets
            show whether the rows were written.
        GroupNotEmpty: the group has members, and only they may commit.
        InvalidRecord, RecordTooLarge, UnknownPartition: a row cannot be a record. Nothing was written.
        UnknownTopic, ConfigError, NotRunning, ConnectionLost, RequestTimeout.
    """
    with importing("write_topic", "data"):
        from raftlog.data import sink

    sink.write_topic(
        ds,
        topic,
        value=value,
        schema=schema,
        key=key,
        key_schema=key_schema,
        partition=partition,
        headers=headers,
        timestamp=timestamp,
        null_timestamp=null_timestamp,
        semantics=semantics,
        commit=commit,
        compression=compression,
        transaction_timeout_ms=number_in("ms", transaction_timeout_ms, "transaction_timeout_ms"),
        log=log,
    )


def stream(
    topics: str | Sequence[str],
    *,
    group: str,
    start: Where = "earliest",
    columns: Sequence[str] | None = None,
    isolation: Isolation = "read_committed",
    max_rows: int = 1_000_000,
    max_bytes: Size = 256 * 1024 * 1024,
    max_seconds: Span = 1.0,
    until: Literal["end"] | None = None,
    log: Log | None = None,
    schema: Schema | None = None,
    on_error: OnError = "column",
    record_columns: Sequence[str] | None = None,
    key_schema: KeySchema | None = None,
    **options: Any,
) -> DatasetStream:
    """Read topics continuously, as one Dataset after another, beginning at the group's offsets::

        for batch in raftlog.stream("orders", group="enrich"):
            raftlog.write_topic(
                batch.map_batches(enrich),
                "enriched",
                value="value",
                commit=("enrich", raftlog.offsets_of(batch)),
            )

    A batch that is written in this way is processed exactly once. For other sinks than topics: a batch that
    is not committed when the loop asks for the next one is committed then, and so processed at least once.
    After a stop, a crash or an exception, the next stream of the group continues after the last committed
    batch.

    Args:
        group: the consumer group whose offsets are used. It must have no members, and only one stream at a
            time.
        start: where to begin in partitions without committed offsets, as in :func:`read_topic`.
        max_rows: about how many offsets a batch covers.
        max_bytes: about how large a batch is as columns, estimated from samples.
        max_seconds: how long a batch that is not full waits for more records.
        until: "end": stop after the records that exist now. None: continue until :meth:`~DatasetStream.stop`
            is called.
        on_error: as in :func:`read_topic`, or "dead-letters": records that do not fit go to the topic's
            dead-letter topic (``orders.dead``), with headers ``dead.*`` that say why, and not to the batch. A
            letter may come twice if the program dies.
        topics, columns, isolation, log, schema, record_columns, key_schema, options: as in
            :func:`read_topic`.

    Raises:
        StaleOffsets: (from the iterator) another process has committed offsets of the group.
        As :func:`read_topic`.
    """
    with importing("stream", "data"):
        from raftlog.data import streaming

    return streaming.stream(
        topics,
        group=group,
        start=start,
        columns=columns,
        isolation=isolation,
        max_rows=max_rows,
        max_bytes=number_in("bytes", max_bytes, "max_bytes"),
        max_seconds=seconds_of(max_seconds, "max_seconds"),
        until=until,
        log=log,
        schema=schema,
        on_error=on_error,
        record_columns=record_columns,
        key_schema=key_schema,
        **options,
    )


# -- tables (the extra ``tables``) ---------------------------------------------------------------------------


def write_iceberg(
    ds: Dataset,
    table: str,
    *,
    catalog: AnyCatalog = None,
    branch: str = "main",
    create: bool | ArrowSchema = False,
    partition_by: str | Sequence[str] = (),
    key: str | Sequence[str] | None = None,
    delete: str | None = "_tombstone",
    changes: Literal["rows", "debezium"] = "rows",
    commit: Commit | None = None,
    log: Log | None = None,
    **options: Any,
) -> None:
    """Run a Dataset and append its rows to an Iceberg table, all of them in one snapshot::

        for orders in raftlog.stream("orders", group="lake", max_seconds=60):
            raftlog.write_iceberg(
                orders.map_batches(parse),
                "shop.orders",
                catalog=catalog,
                commit=("lake", raftlog.offsets_of(orders)),
            )

    The snapshot also has the offsets of ``commit``, and the pipeline goes on from what the *table* says. So
    each record is there once, whatever dies, and the group's own offsets only follow. Columns that the table
    does not have are added to it.

    Args:
        ds: the Dataset. If it was read from the group's offsets on, and the table is elsewhere, it begins
            where the table is.
        table: its name with its namespace, such as "shop.orders".
        catalog: the pyiceberg catalog that has it, or the properties of one, or its name in pyiceberg's
            configuration. None: the default one there.
        branch: to which to commit. One that does not exist begins at the main branch.
        create: make the table if it does not exist: with the columns of a schema, or of the first rows.
        partition_by: for a table that is made so: columns, or "year(at)", "month(at)", "day(at)", "hour(at)",
            "bucket(16, id)", "truncate(4, name)".
        key: columns. The last row of each key takes the place of those that the table has.
        delete: with ``key``, the boolean column that says which rows delete their key. None: none do.
        changes: with ``key``, "debezium" if the rows are its events, with ``op``, ``before`` and ``after``.
        commit: (group, offsets): the pipeline, and up to where it has read. None: rows of no pipeline, which
            each call appends.
        log: the cluster. None: the one that :func:`connect` finds.
        options: ``concurrency`` and ``ray_remote_args`` of the tasks that write, as in Ray.

    Raises:
        StaleOffsets: the table is not where the Dataset begins: another program writes for the same group.
            Nothing was written.
        OffsetOutOfRange: the topic no longer has the table's next records. The hint says how to go on.
        TransactionAborted: the table was created or partitioned anew meanwhile. Nothing was written.
        CommitInDoubt: the catalog has not answered for minutes. The next run finds out.
        InvalidRecord: a value does not fit its column. Nothing was written.
        Busy: others have committed to the table before each attempt, for minutes. Nothing was written.
        ConfigError, ConnectionLost, NotRunning, RequestTimeout.
    """
    with importing("write_iceberg", "data,tables"):
        from raftlog.data.tables import iceberg_files
        from raftlog.data.tables.changes import keyed_by
        from raftlog.data.tables.creation import creation_of

    creation, keyed = creation_of(create, partition_by), keyed_by(key, delete, changes)
    iceberg_files.write_iceberg(ds, table, catalog, branch, creation, keyed, commit, log, options)


def write_delta(
    ds: Dataset,
    table: str,
    *,
    storage_options: Mapping[str, str] | None = None,
    create: bool | ArrowSchema = False,
    partition_by: str | Sequence[str] = (),
    key: str | Sequence[str] | None = None,
    delete: str | None = "_tombstone",
    changes: Literal["rows", "debezium"] = "rows",
    commit: Commit | None = None,
    log: Log | None = None,
    **options: Any,
) -> None:
    """Run a Dataset and append its rows to a Delta table, all of them in one commit, as :func:`write_iceberg`
    does. The offsets are the versions of the table's application transactions.
    Needs Ray 2.58 or newer.

    Args:
        ds: the Dataset.
        table: its folder, or its URL such as ``s3://bucket/orders``.
        storage_options: of deltalake: credentials, for instance.
        partition_by: columns, for a table that ``create`` makes.
        create, key, delete, changes, commit, log, options: as in :func:`write_iceberg`.

    Raises:
        As :func:`write_iceberg`.
    """
    with importing("write_delta", "data,tables"):
        from raftlog.data.tables import delta_files
        from raftlog.data.tables.changes import keyed_by
        from raftlog.data.tables.creation import creation_of

    creation, keyed = creation_of(create, partition_by), keyed_by(key, delete, changes)
    delta_files.write_delta(ds, table, storage_options, creation, keyed, commit, log, options)


def write_parquet(
    ds: Dataset,
    folder: str,
    *,
    create: ArrowSchema | None = None,
    commit: Commit | None = None,
    log: Log | None = None,
    **options: Any,
) -> None:
    """Run a Dataset and add its rows to a folder as Parquet files, which count from one moment on, as with
    :func:`write_iceberg`. Read those that :func:`parquet_files` lists: in the folder there may be more, which
    a program has left that died.

    Args:
        ds: the Dataset.
        folder: its path, which every node sees, or a URL such as ``s3://bucket/orders``. That needs the extra
            ``archive``, and credentials in each node's environment.
        create: columns with which a folder without files begins. A column keeps its first type.
        commit, log, options: as in :func:`write_iceberg`.

    Raises:
        StaleOffsets, CommitInDoubt, Busy: as :func:`write_iceberg`.
        InvalidRecord: a value does not fit the type that its column has in earlier files.
        ArchiveUnavailable, ArchiveRefused: the store does not take the files. Nothing was written.
        ConfigError, ConnectionLost, NotRunning, RequestTimeout.
    """
    with importing("write_parquet", "data"):
        from raftlog.data.tables import parquet_files as files

    files.write_parquet(ds, folder, create=create, commit=commit, log=log, **options)


def parquet_files(folder: str) -> list[str]:
    """Return the paths or URLs of the files that :func:`write_parquet` has added to a folder, for
    ``ray.data.read_parquet``, for instance. Each record is in them once.

    Raises:
        ConfigError, ConnectionLost, ArchiveRefused: the folder cannot be read.
    """
    with importing("parquet_files", "data"):
        from raftlog.data.tables import parquet

    return parquet.parquet_files(folder)


def __getattr__(name: str) -> Any:
    if name in _SUBMODULES:
        return importlib.import_module(f"raftlog.{name}")
    if name == "__version__":
        from raftlog.version import software_version

        return software_version()
    module = _FROM.get(name)
    if module is None:
        raise AttributeError(f"module 'raftlog' has no attribute {name!r}")
    return getattr(importlib.import_module(module), name)


def __dir__() -> list[str]:
    return sorted(__all__)
