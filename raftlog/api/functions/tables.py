"""The public functions that write Ray Datasets to Iceberg, Delta Lake and Parquet tables."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from types import EllipsisType
from typing import TYPE_CHECKING, Any, Literal

from raftlog.util.extras import importing
from raftlog.util.units import Span

if TYPE_CHECKING:
    from ray.data import Dataset

    from raftlog.api.log import Log
    from raftlog.data.sink import Commit
    from raftlog.data.tables.accepting import Accept
    from raftlog.data.tables.iceberg import AnyCatalog
    from raftlog.data.write_result import WriteResult
    from raftlog.schemas.schema_arguments import ArrowSchema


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
    keep_history: Span | None = None,
    accept: Accept = (),
    commit: Commit | EllipsisType | None = ...,
    log: Log | None = None,
    **options: Any,
) -> WriteResult:
    """Run a Dataset and append all its rows to an Iceberg table in one snapshot::

        for orders in raftlog.stream("orders", group="lake", max_seconds=60):
            raftlog.write_iceberg(
                orders.map_batches(parse),
                "shop.orders",
                catalog=catalog,
                commit=("lake", raftlog.offsets_of(orders)),
            )

    The snapshot also stores the offsets of ``commit``, and the pipeline resumes from the offsets in the
    *table*. Each record therefore appears in the table exactly once, whichever process crashes. The group's
    own committed offsets only mirror those in the table. Columns that the table lacks are added to it.

    **Names.** A value's field keeps its name, and the record's own timestamp goes to ``_timestamp``. If the
    table already stores that in ``timestamp``, a field of that name goes to ``value_timestamp``. With
    ``schema="json"``, a name that the format does not allow gets a checksum, as in ``accept__b320ed34``. That
    applies to an empty name and to one that differs from another only in case. In Iceberg, it also applies to
    the path of a nested field and to the name of a partition field. If an Iceberg table already has names
    that differ only in case, Spark cannot filter it, and the write logs the call that renames one.

    **Siblings.** The sibling of a nested field is in the same struct, and a ``__text`` column holds values
    other than strings as JSON text. Siblings are recognized by name, so a field ``status__text`` may also get
    the values that do not fit ``status``. Once a struct has 2,000 fields, an object with a further name goes
    to its sibling.

    **Debezium.** Events may be wrapped in ``payload``. A delete event takes its key from ``before``, or from
    the record's key if that is null and the topic is read with ``key_schema``. Every upsert handles
    Debezium's default placeholder for unchanged values, so the connector may unwrap its events. Erased values
    cannot be reported in such rows, or in very long ``numeric`` and ``varbit`` values. Values are stored as
    the connector has encoded them: a date is a number of days, and a decimal is Base64 text unless you set
    ``decimal.handling.mode``.

    **Iceberg.** A column with durations, or with an empty name in an explicit schema, raises ConfigError.
    pyiceberg 0.12 reads a null list or map of structs back as an empty one. Unless they are set, the write
    turns on the table properties ``commit.manifest-merge.enabled`` and
    ``write.metadata.delete-after-commit.enabled``, so the table keeps its last 100 metadata files. If another
    program has expired the pipeline's last snapshot and 100 other commits have followed, a rollback can only
    be detected by the number of rows: with fewer rows than after that snapshot, the write raises ConfigError,
    and otherwise it continues with a warning.

    Args:
        ds: the Dataset. If it starts at the group's committed offsets and the table has different offsets, it
            is read from the table's offsets instead.
        table: the table's name including its namespace, such as "shop.orders".
        catalog: a pyiceberg catalog, the properties of a catalog, or a catalog's name in pyiceberg's
            configuration. Defaults to pyiceberg's default catalog.
        branch: the branch to commit to. If it does not exist, it is created from the main branch. Each branch
            has its own offsets, which ``main`` takes over if you move it to a snapshot of the branch.
        create: create the table if it does not exist. Pass a schema to define its columns, or True to infer
            them from the first rows.
        partition_by: how to partition a table that ``create`` creates: column names, or transforms such as
            "year(at)", "month(at)", "day(at)", "hour(at)", "bucket(16, id)" and "truncate(4, name)".
        key: the key columns for upserts. The last row of each key replaces the table's rows with that key. A
            tombstone's record key is compared with a single key column as a whole, or field by field with
            ``key_schema``.
        delete: with ``key``, the boolean column that marks the rows which delete their key. Pass None to
            disable deletes. If a transformation drops the column, the write raises ConfigError.
        changes: with ``key``, pass "debezium" if the rows are Debezium events with ``op``, ``before`` and
            ``after``.
        keep_history: delete the snapshots that are older than this duration, such as "1h", and the files that
            only they use. The table's rows stay. Without it, every write is a little slower than the last,
            unless something else maintains the table. One write expires at most 500 snapshots.
        accept: one or a list of the problems that the write accepts, instead of raising an error before it
            commits. "siblings": a JSON value that does not fit its inferred column goes to a new sibling
            column, or a number becomes a string. "missing-keys": upserted records have no key, and their
            topic has several partitions. "unmatched-keys": a record's key differs from its key column.
            "debezium-nulls": an update's null may stand for an unchanged large value. "missed-tombstones":
            compaction has removed unread tombstones. "late-start": a new table lacks records that its group
            has passed. "empty-structs": a column is omitted because its values have no fields.
        commit: a pair (group, offsets) that identifies the pipeline and says how far it has read. With None,
            every call appends its rows and no offsets are tracked. For rows that were read with ``group``,
            this argument is required.
        log: the cluster. Defaults to the one that :func:`connect` finds.
        options: Ray's ``concurrency`` and ``ray_remote_args`` for the write tasks.

    Raises:
        StaleOffsets: the table's offsets differ from the Dataset's start offsets, because another program is
            writing for the same group. Nothing was written.
        OffsetOutOfRange: the topic no longer has the records or tombstones that the table needs next. The
            hint says how to continue.
        TransactionAborted: the table was recreated or repartitioned during the write, or Ray's retries have
            lost or repeated rows (docs/process/ray-data.md). Nothing was written.
        CommitInDoubt: the catalog has not responded for minutes. The next run finds out whether the commit
            succeeded.
        InvalidRecord: a value does not match the type of its column, or the rows have a problem that
            ``accept`` does not name. Nothing was written.
        Busy: for minutes, every attempt conflicted with another writer's commit. Nothing was written.
        ConfigError, ConnectionLost, NotRunning, RequestTimeout.
    """
    with importing("write_iceberg", "data,tables"):
        from raftlog.data.sink import explicit_commit
        from raftlog.data.tables import iceberg_files
        from raftlog.data.tables.accepting import parse_accept
        from raftlog.data.tables.changes import parse_key_options
        from raftlog.data.tables.creation import parse_creation_options
        from raftlog.data.tables.history import parse_keep_history

    creation = parse_creation_options(create, partition_by)
    keyed = parse_key_options(key, delete, changes)
    keep_s = parse_keep_history(keep_history)
    return iceberg_files.write_iceberg(
        ds,
        table,
        catalog=catalog,
        branch=branch,
        creation=creation,
        keyed=keyed,
        keep_history_s=keep_s,
        accepted=parse_accept(accept),
        commit=explicit_commit(commit, ds),
        log=log,
        options=options,
    )


def write_delta(
    ds: Dataset,
    table: str | os.PathLike[str],
    *,
    storage_options: Mapping[str, str] | None = None,
    create: bool | ArrowSchema = False,
    partition_by: str | Sequence[str] = (),
    key: str | Sequence[str] | None = None,
    delete: str | None = "_tombstone",
    changes: Literal["rows", "debezium"] = "rows",
    keep_history: Span | None = None,
    accept: Accept = (),
    commit: Commit | EllipsisType | None = ...,
    log: Log | None = None,
    **options: Any,
) -> WriteResult:
    """Run a Dataset and append all its rows to a Delta table in one commit, like :func:`write_iceberg`.

    The offsets are stored as the versions of the table's application transactions.

    A column raises ConfigError if it holds durations, times of day or decimals of more than 38 digits, or if
    names in an explicit schema differ only in case. With ``key``, so does a new field in the structs of a
    map. With ``schema="json"``, such a map goes to the column's ``__text`` sibling. Delta reads an empty
    string in a partition column as null. A binary partition column must hold valid UTF-8, and rules out
    ``key``.

    Args:
        ds: the Dataset.
        table: the table's folder, or its URL such as ``s3://bucket/orders``.
        storage_options: options that are passed to deltalake, such as credentials.
            ``AWS_S3_ALLOW_UNSAFE_RENAME`` is not supported.
        partition_by: the partition columns of a table that ``create`` creates.
        keep_history: delete the versions that are older than this duration, such as "1h", and merge small
            data files. The table's rows stay. This sets the table properties ``delta.logRetentionDuration``
            and ``delta.deletedFileRetentionDuration``, which apply to all writers, and remain without this
            argument.
        create, key, delete, changes, accept, commit, log, options: as in :func:`write_iceberg`.

    Raises:
        As :func:`write_iceberg`.
    """
    with importing("write_delta", "data,tables"):
        from raftlog.data.sink import explicit_commit
        from raftlog.data.tables import delta_files
        from raftlog.data.tables.accepting import parse_accept
        from raftlog.data.tables.changes import parse_key_options
        from raftlog.data.tables.creation import parse_creation_options
        from raftlog.data.tables.history import parse_keep_history

    creation = parse_creation_options(create, partition_by)
    keyed = parse_key_options(key, delete, changes)
    keep_s = parse_keep_history(keep_history)
    uri = os.fspath(table)
    return delta_files.write_delta(
        ds,
        uri,
        storage_options=storage_options,
        creation=creation,
        keyed=keyed,
        keep_history_s=keep_s,
        accepted=parse_accept(accept),
        commit=explicit_commit(commit, ds),
        log=log,
        options=options,
    )


def write_parquet(
    ds: Dataset,
    folder: str | os.PathLike[str],
    *,
    create: ArrowSchema | None = None,
    accept: Accept = (),
    commit: Commit | EllipsisType | None = ...,
    log: Log | None = None,
    **options: Any,
) -> WriteResult:
    """Run a Dataset and add its rows to a folder as Parquet files, in one atomic commit like
    :func:`write_iceberg`.

    :func:`parquet_files` lists the committed files. During a write, and from a crash until the pipeline's
    next commit, the folder also contains uncommitted files. They remain if the write had no ``commit``, or if
    the next run starts at other offsets, for example because the topic has new partitions.

    Args:
        ds: the Dataset.
        folder: a path that every node can access, or a URL such as ``s3://bucket/orders``. A URL requires the
            ``archive`` extra, and credentials in each node's environment.
        create: the initial columns for a folder that has no files yet. A column keeps its first type.
        accept, commit, log, options: as in :func:`write_iceberg`.

    Raises:
        StaleOffsets, CommitInDoubt, Busy: as in :func:`write_iceberg`.
        InvalidRecord: a value does not match the type that its column has in earlier files.
        ArchiveUnavailable, ArchiveRefused: the files cannot be uploaded to the object store. Nothing was
            written.
        ConfigError, ConnectionLost, NotRunning, RequestTimeout.
    """
    with importing("write_parquet", "data"):
        from raftlog.data.sink import explicit_commit
        from raftlog.data.tables import parquet_files as files
        from raftlog.data.tables.accepting import parse_accept

    return files.write_parquet(
        ds,
        os.fspath(folder),
        create=create,
        accepted=parse_accept(accept),
        commit=explicit_commit(commit, ds),
        log=log,
        **options,
    )


def parquet_files(folder: str | os.PathLike[str]) -> list[str]:
    """Return the paths or URLs of the files that :func:`write_parquet` has committed to a folder.

    Together, the files contain each record exactly once. Pass them to ``ray.data.read_parquet``, for example.

    Raises:
        ConfigError, ConnectionLost, ArchiveRefused: the folder cannot be read.
    """
    with importing("parquet_files", "data"):
        from raftlog.data.tables import parquet

    return parquet.parquet_files(os.fspath(folder))
