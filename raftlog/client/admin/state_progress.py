"""Reads how far the state of a pipeline has got in its sources, without loading that state."""

import asyncio
from typing import Final

import msgspec

from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.metadata_cache import PartitionView, TopicView
from raftlog.client.consumer.offsets import OffsetFinder
from raftlog.errors import PermissionDenied
from raftlog.model.pipeline_layout import state_topic_of
from raftlog.model.state_records import PROGRESS_KEY
from raftlog.net.rpc_records import OFFSET_EARLIEST, OFFSET_LATEST
from raftlog.record.batch import iter_batches
from raftlog.record.control import is_aborted

_TAIL_OFFSETS: Final = 64
"""How many of a partition's last offsets are searched first for a progress record."""


class InputProgress(msgspec.Struct):
    """How far the state has got in one source partition."""

    topic_id: str
    offset: int


class Progress(msgspec.Struct):
    """The fields of a pipeline's progress record that say what it reads."""

    inputs: dict[str, InputProgress]
    identity: str | None = None


async def stored_offsets(
    cluster: ClusterClient, group: str, source: TopicView, timeout: float
) -> dict[int, int | None]:
    """Return the offset below which a group's state includes the records, for each partition of ``source``.

    Partitions without state are omitted. An offset is None if the user may see the state topic, but may not
    read it.
    """
    name = state_topic_of(group)
    # Requesting the topic by name would fail if the user may not describe it, even if it does not exist.
    rows = (await cluster.metadata(None, timeout=timeout)).topics
    if not any(row.name == name and "compact" in row.config.get("cleanup_policy", "") for row in rows):
        return {}

    views = list((await cluster.topic(name, timeout=timeout)).partitions)
    try:
        found = await asyncio.gather(*(recent_progress(cluster, view, timeout) for view in views))
    except PermissionDenied:
        return {view.index: None for view in views}

    offsets: dict[int, int | None] = {}
    for view, progress in zip(views, found, strict=True):
        stored = None if progress is None else progress.inputs.get(source.name)
        if stored is not None and stored.topic_id == source.topic_id.hex():
            offsets[view.index] = stored.offset
    return offsets


async def recent_progress(cluster: ClusterClient, view: PartitionView, timeout: float) -> Progress | None:
    """Return the last committed progress record of a state topic's partition, or None if there is none.

    A pipeline with state ends each transaction with such a record, so only aborted records can follow it.
    """
    finder = OffsetFinder(cluster, timeout=timeout)
    first = await finder.find(view, OFFSET_EARLIEST)
    end = await finder.find(view, OFFSET_LATEST)

    span = _TAIL_OFFSETS
    value = None
    is_searched = False
    while end > first and not is_searched:
        start = max(first, end - span)
        value, is_searched = await _last_progress_between(finder, view, start, end)
        end = start
        span *= 4

    try:
        return msgspec.json.decode(value or b"", type=Progress)
    except msgspec.DecodeError:  # the partition is unused, or the topic only has a similar name
        return None


async def _last_progress_between(
    finder: OffsetFinder, view: PartitionView, offset: int, end: int
) -> tuple[bytes | None, bool]:
    """Return the value of the last progress record in a range, and whether it has any committed record."""
    from raftlog.record.codec import decode_batch  # Imported late, because most commands need no codec.

    value = None
    has_records = False
    while offset < end:
        frames, aborted = await finder.read_at(view, offset)
        read_from = offset
        for _, header, batch in iter_batches(frames):
            offset = max(offset, header.next_offset)
            if header.is_control or is_aborted(header, aborted):
                continue
            for record in decode_batch(batch, view.topic, view.index):
                has_records = True
                if record.key == PROGRESS_KEY:
                    value = record.value
        if offset == read_from:  # The read has returned nothing new, and repeating it would loop forever.
            break
    return value, has_records
