"""Implements ``write_topic``: topics as sinks of Ray Data.

::

    tasks      rows -> batches, as values in the object store           (may be retried or run twice)
    driver     when all batches are ready:
                 -> open the transactional id, which fences earlier drivers and aborts their transaction
                 -> check that the group's offsets have not changed since the read  (else StaleOffsets)
                 -> send the batches, add the offsets, commit                       (one decision)

Why this is exactly once:

- *One result per task.* A task writes nothing to the topic, so Ray may run it any number of times. The driver
  takes one result of each task and sends it once. The producer's sequence numbers remove duplicates of
  retried batches. If Ray has combined attempts that do not fit together, the Dataset is run again
  (``block_watch.py``).
- *All or nothing.* No record can be read until the commit is decided, and afterwards all of them can. If the
  driver dies before that, the transaction is aborted when it times out, or at the next write for the same
  group.
- *No input twice.* With ``commit=``, records and offsets are committed in one transaction. All writes for a
  group use one transactional id, so after a driver has opened it, no other driver can commit. Only then does
  the driver check that the group's offsets still equal the start of its input. If two drivers have read the
  same input, only one of them commits.

The transaction is open while batches are sent, not while they are computed, so readers of the topic do not
wait for computations. Sending may take up to 15 minutes, the longest transaction timeout that brokers allow.
Until they are sent, the batches are in Ray's object store, which spills to disk.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from types import EllipsisType
from typing import TYPE_CHECKING, Any, Final, Literal, TypeAlias, get_args

import ray
import ray.data
from ray.data.block import BlockAccessor
from ray.data.datasource import Datasink

from raftlog.api.extension import (
    ENDLESS_DELIVERY,
    LOOKUP_TIMEOUT_S,
    client_of,
    connect,
    identity_of,
    no_deadline,
    send_encoded,
    send_offsets,
    to_topic_partition,
    wait_for_markers,
)
from raftlog.data.block_watch import WATCH_KEY
from raftlog.data.encoding import ANY_PARTITION, REJECTED, encode, encode_table, rejections_in
from raftlog.data.group_tables import open_batches
from raftlog.data.groups import commit_offsets, committed_offsets, own_transactional_id, transactional_id
from raftlog.data.lineage import keep_nans_through_numpy, origin_of
from raftlog.data.ray_internals import limited_reads, using_private_api
from raftlog.data.read_note import note_of
from raftlog.data.run_settings import (
    all_or_nothing,
    check_rows_are_exact,
    materialize_exactly_once,
    materialized_watches,
)
from raftlog.data.source import TopicDatasource, offsets_of, sources_of
from raftlog.data.spans import Offsets
from raftlog.data.table_rows import Layout
from raftlog.data.typed import RecordPlace
from raftlog.data.write_result import WriteResult
from raftlog.errors import (
    CommitInDoubt,
    ConfigError,
    GroupNotEmpty,
    InvalidTopic,
    RaftlogError,
    StaleOffsets,
    TransactionAborted,
)
from raftlog.record.partitioner import PartitionerName
from raftlog.schemas.keys import Keys
from raftlog.schemas.schema_arguments import schema_of
from raftlog.util.names import validate_topic_name

if TYPE_CHECKING:
    import pyarrow as pa

    from raftlog.api.extension import Bootstrap, Identity, Log, Producer, TopicView
    from raftlog.schemas.schema_arguments import KeySchema, Schema
    from raftlog.schemas.value_schema import ValueSchema

logger = logging.getLogger("raftlog.data")

Commit: TypeAlias = tuple[str, Mapping[Any, int]]
"""A group, and the offsets up to which it has processed records."""

TIMEOUT_MS_MIN: Final = 60_000
TIMEOUT_MS_MAX: Final = 15 * 60_000
"""The longest transaction timeout that brokers allow."""
BYTES_PER_MS_MIN: Final = 4_000
"""The slowest expected send rate. The transaction timeout is long enough to send all data at this rate."""
DEFAULT_MESSAGE_BYTES_MAX: Final = 8 * 1024 * 1024
MARKERS_TIMEOUT_S: Final = 30.0
BLOCKS_AHEAD: Final = 3
"""The number of blocks that are prefetched from other nodes while a block is being sent."""


@no_deadline()
def write_topic(
    ds: ray.data.Dataset,
    topic: str,
    *,
    value: str | None = None,
    schema: Schema | None = None,
    key: str | None = None,
    partition: str | None = None,
    headers: str | None = None,
    timestamp: str | None = None,
    null_timestamp: Literal["now", "none"] = "now",
    semantics: Literal["exactly-once", "at-least-once"] = "exactly-once",
    commit: Commit | None = None,
    compression: str = "lz4",
    transaction_timeout_ms: int | None = None,
    log: Log | None = None,
    key_schema: KeySchema | None = None,
    partitioner: PartitionerName = "murmur2_random",
    on_rejected: Callable[[dict[RecordPlace, str]], None] | None = None,
) -> WriteResult:
    """Write a Dataset to a topic. See :func:`raftlog.write_topic`.

    Args:
        on_rejected: Is called before the commit, with the reason for each record whose row cannot be encoded.
            It must be given if the rows say which records they come from.
    """
    log = log or connect.connect()
    _check_layout_arguments(value, schema, null_timestamp=null_timestamp, partitioner=partitioner)

    keys = _key_encoding(key_schema, key, topic)
    value_schema = None if schema is None else _schema_for_writing(schema, topic)

    # NumPy turns nulls into NaN, and the write turns them back. Make the reads mark real NaNs, so that those
    # stay.
    keep_nans_through_numpy(ds)
    partition_count, bytes_max = _limits_of(log, topic)
    layout = Layout(
        topic,
        partitions=partition_count,
        bytes_max=bytes_max,
        value=value,
        key=key,
        partition=partition,
        compression=compression,
        headers=headers,
        timestamp=timestamp,
        null_is_no_time=null_timestamp == "none",
        schema=value_schema,
        keys=keys,
        origin=origin_of(ds),
        partitioner=partitioner,
    )

    if commit is not None:
        commit = check_commit(commit, ds)
        # Checking the group's offsets now only avoids wasted work. They are checked again before the commit.
        check_group_position(log, *commit)

    if semantics == "at-least-once":
        datasink = TopicDatasink(log.bootstrap, layout)
        with all_or_nothing(ds.context):
            ds.write_datasink(datasink)
        if on_rejected is not None:
            on_rejected(datasink.rejected)
        if commit is not None:
            commit_offsets(log, *commit)
    elif semantics == "exactly-once":
        blocks, size, watches = _encode_dataset(ds, layout)
        if on_rejected is not None:
            on_rejected(_rejections_of(blocks))
        # Even without rows, the group's offsets must be committed.
        if blocks or commit is not None:
            timeout_ms = transaction_timeout_ms or timeout_for(size)
            _send_all(log, layout, blocks, commit, timeout_ms, watches)
    else:
        raise ConfigError(
            f"semantics must be 'exactly-once' or 'at-least-once', got {semantics!r}: at-most-once is not "
            "possible, because Ray may run a task more than once"
        )
    return WriteResult(uncommitted_group=note_of(ds).group if commit is None else None)


def _check_layout_arguments(
    value: str | None, schema: Schema | None, *, null_timestamp: str, partitioner: str
) -> None:
    if null_timestamp not in ("now", "none"):
        raise ConfigError(f"null_timestamp must be 'now' or 'none', got {null_timestamp!r}")
    if partitioner not in get_args(PartitionerName):
        raise ConfigError(f"partitioner must be 'murmur2_random' or 'consistent_random', got {partitioner!r}")
    if (value is None) == (schema is None):
        raise ConfigError(
            "specify exactly one of value= (the column that holds the values) and schema= (to build "
            "values from several columns)"
        )


def _key_encoding(key_schema: KeySchema | None, key: str | None, topic: str) -> Keys | Literal["json"] | None:
    """Return how the key column is encoded: by a schema, as JSON, or with None as it is."""
    if key_schema is None:
        return None
    if key is None:
        raise ConfigError("key_schema= requires key=, the name of the key column")
    # The result is None for key_schema="json", which needs no schema.
    of_keys = _schema_for_writing(key_schema, topic, of_keys=True)
    return "json" if of_keys is None else Keys(of_keys)


def _schema_for_writing(given: Schema | KeySchema, topic: str, of_keys: bool = False) -> ValueSchema | None:
    """Resolve a schema, and raise ConfigError before any task runs if its values must not be written."""
    schema = schema_of(given, topic, of_keys)
    if schema is not None:
        schema.check_writable()
    return schema


def _limits_of(log: Log, topic: str) -> tuple[int, int]:
    """Return a topic's number of partitions and its maximum batch size."""
    runtime = client_of(log)
    view: TopicView = runtime.io.call(
        runtime.cluster.current_topic(validate_topic_name(topic), timeout=LOOKUP_TIMEOUT_S)
    )
    if view.internal:
        raise InvalidTopic(f"cannot write the Dataset: topic {topic!r} is internal: only brokers write to it")
    return len(view.partitions), int(view.config.get("max_message_bytes", DEFAULT_MESSAGE_BYTES_MAX))


# -- the transaction -----------------------------------------------------------------------------------------


def _encode_dataset(ds: ray.data.Dataset, layout: Layout) -> tuple[list[Any], int, list[Any]]:
    """Encode the Dataset in Ray tasks. Return references to the encoded blocks in order, their total size,
    and the watches under which their tasks ran.
    """
    encoding = ds.map_batches(
        partial(encode_table, layout=layout), batch_size=None, batch_format="pyarrow", zero_copy_batch=True
    )
    encoded = materialize_exactly_once(encoding, in_order=True)
    watches = [*materialized_watches(ds), encoded.context.get_config(WATCH_KEY)]

    with using_private_api("fetch the encoded blocks of a Dataset"):
        bundles = list(encoded.iter_internal_ref_bundles())
        refs = [ref for bundle in bundles for ref in bundle.block_refs]
        return refs, sum(bundle.size_bytes() for bundle in bundles), watches


def _rejections_of(blocks: list[Any]) -> dict[RecordPlace, str]:
    """Return the reason for each record whose row the tasks could not encode."""
    rejected: dict[RecordPlace, str] = {}
    for block in _fetched(blocks):
        for row, partition in enumerate(block.column("partition").to_pylist() if block.num_rows else ()):
            if partition == REJECTED:
                rejected |= rejections_in(block.column("batch")[row].as_py())
    return rejected


def timeout_for(size: int) -> int:
    """Return the timeout in ms for a transaction of ``size`` bytes.

    If this process dies during the transaction, ``read_committed`` consumers are blocked until the timeout
    expires.
    """
    return min(TIMEOUT_MS_MIN + size // BYTES_PER_MS_MIN, TIMEOUT_MS_MAX)


def _send_all(
    log: Log,
    layout: Layout,
    blocks: list[Any],
    commit: tuple[str, Offsets] | None,
    transaction_timeout_ms: int,
    watches: Sequence[Any] = (),
) -> None:
    """Send the encoded blocks to the topic in one transaction, and wait until consumers can read them.

    ``commit`` is a group and the offsets to commit with the records. ``watches`` detect rows that were lost
    or repeated when Ray retried the tasks that made the blocks.
    """
    id_context: AbstractContextManager[str]
    if commit is None:
        id_context = own_transactional_id()
    else:
        group, _ = commit
        # All writes for a group use the same transactional id, so opening the producer fences every earlier
        # writer.
        id_context = nullcontext(transactional_id(group))

    with (
        id_context as name,
        log.producer(
            transactional_id=name, transaction_timeout_ms=transaction_timeout_ms, **ENDLESS_DELIVERY
        ) as producer,
    ):
        send = partial(_send_in_transaction, log, producer, layout.topic, blocks, commit, watches)
        try:
            identity = send()
        except TransactionAborted as aborted:
            # The transaction may have timed out during a broker outage, so retry once. If the retry is
            # aborted too, let the error propagate, because the transaction timeout is probably too short for
            # this much data.
            logger.warning(
                "writing to %r again, because the transaction was aborted: %s", layout.topic, aborted
            )
            identity = send()
        _wait_for_markers(log, layout.topic, identity)


def _send_in_transaction(
    log: Log,
    producer: Producer,
    topic: str,
    blocks: list[Any],
    commit: tuple[str, Offsets] | None,
    watches: Sequence[Any],
) -> Identity:
    """Send the blocks, and the group's offsets if ``commit`` is given, in one transaction. Return the
    identity that the producer had in it, which the caller needs to wait for the commit markers.
    """
    if commit is not None:
        # Other writers of the group are fenced by now, so none of them can commit between this check and the
        # transaction.
        check_group_position(log, *commit)

    txn = producer.transaction()
    try:
        with txn:
            identity = identity_of(producer)
            for block in _fetched(blocks):
                _send_block(producer, topic, block)
            # If a node has died since the run, Ray has run tasks again to reconstruct their blocks.
            check_rows_are_exact(watches)
            if commit is not None:
                # If the rows are a stream's batch, also store the offset from which the group must see all
                # tombstones.
                tombstones = next((batch.tombstones for batch in open_batches(*commit)), None)
                send_offsets(log, producer, *commit, tombstones)
    except CommitInDoubt:
        # Retrying is safe: the coordinator gives a repeated commit the same result as the first.
        txn.commit()
    except TransactionAborted as aborted:
        # Raise the cause instead, because retrying the transaction would not help.
        if isinstance(aborted.__cause__, GroupNotEmpty):
            raise aborted.__cause__ from None
        raise
    return identity


def _fetched(blocks: list[Any]) -> Iterator[pa.Table]:
    for number, ref in enumerate(blocks):
        ray.wait(blocks[number : number + BLOCKS_AHEAD], timeout=0)  # Start prefetching the next blocks.
        yield ray.get(ref)


def _send_block(producer: Producer, topic: str, block: pa.Table) -> None:
    if not block.num_rows:
        return  # Skip the block without columns that Ray returns for a task without rows.
    rows = zip(
        block.column("partition").to_pylist(),
        block.column("records").to_pylist(),
        block.column("batch"),
        strict=True,
    )
    for partition, records, batch in rows:
        if partition == REJECTED:
            continue
        target = None if partition == ANY_PARTITION else partition
        # The view points into Ray's shared memory, so nothing is copied.
        encoded: Any = memoryview(batch.as_buffer())
        send_encoded(producer, topic, target, encoded, records)


def _wait_for_markers(log: Log, topic: str, identity: Identity) -> None:
    """Wait until all partitions have the commit marker, so that a caller can read what it has written."""
    try:
        wait_for_markers(log, topic, identity, MARKERS_TIMEOUT_S)
    except RaftlogError as error:
        logger.info(
            "the transaction on %r is committed, but not all partitions have the marker yet: %s", topic, error
        )


def check_group_position(log: Log, group: str, offsets: Offsets) -> None:
    """Raise StaleOffsets if the consumer group's committed offsets differ from the offsets at which the
    Dataset's input starts.
    """
    committed = committed_offsets(log, group, list(offsets))
    for name, end in offsets.items():
        position = committed.get(name)
        start = offsets.starts.get(name)
        if position is None or position == start:
            continue
        if start is not None or position > end:
            records = f"up to {end}" if start is None else f"{start} to {end}"
            raise StaleOffsets(
                f"cannot commit, because that would repeat or skip records: group {group!r} is at offset "
                f"{position} of {name.topic}[{name.partition}], but these are records {records}; "
                "read again from the group's committed offset"
            )


def explicit_commit(commit: Commit | EllipsisType | None, ds: ray.data.Dataset) -> Commit | None:
    """Return a write's ``commit``. Raise ConfigError if it was omitted for a group's rows."""
    if commit is not ...:
        return commit
    groups = [*(source.group for source in sources_of(ds)), note_of(ds).group]
    if (group := next(filter(None, groups), None)) is not None:
        raise ConfigError(
            f"the rows were read for group {group!r}, but the write has no commit=, so they could be written "
            "again",
            hint=f"to write each record once, pass commit=({group!r}, raftlog.offsets_of(dataset)). If a "
            "later step commits the offsets, pass commit=None",
        )
    return None


def check_commit(commit: Commit, ds: ray.data.Dataset) -> tuple[str, Offsets]:
    """Validate ``commit``, and return its group and offsets.

    If the offsets are a plain mapping, the start offsets and topic ids are taken from the Dataset.
    """
    if not isinstance(commit, tuple) or len(commit) != 2 or not isinstance(commit[1], Mapping):
        raise ConfigError(
            "commit must be a pair of a group name and offsets, such as ('billing', "
            f"raftlog.offsets_of(ds)), got {commit!r}"
        )
    group, offsets = commit
    ends = {to_topic_partition(place): offset for place, offset in offsets.items()}
    _check_no_limit(ds, ends)

    try:
        read = offsets_of(ds)
    # The Dataset does not read a topic, or is materialized, so it cannot supply the start offsets.
    except ConfigError:
        read = Offsets()
    given = Offsets(ends, getattr(offsets, "starts", {}), getattr(offsets, "topic_ids", {}))
    return group, Offsets(ends, read.starts | given.starts, read.topic_ids | given.topic_ids)


def _check_no_limit(ds: ray.data.Dataset, ends: Mapping[Any, int]) -> None:
    """Raise ConfigError if ``limit`` may stop the read before the offsets that are to be committed."""
    for source, rows_max in limited_reads(ds):
        if not isinstance(source, TopicDatasource):
            continue
        starts = source.offsets.starts
        records = sum(end - starts[name] for name, end in source.offsets.items())
        if records > rows_max and any(ends.get(name, 0) > start for name, start in starts.items()):
            raise ConfigError(
                "cannot commit the offsets of a Dataset with limit(), because the records after the limit "
                "would be skipped without ever being read",
                hint="to process fewer records at a time, use raftlog.stream(max_rows=…) or "
                "read_topic(end=…); to discard the other records on purpose, write "
                "ds.limit(…).materialize()",
            )


# -- at least once -------------------------------------------------------------------------------------------


class TopicDatasink(Datasink[dict[RecordPlace, str]]):
    """The at-least-once sink, in which each task writes to the topic directly.

    If a task fails, the records that it has written remain, and its retry writes them again.

    Args:
        bootstrap: The details for connecting to the cluster.
        layout: Describes how columns become records.

    Attributes:
        rejected: After the write, the reason for each record whose row could not be encoded.
    """

    def __init__(self, bootstrap: Bootstrap, layout: Layout) -> None:
        self._bootstrap = bootstrap
        self._layout = layout
        self.rejected: dict[RecordPlace, str] = {}

    def write(self, blocks: Iterable[Any], ctx: Any) -> dict[RecordPlace, str]:
        """Write the blocks of one task, and return the reason for each record that it has rejected."""
        rejected: dict[RecordPlace, str] = {}
        with connect.log_of(self._bootstrap).producer(**ENDLESS_DELIVERY) as producer:
            for block in blocks:
                accessor = BlockAccessor.for_block(block)
                if not accessor.num_rows():
                    continue
                for partition, records, encoded in encode(accessor.to_arrow(), self._layout):
                    if partition == REJECTED:
                        rejected |= rejections_in(encoded)
                        continue
                    target = None if partition == ANY_PARTITION else partition
                    send_encoded(producer, self._layout.topic, target, encoded, records)
        return rejected

    def on_write_complete(self, write_result: Any) -> None:
        """Collect the rejected records of all tasks."""
        for rejected in filter(None, write_result.write_returns):
            self.rejected |= rejected
