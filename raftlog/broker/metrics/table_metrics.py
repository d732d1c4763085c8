"""Computes the metrics of pipelines that write to tables, from the metadata of their groups' offsets."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from raftlog.config import TopicConfig
from raftlog.model.table_findings import TABLES_PREFIX, parse_findings
from raftlog.net.rpc_processors import GroupStatusRow
from raftlog.state.groups import Key, Offset
from raftlog.state.metadata import MetadataState
from raftlog.telemetry import catalogue as c
from raftlog.telemetry.catalogue import Sample


def table_samples(
    row: GroupStatusRow, offsets: Mapping[Key, Offset], image: MetadataState
) -> Iterator[Sample]:
    """Yield the metrics of one group. A group that writes to no table has none."""
    # A pipeline stores its findings, which are problems that a write to a table has reported, in the metadata
    # of its committed offsets. That metadata begins with ``TABLES_PREFIX``.
    for kind, found_at in parse_findings(offset.metadata for offset in offsets.values()).items():
        yield Sample(c.TABLE_FINDING, (found_at,), (kind, row.group_id))

    table_topic_ids = {
        topic_id for (topic_id, _), offset in offsets.items() if offset.metadata.startswith(TABLES_PREFIX)
    }
    for topic_id in sorted(table_topic_ids):
        topic = image.topic_by_id(topic_id)
        if topic is None:
            continue
        config = TopicConfig.model_validate(topic.config)
        # If the group stalls for longer than a compacted topic keeps its tombstones, the table may miss
        # deletions.
        if config.is_compacted:
            stalled_s = max(
                (unread.stalled_s for unread in row.unread if unread.topic_id == topic_id), default=0.0
            )
            # At a ratio of 1, the group has stalled for as long as the topic keeps its tombstones.
            ratio = 1000 * stalled_s / max(config.delete_retention_ms, 1)
            yield Sample(c.TOMBSTONE_EXPIRY, (ratio,), (row.group_id, topic.name))
