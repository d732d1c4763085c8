"""The part of the health check that reports results which may be wrong although nothing has failed."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from raftlog.client.admin.descriptions import QUEUE_PROTOCOL, GroupDescription, TopicDescription
from raftlog.client.admin.queues import QueueDescription
from raftlog.errors import ConfigError
from raftlog.record.table_findings import TABLES_PREFIX, parse_findings
from raftlog.record.worker_status import REMEMBERED_S
from raftlog.telemetry.visible import visible
from raftlog.util.units import format_rounded_duration

_TABLE_FINDINGS: Final = {
    "possibly_erased": (
        "has stored nulls from Debezium that may have erased unchanged values",
        "set REPLICA IDENTITY FULL on the source table, and send the affected rows again",
    ),
    "sibling_values": (
        "has put values into sibling columns such as price__double, because their type has changed",
        "include the sibling columns in your queries, or give the pipeline a schema",
    ),
    "dropped_siblings": (
        "has a transformation that drops sibling columns such as price__double, so their values are lost",
        "return those columns too, or give the pipeline a schema",
    ),
    "unmatched_keys": (
        "has written rows whose record key differs from their key column, so no tombstone can delete them",
        "give each record the value of the key column as its key",
    ),
    "missed_tombstones": (
        "has missed tombstones that compaction removed unread, so deleted rows may stay in its tables",
        "drop the tables, run the pipeline again, and raise the topic's delete_retention_ms",
    ),
}
_SKIPPED_ADVICE: Final = (
    "its results lack those records; raise the topic's retention, or keep the group from falling behind"
)


class Finding(NamedTuple):
    """A problem that needs attention. The fields are those of ``health.Problem``."""

    kind: str
    what: str
    do: str


def find_wrong_results(
    topics: Sequence[TopicDescription], groups: Sequence[GroupDescription], queues: Sequence[QueueDescription]
) -> Iterator[Finding]:
    """Report skipped records, wrong values in tables, and task ids that are forgotten early."""
    yield from _skipped_records(groups, queues)
    by_name = {topic.name: topic for topic in topics}
    for group in groups:
        yield from _table_findings(group)
        yield from _expiring_tombstones(group, by_name)
    for topic in topics:
        if count := sum(each.forgets_task_ids for each in topic.partitions):
            yield Finding(
                "ids",
                f"queue {visible(topic.name)} has no room for more task ids in {count} of its partitions, so "
                "it forgets those of finished tasks early, and a repeated put can run a task twice",
                "add partitions to the queue's topic",
            )


def _skipped_records(
    groups: Sequence[GroupDescription], queues: Sequence[QueueDescription]
) -> Iterator[Finding]:
    counts = [(each.name, each.processor.skipped) for each in groups if each.processor is not None]
    processors = {each.name for each in groups if each.protocol == QUEUE_PROTOCOL}
    # A plain queue that is protected from retention loses tasks only if a user deletes them on purpose.
    counts += [(each.group, each.skipped) for each in queues if each.group in processors or not each.keeps]
    for group, count in counts:
        if count:
            what = f"group {visible(group)} has skipped up to {count:,} records that were deleted unread"
            yield Finding("skipped", what, _SKIPPED_ADVICE)


def _table_findings(group: GroupDescription) -> Iterator[Finding]:
    for kind, at in parse_findings(each.metadata for each in group.offsets).items():
        if time.time() - at < REMEMBERED_S:
            what, do = _TABLE_FINDINGS[kind]
            yield Finding("table", f"the table pipeline of group {visible(group.name)} {what}", do)


def _expiring_tombstones(group: GroupDescription, topics: dict[str, TopicDescription]) -> Iterator[Finding]:
    waited_s: dict[str, float] = {}
    for each in group.offsets:
        if each.oldest_s and each.metadata.startswith(TABLES_PREFIX) and each.topic in topics:
            waited_s[each.topic] = max(waited_s.get(each.topic, 0.0), min(each.oldest_s, group.stalled_s))
    for name, seconds in waited_s.items():
        from raftlog.config import TopicConfig  # imported lazily, because it imports pydantic

        with suppress(ConfigError):  # the topic may have settings from a newer release
            config = TopicConfig.model_validate(topics[name].config)
            retention_s = config.delete_retention_ms / 1000
            if config.is_compacted and seconds > retention_s / 2:
                yield Finding(
                    "tombstones",
                    f"group {visible(group.name)} has left records of {visible(name)} unread for "
                    f"{format_rounded_duration(seconds)}, and tombstones are removed after "
                    f"{format_rounded_duration(retention_s)}, so deleted rows may stay in its tables",
                    "run the pipeline, or raise the topic's delete_retention_ms",
                )
