"""Implements ``write_topic``: topics as sinks of Ray Data.

::

    tasks      rows -> batches, as values in the object store           (may be retried or run twice)
    driver     when all batches are there:
                 -> open the transactional id, which fences earlier drivers and aborts their transaction
                 -> check that the group's offsets have not changed since the read  (else StaleOffsets)
                 -> send the batches, add the offsets, commit                       (one decision)

Why this is exactly once:

- *One result per task.* A task writes nothing to the topic. Ray may run it as often as it likes: the driver
  takes one result of each task and sends it once. The producer's sequence numbers remove duplicates of
  retried batches.
- *All or nothing.* No record can be read until the commit is decided, and afterwards all of them can. If the
  driver dies before that, the transaction is aborted when it times out, or at the next write for the same
  group.
- *No input twice.* With ``commit=``, records and offsets are committed in one transaction. All writes for a
  group use one transactional id, so after a driver has opened it no other can commit. Only then it checks
  that the group's offsets are still those where its input begins. So of two drivers that have read the same
  input, only one commits.

The transaction is open while batches are sent, not while they are computed, so readers of the topic do not
wait for computations. Sending may take 15 minutes, the longest transaction timeout that brokers allow. Until
then the batches are in Ray's object store, which spills to disk.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Iterable, Iterator, Mapping
from contextlib import nullcontext
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Literal, TypeAlias

import ray
import ray.data
from ray.data.block import BlockAccessor
from ray.data.datasource import Datasink

from raftlog.client.extension import (
    LOOKUP_TIMEOUT_S,
    client_of,
    connect,
    identity_of,
    place_of,
    send_encoded,
    send_offsets,
    wait_for_markers,
)
from raftlog.data.encoding import ANY_PARTITION, Layout, encode, encode_table
from raftlog.data.groups import committed_offsets, own_transactional_id, transactional_id
from raftlog.data.lineage import origin_of
from raftlog.data.source import offsets_of
from raftlog.data.spans import Offsets
from raftlog.errors import (
    CommitInDoubt,
    ConfigError,
    GroupNotEmpty,
    InvalidTopic,
    RaftlogError,
    StaleOffsets,
    TransactionAborted,
)
from raftlog.names import validate_topic_name
from raftlog.schemas.given import schema_of
from raftlog.schemas.keys import Keys

if TYPE_CHECKING:
    import pyarrow as pa

    from raftlog import Log, Producer
    from raftlog.client.extension import Bootstrap, Identity, TopicView
    from raftlog.schemas.given import KeySchema, Schema

logger = logging.getLogger("raftlog.data")

Commit: TypeAlias = tuple[str, Mapping[Any, int]]
"""A group, and the offsets up to which it has processed records."""

TIMEOUT_MS_MIN: Final = 60_000
TIMEOUT_MS_MAX: Final = 15 * 60_000
"""The longest timeout that brokers allow."""
BYTES_PER_MS_MIN: Final = 4_000
"""The lowest rate at which a transaction can send its batches before it times out."""
DEFAULT_MESSAGE_BYTES_MAX: Final = 8 * 1024 * 1024
MARKERS_TIMEOUT_S: Final = 30.0
BLOCKS_AHEAD: Final = 3
"""Blocks that are fetched from other nodes while one is sent."""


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
) -> None:
    """See :func:`raftlog.write_topic`."""
    log = log or connect.connect()
    if null_timestamp not in ("now", "none"):
        raise ConfigError(f"null_timestamp={null_timestamp!r} is neither 'now' nor 'none'")
    if (value is None) == (schema is None):
        raise ConfigError("either value= names the column of values, or schema= says which columns they are")
    keys: Keys | Literal["json"] | None = None
    if key_schema is not None:
        if key is None:
            raise ConfigError("key_schema= says what the keys are, and key= has to name their column")
        of_keys = schema_of(key_schema, topic, of_keys=True)
        keys = "json" if of_keys is None else Keys(of_keys)
    layout = Layout(
        topic,
        *_limits_of(log, topic),
        value,
        key,
        partition,
        compression,
        headers,
        timestamp,
        null_timestamp == "none",
        None if schema is None else schema_of(schema, topic),
        keys,
        origin_of(ds),
    )
    if commit is not None:
        commit = check_commit(commit, ds)
        check_group_position(
            log, *commit
        )  # checked again before the commit; this check only avoids useless work
    if semantics == "at-least-once":
        with all_or_nothing(ds.context):
            ds.write_datasink(TopicDatasink(log.bootstrap, layout))
        if commit is not None:
            log.commit_offsets(*commit)
    elif semantics == "exactly-once":
        blocks, size = _encode_dataset(ds, layout)
        if blocks or commit is not None:
            _send_all(log, layout, blocks, commit, transaction_timeout_ms or timeout_for(size))
    else:
        raise ConfigError(
            f"semantics={semantics!r}: a Dataset is written 'exactly-once' or 'at-least-once', because Ray "
            "may run a task more than once"
        )


def _limits_of(log: Log, topic: str) -> tuple[int, int]:
    """The number of partitions of a topic, and the maximum size of its batches."""
    runtime = client_of(log)
    view: TopicView = runtime.io.call(
        runtime.cluster.topic(validate_topic_name(topic), timeout=LOOKUP_TIMEOUT_S)
    )
    if view.internal:
        raise InvalidTopic(f"topic {topic!r} is internal: only brokers write to it")
    return len(view.partitions), int(view.config.get("max_message_bytes", DEFAULT_MESSAGE_BYTES_MAX))


# -- the transaction -----------------------------------------------------------------------------------------


def _encode_dataset(ds: ray.data.Dataset, layout: Layout) -> tuple[list[Any], int]:
    """Encode the Dataset in tasks. Returns references to the encoded blocks, in order, and their total
    size."""
    encoding = ds.map_batches(
        partial(encode_table, layout=layout), batch_size=None, batch_format="pyarrow", zero_copy_batch=True
    )
    with (
        _temporary_option(encoding.context.execution_options, "preserve_order", True),
        all_or_nothing(encoding.context),
    ):
        made = encoding.materialize()
    bundles = list(made.iter_internal_ref_bundles())
    refs = [ref for bundle in bundles for ref in bundle.block_refs]
    return refs, sum(bundle.size_bytes() for bundle in bundles)


def timeout_for(size: int) -> int:
    """The timeout in ms for a transaction of this size. If this process dies, readers wait this long."""
    return min(TIMEOUT_MS_MIN + size // BYTES_PER_MS_MIN, TIMEOUT_MS_MAX)


@contextlib.contextmanager
def _temporary_option(options: Any, name: str, value: object) -> Iterator[None]:
    """Set an option of Ray within a block."""
    before = getattr(options, name)
    setattr(options, name, value)
    try:
        yield
    finally:
        setattr(options, name, before)


def _send_all(
    log: Log,
    layout: Layout,
    blocks: list[Any],
    commit: tuple[str, Offsets] | None,
    transaction_timeout_ms: int,
) -> None:
    with (
        own_transactional_id() if commit is None else nullcontext(transactional_id(commit[0])) as name,
        log.producer(transactional_id=name, transaction_timeout_ms=transaction_timeout_ms) as producer,
    ):
        if commit is not None:
            check_group_position(log, *commit)
        txn = producer.transaction()
        try:
            with txn:
                identity = identity_of(producer)
                for block in _fetched(blocks):
                    _send_block(producer, layout.topic, block)
                if commit is not None:
                    send_offsets(log, producer, *commit)
        except CommitInDoubt:
            txn.commit()  # the coordinator answers a repeated commit like the first one
        except TransactionAborted as aborted:
            if isinstance(aborted.__cause__, GroupNotEmpty):  # another attempt would not help
                raise aborted.__cause__ from None
            raise
        _wait_for_markers(log, layout.topic, identity)


def _fetched(blocks: list[Any]) -> Iterator[pa.Table]:
    for number, ref in enumerate(blocks):
        ray.wait(blocks[number : number + BLOCKS_AHEAD], timeout=0)  # starts fetching them
        yield ray.get(ref)
        blocks[number] = None  # releases a block that was sent


def _send_block(producer: Producer, topic: str, block: pa.Table) -> None:
    if not block.num_rows:
        return  # Ray returns a block without columns for a task without rows
    rows = zip(
        block.column("partition").to_pylist(),
        block.column("records").to_pylist(),
        block.column("batch"),
        strict=True,
    )
    for partition, records, batch in rows:
        where = None if partition == ANY_PARTITION else partition
        encoded: Any = memoryview(batch.as_buffer())  # in Ray's shared memory, without a copy
        send_encoded(producer, topic, where, encoded, records)


def _wait_for_markers(log: Log, topic: str, identity: Identity) -> None:
    """Wait until all partitions have the commit marker, so that a caller can read what it has written."""
    try:
        wait_for_markers(log, topic, identity, MARKERS_TIMEOUT_S)
    except RaftlogError as error:
        logger.info(
            "the transaction on %r is committed, but not all partitions have the marker yet: %s", topic, error
        )


def check_group_position(log: Log, group: str, offsets: Offsets) -> None:
    """Raise StaleOffsets unless the group's committed offsets are those where these records begin, or it has
    none."""
    committed = committed_offsets(log, group, list(offsets))
    for name, end in offsets.items():
        position = committed.get(name)
        start = offsets.starts.get(name)
        if position is None or position == start:
            continue
        if start is not None or position > end:
            raise StaleOffsets(
                f"group {group!r} is at offset {position} of {name.topic}[{name.partition}], but these are "
                f"records {start} to {end}"
            )


def check_commit(commit: Commit, ds: ray.data.Dataset) -> tuple[str, Offsets]:
    """Check ``commit``. If its offsets are a plain mapping without starts, take those of the Dataset."""
    if not isinstance(commit, tuple) or len(commit) != 2 or not isinstance(commit[1], Mapping):
        raise ConfigError(f"commit must be a pair of a group and offsets (see offsets_of), not {commit!r}")
    group, offsets = commit
    ends = {place_of(place): offset for place, offset in offsets.items()}
    try:
        read = offsets_of(ds)
    except ConfigError:  # the Dataset does not read a topic, or is materialized
        read = Offsets()
    given = Offsets(ends, getattr(offsets, "starts", {}), getattr(offsets, "topic_ids", {}))
    return group, Offsets(ends, read.starts | given.starts, read.topic_ids | given.topic_ids)


# -- at least once -------------------------------------------------------------------------------------------


class TopicDatasink(Datasink[int]):
    """Lets tasks write to the topic themselves. If a task fails, its records stay, and its next attempt
    writes them again.

    Args:
        bootstrap: the cluster.
        layout: the columns of which records are made.
    """

    def __init__(self, bootstrap: Bootstrap, layout: Layout) -> None:
        self._bootstrap = bootstrap
        self._layout = layout

    def write(self, blocks: Iterable[Any], ctx: Any) -> int:
        """Write the blocks of a task. Returns the number of records."""
        written = 0
        with connect.log_of(self._bootstrap).producer() as producer:
            for block in blocks:
                accessor = BlockAccessor.for_block(block)
                if not accessor.num_rows():
                    continue
                for partition, records, encoded in encode(accessor.to_arrow(), self._layout):
                    where = None if partition == ANY_PARTITION else partition
                    send_encoded(producer, self._layout.topic, where, encoded, records)
                    written += records
        return written


@contextlib.contextmanager
def all_or_nothing(context: Any) -> Iterator[None]:
    """Run a Dataset of this context so that it fails if one block does, whatever ``max_errored_blocks`` says:
    its offsets cover all rows. Errors of raftlog from tasks are raised as they are."""
    with (
        _temporary_option(context, "max_errored_blocks", 0),
        _temporary_option(context, "raise_original_map_exception", True),
        _unwrap_ray_errors(),
    ):
        yield


@contextlib.contextmanager
def _unwrap_ray_errors() -> Iterator[None]:
    """Raise errors of raftlog from tasks as they are, not wrapped in Ray's errors."""
    try:
        yield
    except ray.exceptions.RayError as error:
        cause: BaseException | None = error
        # Ray's errors are also of the class of their cause, and their text is a traceback
        while isinstance(cause, ray.exceptions.RayError) or not isinstance(cause, RaftlogError | None):
            cause = getattr(cause, "cause", None) or cause.__cause__
        if cause is None:
            raise
        raise cause from error
