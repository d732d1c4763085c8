"""The public functions that read and write topics with Ray Data. They need the extra ``data``."""

from __future__ import annotations

from collections.abc import Sequence
from types import EllipsisType
from typing import TYPE_CHECKING, Any, Literal

from raftlog.util.extras import importing
from raftlog.util.units import Size, Span, number_in, seconds_of

if TYPE_CHECKING:
    from datetime import datetime

    from ray.data import Dataset

    from raftlog.api.log import Log
    from raftlog.data.sink import Commit
    from raftlog.data.source import Isolation
    from raftlog.data.spans import Offsets, Where
    from raftlog.data.streaming import DatasetStream
    from raftlog.data.typed import OnError
    from raftlog.data.write_result import WriteResult
    from raftlog.schemas.schema_arguments import KeySchema, Schema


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
    at: str | int | datetime | None = None,
    cluster: str | None = None,
    schema: Schema | None = None,
    on_error: OnError = "raise",
    record_columns: Sequence[str] | None = None,
    key_schema: KeySchema | None = None,
    **options: Any,
) -> Dataset:
    """Create a Ray Dataset from the records that are currently in one or more topics.

    The records are read when the Dataset runs, but the offsets are fixed by this call. Every run, and every
    retried task, therefore reads the same records.

    The Dataset's columns are ``key`` and ``value`` (bytes), ``topic``, ``partition``, ``offset``,
    ``timestamp`` (UTC, milliseconds) and ``headers`` (a list of pairs of ``key`` and ``value``). With
    ``schema``, the columns are ``_partition`` and ``_offset`` (and ``_topic`` for several topics), and one
    for each field of the values.

    The Dataset keeps each partition's order. It is read in tasks of 8 to 256 MiB, about four for each CPU.
    Tasks fetch old records directly from the archive, or with a warning through the brokers if they have no
    access to it. A record without a timestamp has null there. A ``union`` takes the settings of its first
    Dataset, so put this one first to keep the order. If the order does not matter, it is faster to set
    ``ds.context.execution_options.preserve_order = False``. Leave Ray's ``enable_ray_data_reconstruction``
    off, because raftlog cannot check its retries.

    If compaction passes the end of the Dataset, it raises OffsetOutOfRange instead of omitting keys. With
    ``group`` it does not, because the next read gets the newer records. With an explicit ``end``, you get
    what compaction has left.

    With a schema, a numeric column also accepts a JSON string that holds a number, as ``raftlog produce
    --csv`` writes it, and reads an empty string as null. NaN and infinities are the strings "NaN", "Infinity"
    and "-Infinity". A pydantic ``Decimal`` without ``decimal_places`` gets 18. Values are decoded one by one,
    which is many times slower, if they do not fit the schema or have such a string. All values are, if the
    schema has a pydantic validator, a map in JSON or Avro, or a field that allows several types, which
    becomes JSON text. A Protobuf class or a pydantic model reads values with and without a registry's schema
    id.

    With ``schema="json"``, null, ``[]`` and ``{}`` do not affect a column's type. The last two are JSON text
    in a string column, and null in a column that cannot hold them. Values that are nested more than 32 levels
    deep stay JSON text, and half of a surrogate pair stays an escape sequence. A record does not fit if it is
    not a JSON object, has a number beyond the range of a double, or would add too many fields. If no
    single type holds all values of a field, the Dataset raises, and the error shows the schema to declare.

    Args:
        topics: a topic name, or a list of names.
        start: where to start: "earliest", an offset, a timezone-aware datetime (the first record at or after
            that time), or offsets as {(topic, partition): offset}. Partitions that are not listed start at
            their earliest record.
        end: where to stop (exclusive): "latest", or any value that ``start`` accepts.
        group: start at this group's committed offsets, and at ``start`` in partitions without a committed
            offset. See :func:`offsets_of`.
        columns: the record's columns to read. The columns of ``schema`` are always included.
        isolation: "read_committed" skips the records of aborted transactions, and stops before the first open
            transaction. If that holds back committed records, the call first waits until it has ended. It
            raises IncompleteRead after ten seconds if the transaction belongs to this process.
        log: the cluster. Defaults to the one that :func:`connect` finds.
        archive: the URL of a cluster's archive, such as ``s3://bucket/folder``. The records are then read
            from its newest restore point, without brokers. See docs/process/ray-data.md.
        at: with ``archive``, the name, number or time of the restore point to read instead of the newest.
        cluster: the cluster's name. Defaults to the environment variable RAFTLOG_CLUSTER, or "default".
        schema: how to decode the values: a pydantic model or a ``pyarrow.Schema`` for JSON, "json" to infer
            the fields from the records, a Protobuf message class, or a ``raftlog.schemas.Registry``. See
            docs/process/ray-data.md.
        on_error: what to do with a record that does not match the schema. With "raise", the Dataset fails.
            With "column", the record's fields are null, ``_error`` holds the reason, and ``_value`` holds the
            raw value. If only one column cannot hold its value (see ``schemas.Registry``), the other fields
            stay. A key that does not match is in ``_raw_key``. Each block with such records logs a warning,
            and ``write_topic(schema=…)`` writes their original bytes.
        record_columns: an alternative to ``columns`` for use with ``schema``. It lists what to read from each
            record besides its fields, such as ["key", "timestamp"] or "tombstone". These columns get a
            leading underscore (``_key``), so that every field can keep its own name. A field whose name still
            collides with a record column gets a prefix: ``value_timestamp`` with ``columns``, and otherwise
            ``value__key``. Without this argument, a window's results get a column for each named aggregate,
            and ``_key``. With it, the aggregates are the fields of a struct ``value``.
        key_schema: how to decode the keys, for use with ``schema``. With any kind of schema, the key column
            is a struct. With ``pyarrow.string()`` or a numeric type, the key column has that type. The
            numeric types are int16, int32, int64, float32 and float64, in the format of Kafka's standard
            serializers.
        options: options of ``ray.data.read_datasource``, such as ``override_num_blocks`` or ``num_cpus``.

    Raises:
        OffsetOutOfRange: the offsets do not exist in a partition, or no longer exist.
        UnknownTopic, ConfigError, NotRunning, ConnectionLost, RequestTimeout.
        DataNotFound: the archive has no complete snapshot of that cluster.
        ArchiveUnavailable, ArchiveRefused: the archive cannot be read.
        DeserializationError: raised by the Dataset if a record does not match the schema and ``on_error`` is
            "raise", or if a field's type cannot be inferred.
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
        at=at,
        cluster=cluster,
        schema=schema,
        on_error=on_error,
        record_columns=record_columns,
        key_schema=key_schema,
        **options,
    )


def offsets_of(ds: Dataset) -> Offsets:
    """Return the offsets up to which a Dataset reads its topics, so that a group can commit them after
    processing the Dataset.

    Args:
        ds: a Dataset from :func:`read_topic` or :func:`stream`, or one derived from it. It must not be
            materialized. Records that ``limit`` or ``filter`` drop count as read.

    Returns:
        {(topic, partition): offset after the last record}, to be passed to
        ``write_topic(…, commit=(group, offsets))`` or ``log.commit_offsets(group, offsets)``.

    Raises:
        ConfigError: the Dataset reads no topic, or reads the same topic twice with different end offsets.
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
    commit: Commit | EllipsisType | None = ...,
    compression: Literal["none", "lz4", "zstd"] = "lz4",
    transaction_timeout_ms: Span | None = None,
    log: Log | None = None,
    null_timestamp: Literal["now", "none"] = "now",
    schema: Schema | None = None,
    key_schema: KeySchema | None = None,
    partitioner: Literal["murmur2_random", "consistent_random"] = "murmur2_random",
) -> WriteResult:
    """Run a Dataset and write each of its rows to a topic as a record.

    With "exactly-once", either all rows are written or, if this function raises, none. The Ray tasks only
    encode the rows. When all tasks are done, this process sends the encoded batches in one transaction, so
    retried tasks write no duplicates. Records with the same key, or with a ``partition``, keep their order.
    With "at-least-once", each task writes its own rows as soon as it can. This is faster if many nodes
    produce more data than one process can send.

    If the Dataset has a boolean column ``_tombstone``, the rows in which it is true become tombstones. With
    ``value``, that column counts only if it does not come from the read. With ``schema``, and if the Dataset
    was read without that column, a row whose fields are all null is a tombstone too if the schema has a
    required field. A sibling column, such as ``postcode__text``, is written as a field of its own.

    Args:
        ds: the Dataset.
        topic: the name of the topic, which must exist.
        value: the column that holds the values, as bytes or strings. A null value is a tombstone.
        key: the column that holds the keys. If this is None, or a row's key is null, the record has no key.
        partition: the column that holds the partition numbers. By default the partition is chosen by key, or
            arbitrarily for records without a key.
        headers: the column that holds the headers, as maps or as lists of structs of ``key`` and ``value``
            (which is how :func:`read_topic` returns them). If this is None, or a row's entry is null, the
            record has no headers.
        timestamp: the column that holds the timestamps, as Arrow timestamps of any unit or as milliseconds
            since the epoch. By default a record gets the time at which its row is encoded.
        semantics: "exactly-once" or "at-least-once", as described above.
        commit: a pair (group, offsets). The offsets are committed for the group in the same transaction, or
            after the write with "at-least-once". The group must have no members. For rows that were read
            with ``group``, this argument is required. Pass None if a later step commits the offsets.
        compression: the compression codec of the batches.
        transaction_timeout_ms: how long sending may take, at most 15 minutes. The default is one minute, plus
            one minute for every 240 MB. If this process dies while sending, readers of the topic wait until
            this timeout expires, or until the next write for the same group.
        log: the cluster. Defaults to the one that :func:`connect` finds.
        null_timestamp: what a null in the timestamp column means. "now" uses the time at which the row is
            encoded. "none" writes a record without a timestamp, which :func:`read_topic` returns as null.
        schema: an alternative to ``value``. The values are encoded from the columns that match the schema's
            fields, as :func:`read_topic` returns them. With "json", they are encoded from all columns except
            those that other arguments name and the ``record_columns`` of the read.
        key_schema: the schema with which to encode the ``key`` column, as in :func:`read_topic`.
        partitioner: how a key chooses its partition, as in a producer. Pass "consistent_random" for a topic
            that librdkafka or confluent-kafka writes with its default rule.

    Raises:
        StaleOffsets: the group's offsets have changed since the Dataset was read. Nothing was written.
        TransactionAborted, TransactionTimedOut, ProducerFenced: another write for the same group has started,
        this write took too long, or Ray's retries have lost or repeated rows (docs/process/ray-data.md).
        Nothing was written. CommitInDoubt: the coordinator has not responded for minutes. With ``commit=``,
        the group's offsets
            show whether the rows were written.
        GroupNotEmpty: the group has members, and only they may commit.
        InvalidRecord, RecordTooLarge, UnknownPartition: a row cannot be converted to a record. Nothing was
            written. If a stream with ``on_error="dead-letters"`` has returned the Dataset, and it is written
            unchanged, an invalid row becomes a dead letter instead.
        ConfigError: an argument is invalid, the schema's subject has a rule for encryption, or ``limit``
            could leave records unread that ``commit`` covers.
        UnknownTopic, NotRunning, ConnectionLost, RequestTimeout.
    """
    with importing("write_topic", "data"):
        from raftlog.data import topic_rejects
        from raftlog.data.sink import explicit_commit

    return topic_rejects.write_topic(
        ds,
        topic,
        value=value,
        schema=schema,
        key=key,
        key_schema=key_schema,
        partitioner=partitioner,
        partition=partition,
        headers=headers,
        timestamp=timestamp,
        null_timestamp=null_timestamp,
        semantics=semantics,
        commit=explicit_commit(commit, ds),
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
    on_error: OnError = "raise",
    record_columns: Sequence[str] | None = None,
    key_schema: KeySchema | None = None,
    **options: Any,
) -> DatasetStream:
    """Read topics continuously as a sequence of Datasets, starting at the group's committed offsets::

        for batch in raftlog.stream("orders", group="enrich"):
            raftlog.write_topic(
                batch.map_batches(enrich),
                "enriched",
                value="value",
                commit=("enrich", raftlog.offsets_of(batch)),
            )

    A batch that is written in this way is processed exactly once. With other sinks, processing is at least
    once: when the loop requests the next batch, the stream commits the previous one, provided that it and all
    its transformations have run to their end in this process. After a stop, a crash or an exception, the
    group's next stream resumes after the last committed batch.

    An idle stream only keeps one fetch request open at each leader. Ray Data would keep metrics, code and a
    log file for every batch, and fill the node within hours. Batches, and Datasets that are derived from
    them, therefore show no progress bars, log only warnings and errors, and do not appear on the dashboard's
    Ray Data page or in its per-dataset metrics. ``batch.stats()`` and the list of tasks still work. Other
    Datasets get no such treatment, so do not create one every second. raftlog logs a warning if a release of
    Ray has changed the private code that this needs, and if each batch starts new actors.

    Args:
        group: the consumer group whose offsets are used. It must have no members, and only one stream may use
            it at a time.
        start: where to start in partitions without committed offsets, as in :func:`read_topic`.
        max_rows: the approximate maximum number of offsets in a batch.
        max_bytes: the approximate maximum size of a batch after decoding into columns, estimated from
            samples.
        max_seconds: how long a batch that is not full waits for more records.
        until: pass "end" to stop after the records that are committed now, as :func:`read_topic` does. By
            default the stream continues until :meth:`~DatasetStream.stop` is called.
        on_error: as in :func:`read_topic`, or "dead-letters". With "dead-letters", records that do not match
            the schema are left out of the batch and go to the topic's dead-letter topic (``orders.dead``),
            with ``dead.*`` headers that give the reason. A record may be dead-lettered twice if the program
            dies. The same holds if a table is loaded again. Each batch is read one extra time to find these
            records.
        topics, columns, isolation, log, schema, record_columns, key_schema, options: as in
        :func:`read_topic`.

    Raises:
        ConfigError: raised by the iterator if the previous batch has neither run nor been committed. To skip
            a batch, call ``log.commit_offsets(group, raftlog.offsets_of(batch))``.
        StaleOffsets: raised by the iterator if another process has committed offsets for the group.
        DeserializationError: raised by the iterator if the schema has never fitted a record, and fits none of
            more than five in and around the next batch. That batch is not consumed.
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
