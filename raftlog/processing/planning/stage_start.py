"""Records the offsets at which a ``regroup`` stage began to read, so that its input can be read again if the
stage is removed (``reshaping``).

The *start record* is the first record in partition 0 of the stage's internal topic. It has the header of a
watermark record, so the next stage passes over it, and it is deleted like any other record of the topic.
"""

from collections.abc import Sequence
from contextlib import aclosing, nullcontext
from typing import Any, Final

import msgspec

from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.consumer.offsets import LOOKUP_TIMEOUT_S, RESETS
from raftlog.client.producer.aio_producer import Producer
from raftlog.client.work.dead_letters import dead_letter_topic_for, exists
from raftlog.client.work.work import Output, Work
from raftlog.errors import ConfigError
from raftlog.net.rpc_records import OFFSET_EARLIEST, OFFSET_LATEST
from raftlog.processing.item import Item, OutputRun
from raftlog.processing.planning.internal_topics import Offsets, committed_in, offsets_at
from raftlog.processing.stateful_stage.progress_records import read_batches, sources_of_state
from raftlog.processing.stored_state.layout import WATERMARK_HEADER, Forwarded, is_watermark
from raftlog.record.types import TopicPartition

_REVOKED: Final = b"revoked"
"""The value of a control record that invalidates the stage's recorded start offsets. It is written when
reading the stage's input again would duplicate outputs.
"""


class Start(msgspec.Struct):
    """The content of the first record in a stage's internal topic, which says where the stage began to
    read.
    """

    offsets: dict[str, dict[int, int]]
    """The first offset that the stage reads in each partition of each source."""
    inherited: list[str]
    """The source topics in which the pipeline already had offsets when this stage was added."""
    topic_ids: dict[str, str]
    """The id of each source, because the offsets mean nothing in a restored or recreated topic."""
    has_older_dead_letters: bool
    """Whether the stage's dead-letter topic already existed when the stage started. If it did, that topic may
    hold dead letters that have nothing to do with this stage's outputs.
    """
    window: str | None = None
    """The identity of the window for which the stage may make blocks, until that window has stored one."""

    def offsets_in(self, topic: str) -> Offsets:
        """Return the offsets at which the stage began to read one source topic."""
        return {TopicPartition(topic, index): at for index, at in self.offsets[topic].items()}


async def write_start(cluster: ClusterClient, work: Work, producer: Producer) -> None:
    """Write the source offsets at which a ``regroup`` stage starts into the stage's output topic.

    Do nothing if the stage has already written outputs or state.
    """
    # If the stage is removed later and its input is read again, the dead letters of its outputs are deleted
    # as obsolete. That is wrong for dead letters from before the stage, so record whether any may exist.
    has_dead_letters = await exists(cluster, dead_letter_topic_for(str(work.sink)))
    start = Start(offsets={}, inherited=[], topic_ids={}, has_older_dead_letters=has_dead_letters)
    start.window = None if work.operator is None else work.operator.window_identity
    reset = RESETS[work.consumer_config().auto_offset_reset]

    for name in work.source:
        start.topic_ids[name] = (await cluster.topic(name, timeout=LOOKUP_TIMEOUT_S)).topic_id.hex()
        committed = await committed_in(cluster, work.group, name)
        # Look up where ``auto_offset_reset`` starts in each partition, and override that (``|``) wherever the
        # group has a committed offset. The setting "none" (None here) names no start, so the earliest offset
        # stands in for it.
        offsets = await offsets_at(cluster, name, OFFSET_EARLIEST if reset is None else reset) | committed
        start.offsets[name] = {place.partition: at for place, at in offsets.items()}
        if committed:
            start.inherited.append(name)

    # Another worker of this stage may already be running, in which case the offsets read above are past the
    # stage's starting point. Detect that by looking for records in the stage's output topic. This check must
    # come second, or that worker could commit between the check and the read.
    ends = await offsets_at(cluster, str(work.sink), OFFSET_LATEST)
    if not (any(ends.values()) or await sources_of_state(cluster, work.group)):
        is_transactional = work.config.semantics == "exactly-once"
        async with producer.transaction() if is_transactional else nullcontext():
            await _send(work, producer, msgspec.json.encode(start))
        await producer.flush()


async def check_destinations(work: Work, producer: Producer, items: Sequence[Item[Any]]) -> int:
    """Check whether a ``regroup`` stage has outputs for other topics than its own internal topic.

    If it has, record that the stage's input must never be read again, because that would duplicate those
    outputs.

    Returns:
        The number of outputs for other topics.

    Raises:
        ConfigError: an output chooses its own partition of the internal topic.
    """
    routed = _routed_outputs(items)
    if any(output.topic in (None, work.sink) and output.partition is not None for output in routed):
        raise ConfigError(
            f"the outputs of a regroup are placed by their keys, but one of {work.group} has a partition",
            hint="remove partition= from the Output",
        )

    count = sum(output.topic != work.sink for output in routed)
    if count:
        # This marker in the stage's output topic revokes the start record, which would allow the input to be
        # read again.
        await _send(work, producer, _REVOKED)
    return count


def _routed_outputs(items: Sequence[Item[Any]]) -> list[Output]:
    """Return the outputs that name a topic or a partition. Those of an OutputRun never do."""
    return [
        output
        for item in items
        if type(item.outputs) is not OutputRun
        for output in item.outputs
        if (output.topic or output.partition is not None)
        and not item.is_dead
        and item.kind not in ("late", "blocks")
    ]


async def _send(work: Work, producer: Producer, value: bytes) -> None:
    no_watermarks = Forwarded(0, {}, source="+".join(work.source), group=work.group)
    headers = [(WATERMARK_HEADER, msgspec.json.encode(no_watermarks))]
    await producer.send(str(work.sink), value, headers=headers, partition=0)


async def read_start(cluster: ClusterClient, topic: str) -> Start | None:
    """Return the source offsets at which the stage that writes ``topic`` began to read.

    Return None if they are unknown, or if the stage has since recorded that its input must not be read again.
    """
    place = TopicPartition(topic, 0)
    start = None
    end = (await offsets_at(cluster, topic, OFFSET_LATEST))[place]

    async with aclosing(read_batches(cluster, place, None, end)) as batches:
        async for records in batches:
            for record in filter(is_watermark, records):
                if record.value == _REVOKED:
                    return None
                if record.value and start is None:
                    start = msgspec.json.decode(record.value, type=Start)
            # The record with the stage's start offsets is always at the beginning of the topic. If it was not
            # in the first batch, do not scan the rest.
            if records and start is None:
                break
    return start
