"""Checks the output topics that a rewind is asked to empty, and finds the groups that read them."""

import re
from collections.abc import AsyncGenerator, Collection
from contextlib import aclosing, suppress
from typing import Final

from raftlog.client.admin.methods import CALL_TIMEOUT_S
from raftlog.client.consumer.offsets import OffsetFinder
from raftlog.errors import ConfigError, ConnectionLost, PermissionDenied
from raftlog.net.rpc_records import OFFSET_EARLIEST, OFFSET_LATEST
from raftlog.processing.planning.internal_topics import offsets_at
from raftlog.queues.dead_letter_admin import DeadLetterAdmin
from raftlog.record.batch import BatchHeader, iter_batches
from raftlog.record.control import AbortedByProducer
from raftlog.restoring.results import EmptiedTopic
from raftlog.restoring.target import Target
from raftlog.util.totals import Total

_HINT: Final = "rewind without outputs, and write to a new topic, or delete the old one yourself"
_WORKER_ID: Final = re.compile(r"(?P<group>.+)-[0-9a-f]{32}(-[0-9]+)?")
"""The default transactional id of a worker of ``log.process``. An actor's id ends with its number."""
_GROUP_CHARS_IN_ID: Final = 200
_READ_BYTES: Final = 4 << 20


async def check_can_be_written_again(target: Target, group: str, sources: Collection[str]) -> None:
    """Raise ConfigError unless the group's sources still have all the records that it has processed."""
    if not sources:
        raise ConfigError(
            f"cannot empty the outputs of group {group!r}, because it has no position in an existing topic",
            hint=_HINT,
        )
    for source in sorted(sources):
        if any((await offsets_at(target.cluster, source, OFFSET_EARLIEST)).values()):
            raise ConfigError(
                f"cannot empty the outputs of group {group!r}: the oldest records of {source!r} have been "
                "deleted, so their results could not be written again",
                hint=_HINT,
            )


async def check_no_other_writer(target: Target, group: str, outputs: Collection[str]) -> None:
    """Raise ConfigError if an output evidently has records that the group has not written.

    Each batch names its producer, and the workers' transactional ids name their group. Nothing is known about
    a group without such ids, which expire, or about an output that the user may delete but not read.
    """
    writers: dict[int, str] = {}
    own_ids = set[int]()
    with suppress(PermissionDenied):
        for each in await target.admin.transactions():
            worker = _WORKER_ID.fullmatch(each.transactional_id)
            if worker and worker["group"] == group[:_GROUP_CHARS_IN_ID]:
                own_ids.add(each.producer_id)
            elif worker:
                writers[each.producer_id] = f"group {worker['group']!r}"
            else:
                writers[each.producer_id] = f"the transactional id {each.transactional_id!r}"
    if not own_ids:
        return

    for output in outputs:
        with suppress(PermissionDenied):
            if writer := await _other_writer(target, output, own_ids, writers):
                raise ConfigError(
                    f"cannot empty {output!r}, because it has records from {writer}, which group {group!r} "
                    "would not write again",
                    hint=_HINT,
                )


async def _other_writer(target: Target, topic: str, own_ids: set[int], writers: dict[int, str]) -> str | None:
    """Describe a producer of the topic that is not one of ``own_ids``, or return None if there is none."""
    has_own = has_unknown = False
    async with aclosing(_committed_batches(target, topic)) as batches:
        async for batch in batches:
            if batch.producer_id in own_ids:
                has_own = True
            elif batch.producer_id in writers:
                return writers[batch.producer_id]
            elif batch.is_transactional:
                has_unknown = True
            else:
                return "a producer without transactions"
    # An unknown id belongs to ``log.once``, or has expired. Beside the group's own batches, it is probably
    # that of an earlier run.
    return "other producers" if has_unknown and not has_own else None


async def _committed_batches(target: Target, topic: str) -> AsyncGenerator[BatchHeader]:
    """Yield the header of each batch of committed records, without decoding the records."""
    finder = OffsetFinder(target.cluster)
    views = (await target.cluster.topic(topic, timeout=CALL_TIMEOUT_S)).partitions
    starts = await finder.find_each(views, OFFSET_EARLIEST)
    ends = await finder.find_each(views, OFFSET_LATEST)
    for view, start, end in zip(views, starts, ends, strict=True):
        offset = start
        while offset < end:
            chunk, aborted = await finder.read_at(view, offset, _READ_BYTES)
            headers = [header for _, header, _ in iter_batches(chunk, check=False)]
            if not headers or headers[-1].next_offset <= offset:
                break
            offset = headers[-1].next_offset
            hidden = AbortedByProducer(aborted)
            for header in headers:
                if header.record_count and not (header.is_control or hidden.hides(header)):
                    yield header


async def with_dead_letters(target: Target, group: str, topics: Collection[str]) -> list[str]:
    """Return the topics that have dead letters of the group, whose records a rewind processes again.

    Compacted topics are left out, because a dead letter may be the last copy of such a topic's record.
    """
    found = []
    for topic in sorted(topics):
        if "compact" not in target.topics[topic].config.get("cleanup_policy", ""):
            with suppress(PermissionDenied):  # This user could not retry them either.
                if await DeadLetterAdmin(target.cluster, topic, None, group).list_dead_letters(1, None):
                    found.append(topic)
    return found


async def remove_dead_letters(target: Target, group: str, topics: Collection[str]) -> None:
    """Remove the group's dead letters of these topics."""
    for topic in topics:
        await DeadLetterAdmin(target.cluster, topic, None, group).finish("all", retry=False)


async def describe_output(target: Target, name: str) -> EmptiedTopic:
    """Return the size and the readers of a topic, or raise UnknownTopic."""
    described = await target.admin.describe_topic(name)
    topic_id = target.topics[name].topic_id
    readers = {queue.group for queue in await target.admin.describe_queues(name)}
    for group in await target.admin.groups():
        if any(read_id == topic_id for read_id, _ in await target.recent_offsets(group)):
            readers.add(group)
    records = Total.of(partition.records for partition in described.partitions).exact
    if records is None:
        raise ConnectionLost(f"cannot count the records of topic {name!r}, because a partition has no leader")
    return EmptiedTopic(name, records, sorted(readers))
