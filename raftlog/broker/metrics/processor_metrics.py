"""Turns the status of groups and processors into metrics."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from raftlog.model.stateful import FOREVER
from raftlog.model.worker_status import error_type_of
from raftlog.net.rpc_processors import GroupStatusRow, ProcessorRow
from raftlog.state.metadata import MetadataState
from raftlog.telemetry import catalogue as c
from raftlog.telemetry.catalogue import Sample


def status_samples(row: GroupStatusRow, image: MetadataState) -> Iterator[Sample]:
    """Yield the metrics of one group."""
    group = row.group_id
    oldest: dict[str, float] = {}
    for unread in row.unread:
        if (topic := image.topic_by_id(unread.topic_id)) is not None:
            oldest[topic.name] = max(oldest.get(topic.name, 0.0), unread.age_s)
    for name, age_s in oldest.items():
        yield Sample(c.OLDEST_UNREAD, (age_s,), (group, name))

    stalled_s = max((unread.stalled_s for unread in row.unread), default=0.0)
    yield Sample(c.GROUP_STALLED, (stalled_s,), (row.presence, group))

    if row.processor is not None:
        yield from _processor_samples(group, row.processor)


def _processor_samples(group: str, processor: ProcessorRow) -> Iterator[Sample]:
    """Yield the metrics of the processor (a ``log.process`` call) that reads for a group."""
    summary = processor.summary
    yield Sample(c.PROCESSOR_STATE, (summary.for_s,), (summary.state, group))
    for state, count in Counter(worker.report.state for worker in processor.workers).items():
        yield Sample(c.PROCESSOR_WORKERS, (count,), (state, group))
    if summary.state_entries:
        yield Sample(c.STATE_ENTRIES, (summary.state_entries,), (group,))
        yield Sample(c.STATE_BYTES, (summary.state_bytes,), (group,))

    if summary.error is not None:
        # Export only the type. A message may quote a record, metrics are not protected by ACLs, and Ray keeps
        # a series for every value that a tag has ever had.
        yield Sample(c.PROCESSOR_ERROR, (summary.error_age_s,), (error_type_of(summary.error), group))

    # ``time`` is set for a processor that uses event time.
    if (time := processor.time) is not None:
        yield Sample(c.RECENT_RECORDS, (time.recent_late,), ("late", group))
        yield Sample(c.RECENT_RECORDS, (time.recent_records - time.recent_late,), ("on_time", group))
        for partition in time.partitions:
            if partition.watermark is not None and partition.watermark < FOREVER:
                yield Sample(c.WATERMARK, (partition.watermark / 1000,), (group, str(partition.partition)))
