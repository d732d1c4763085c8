"""Handles a mirror's destination topic: creates it, finds out what it already has, and encodes records for
it.
"""

import asyncio
from collections.abc import Sequence
from contextlib import closing
from typing import Final, NamedTuple

from raftlog.client.admin.kept_offsets import keep_offsets
from raftlog.client.admin.topics import Admin
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.metadata_cache import PartitionView
from raftlog.client.consumer.assigned_partition import is_hidden
from raftlog.client.consumer.group_membership import Membership
from raftlog.client.consumer.mirrors import fetch_notes
from raftlog.client.consumer.offsets import LOOKUP_TIMEOUT_S, OffsetFinder
from raftlog.client.producer.accumulator import RECORD_OVERHEAD
from raftlog.client.producer.headers import size_of
from raftlog.client.producer.routes import EncodedBatch, Route
from raftlog.client.work.dead_letters import exists
from raftlog.errors import ConfigError, InvalidRecord, PermissionDenied, RaftlogError, RecordTooLarge
from raftlog.model.mirror_notes import (
    MIRROR_HEADER,
    KafkaPosition,
    Note,
    decode_note,
    mirror_group,
    position_after,
)
from raftlog.net.rpc_records import OFFSET_EARLIEST, OFFSET_LATEST, READ_UNCOMMITTED
from raftlog.processing.mirror.arguments import Mirror
from raftlog.processing.mirror.kafka_client import KafkaClient, KafkaRecord
from raftlog.record.batch import BatchHeader, Compression
from raftlog.record.codec import BatchBuilder, decode_batch
from raftlog.record.frame import FRAME_HEADER_BYTES, FrameKind, iter_frames
from raftlog.util.commands import shell_command

_SETTINGS_BY_POLICY: Final = {
    "delete": ("retention.ms", "retention.bytes", "segment.ms"),
    "compact": (
        "delete.retention.ms",
        "min.compaction.lag.ms",
        "max.compaction.lag.ms",
        "min.cleanable.dirty.ratio",
        "segment.ms",
    ),
}
"""The settings that decide when records are erased, which a new topic takes from Kafka's."""
_TAIL_OFFSETS: Final = 16
"""The search for the last mirrored record begins this many offsets before the partition's end."""
_TRANSACTION_POLL_S: Final = 0.25
_CLOCK_SKEW_MS: Final = 60_000


async def prepare_destination(cluster: ClusterClient, mirror: Mirror) -> None:
    """Create the mirror's consumer group and, if it is missing, the destination topic.

    A new topic gets the partition count and the retention settings of the topic in Kafka.
    """
    if isinstance(mirror.start, int) and mirror.start > cluster.runtime.wall_ms() + _CLOCK_SKEW_MS:
        raise ConfigError(
            f"start must not be in the future, got {mirror.start} milliseconds since the epoch",
            # After accept=, only a time says where to continue, so "latest" would copy the history again.
            hint="pass an earlier time" if mirror.accept else "pass start='latest' to copy only new records",
        )

    # ``shape`` becomes the partition count and the settings for a new topic. It stays None if the topic
    # exists.
    shape = None
    # ``mirror()`` creates a client for Kafka, which connects only when it is used. Creating it even if the
    # topic exists reports a missing confluent-kafka package at once.
    with closing(mirror()) as kafka:
        if not await exists(cluster, mirror.topic):
            shape = await _partitions_and_config_of_source(kafka, mirror, cluster.name)
    if shape is None and mirror.start == "latest":
        await _check_positions_are_known(cluster, mirror.topic)

    # Create the mirror's consumer group before its topic, because a join recognizes a mirrored topic by that
    # group. A join that saw the new, empty topic without the group would not wait for the mirror, and would
    # start with an empty table.
    await keep_offsets(cluster, mirror_group(mirror.topic))
    if shape is not None:
        partitions, config = shape
        await Admin(cluster).create_topic(mirror.topic, partitions, config=config, exist_ok=True)


async def _check_positions_are_known(cluster: ClusterClient, name: str) -> None:
    """Raise if the topic was mirrored before, but its group has lost the position of a partition.

    A partition without mirrored records has its position only in the group. If the group was deleted or
    reset, start="latest" would apply again there, and skip what Kafka has received in the meantime.
    """
    topic = await cluster.current_topic(name, timeout=LOOKUP_TIMEOUT_S)
    finder = OffsetFinder(cluster)
    # Look up the end offsets before the group's positions. In the other order, another worker that is just
    # starting could commit its first records between the two lookups. We would then see records but no
    # positions, and wrongly conclude that the positions were lost.
    views = list(topic.partitions)
    ends = await finder.find_each(views, OFFSET_LATEST)
    # The group still has the mirror's progress notes, so it has lost nothing.
    if await fetch_notes(cluster, topic, includes_inherited=True):
        return

    without_copies = []
    for view, end in zip(views, ends, strict=True):
        first = await finder.find(view, OFFSET_EARLIEST)
        if await _find_last_copy(finder, view, first, end) is None:
            without_copies.append(view)
    # If no partition has a mirrored record, this is the first run. If all have one, each continues after it.
    if 0 < len(without_copies) < len(views):
        raise ConfigError(
            f"start='latest' could skip records: group {mirror_group(name)} was deleted or reset, and "
            f"{without_copies[0]} has no mirrored record after which to continue",
            hint="pass the time at which the mirror last ran as start=; it applies only to such partitions",
        )


async def _partitions_and_config_of_source(
    kafka: KafkaClient, mirror: Mirror, cluster: str
) -> tuple[int, dict[str, str]]:
    """Return the number of partitions of Kafka's topic, and its settings for cleanup and retention."""
    partitions = (await kafka.describe()).partitions
    try:
        settings = await kafka.topic_settings()
    except PermissionDenied:
        create = shell_command("raftlog topics create", mirror.topic, partitions=partitions, cluster=cluster)
        raise PermissionDenied(
            f"cannot create topic {mirror.topic!r}, because Kafka denies access to the settings of "
            f"{mirror.source!r}",
            hint=f"run {create} with the retention that you need, or give Kafka's user the permission "
            "DescribeConfigs on the topic",
        ) from None

    policy = settings.get("cleanup.policy", "delete")
    names = [
        name for kind, policy_names in _SETTINGS_BY_POLICY.items() if kind in policy for name in policy_names
    ]
    config = {name: settings[name] for name in ("cleanup.policy", *names) if name in settings}
    # Kafka treats any negative limit as "no limit", whereas raftlog accepts only -1.
    return partitions, {name: "-1" if value.startswith("-") else value for name, value in config.items()}


# -- what has been copied ------------------------------------------------------------------------------------


class StoredProgress(NamedTuple):
    """The progress of one mirrored partition, as stored in the destination topic and the mirror's group."""

    end: int
    """The partition's end offset in the destination."""
    note: Note | None
    """The progress that the mirror last committed to its group, or None. If the destination topic was
    restored from the archive, this progress may refer to the topic from before the restore.
    """
    last_copy: KafkaPosition | None
    """The position in Kafka that follows the last record copied to this partition. The value is None if the
    partition has no copied record beyond the committed offset.
    """
    start_partitions: int | None
    """The number of partitions that Kafka's topic had when copying began, or None if that is not recorded."""


async def load_stored(cluster: ClusterClient, member: Membership, view: PartitionView) -> StoredProgress:
    """Find out how far a partition that the group has just assigned to this member has been copied."""
    # Fetch the committed offset first, because this request waits until the partition's previous owner has
    # finished its transaction. The end offset, which is fetched below, then includes that transaction's
    # records.
    row = (await member.committed([view])).get(view)
    finder = OffsetFinder(cluster)
    end = await OffsetFinder(cluster, READ_UNCOMMITTED).find(view, OFFSET_LATEST)

    # Wait until no open transaction remains below ``end``. A transaction that a dead worker left open hides
    # all later committed records until it times out, and the search below would miss those records.
    while await finder.find(view, OFFSET_LATEST) < end:  # noqa: ASYNC110  only the broker knows when
        await asyncio.sleep(_TRANSACTION_POLL_S)

    first = await finder.find(view, OFFSET_EARLIEST)
    # If the group's progress note belongs to this very topic, it covers all copies below the committed
    # offset.
    if row is not None and decode_note(row.metadata, view.topic_id):
        first = max(first, row.offset)
    last_copy = await _find_last_copy(finder, view, first, end)

    # Without a topic id, this also accepts a note that a restored topic has inherited from the original one.
    if row is not None and (note := decode_note(row.metadata)):
        return StoredProgress(end, note, last_copy, note.start_partitions)
    # The partition has no note. Take from the notes of the others how many partitions Kafka's topic had when
    # copying began.
    topic = await cluster.topic(view.topic, timeout=LOOKUP_TIMEOUT_S)
    others = await fetch_notes(cluster, topic, includes_inherited=True) or {}
    start_partitions = min((other.start_partitions for other in others.values()), default=None)
    return StoredProgress(end, note=None, last_copy=last_copy, start_partitions=start_partitions)


async def _find_last_copy(
    finder: OffsetFinder, view: PartitionView, first: int, end: int
) -> KafkaPosition | None:
    """Search backwards for the last mirrored record, and return the Kafka position after it."""
    last_copy = None
    stop = end
    span = _TAIL_OFFSETS
    while last_copy is None and stop > first:
        start = max(first, stop - span)
        last_copy = await _last_copy_between(finder, view, start, stop)
        stop = start
        span = 2 * span
    return last_copy


async def _last_copy_between(
    finder: OffsetFinder, view: PartitionView, start: int, stop: int
) -> KafkaPosition | None:
    """Return the Kafka position after the last mirrored record of a range, or None if the range has none."""
    last_copy = None
    offset = start
    while offset < stop:
        chunk, aborted = await finder.read_at(view, offset)
        if not chunk:
            break
        for frame, at in iter_frames(chunk):
            if frame.kind != FrameKind.BATCH:
                continue
            batch = chunk[at + FRAME_HEADER_BYTES : at + frame.length]
            header = BatchHeader.parse(batch)
            offset = max(offset, header.next_offset)
            if header.record_count and not (header.is_control or is_hidden(header, aborted)):
                # A mirrored record has its position in Kafka in a header. Search each batch from its end.
                records = reversed(decode_batch(batch, view.topic, view.index))
                positions = (position_after(record.headers) for record in records if record.offset >= start)
                last_copy = next(filter(None, positions), last_copy)
    return last_copy


# -- copies --------------------------------------------------------------------------------------------------


def encode_copies(
    route: Route, index: int, topic_id: str, records: Sequence[KafkaRecord], cluster: str
) -> tuple[list[EncodedBatch], RaftlogError | None]:
    """Encode Kafka's records into batches, stopping at the first record that the destination would reject.

    Return the batches, and the error for that record, or None if all records were encoded.
    """
    queue = route.queue(index)
    # Each copy gets a header with the id of Kafka's topic and the record's offset there.
    header_template = topic_id.encode() + b":%d"
    # The last record has the highest offset, and therefore the longest header.
    overhead = RECORD_OVERHEAD + size_of([(MIRROR_HEADER, header_template % records[-1][0])])
    builders = [BatchBuilder(queue.bulk_bytes)]
    rejection = None

    for offset, _, timestamp_ms, key, value, headers in records:
        size = overhead + len(key or b"") + len(value or b"") + (size_of(headers) if headers else 0)
        if size > route.record_bytes_max or (key is None and route.needs_keys):
            rejection = _rejection_error(
                route, f"Kafka's record at offset {offset} of partition {index}", size, cluster
            )
            break
        headers = [*(headers or ()), (MIRROR_HEADER, header_template % offset)]
        # ``append`` returns None if the batch is full.
        while builders[-1].append(timestamp_ms, key, value, headers) is None:
            builders.append(BatchBuilder(queue.bulk_bytes))

    batches = [EncodedBatch(queue, builder.finish(Compression.LZ4)) for builder in builders if builder.count]
    return batches, rejection


def _rejection_error(route: Route, record: str, size: int, cluster: str) -> RaftlogError:
    topic = route.topic.name

    def alter(config: str) -> str:
        return shell_command("raftlog topics alter", topic, config=config, cluster=cluster)

    if size > route.record_bytes_max:
        setting = f"max_message_bytes={1 << (size + route.bytes_max - route.record_bytes_max).bit_length()}"
        return RecordTooLarge(
            f"{record} needs {size} bytes, but topic {topic!r} has max_message_bytes={route.bytes_max}",
            hint=f"run {alter(config=setting)}",
        )
    return InvalidRecord(
        f"{record} has no key, but topic {topic!r} is compacted",
        hint=f"run {alter(config='cleanup_policy=delete')}",
    )
