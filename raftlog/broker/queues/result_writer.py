"""Copies the results that arrived with task acknowledgements to the result topic, exactly once.

Results wait in the partition's outbox (``raftlog/state/outbox.py``), where each has a producer id and a
sequence number. The result topic therefore deduplicates them, no matter which leader sends them or how many
times. A new leader first sends the results that it inherited, and then switches to its own producer id. This
is necessary because, if a power failure truncated this log, the old sequence numbers may already have been
used for other results.
"""

import asyncio
import logging
from collections.abc import Iterable
from contextlib import suppress
from itertools import islice
from typing import Any, Final

from raftlog.broker.partitions.record_replica import RecordReplica
from raftlog.config import TopicConfig
from raftlog.errors import (
    Busy,
    DuplicateSequence,
    OutOfOrderSequence,
    RaftlogError,
    RecordTooLarge,
    UnknownProducer,
    UnknownTopic,
)
from raftlog.model.task_records import (
    DONE,
    FAILED,
    QUEUE_HEADER,
    REASON_HEADER,
    RESULTS_SUFFIX,
    STATE_HEADER,
    TOPIC_HEADER,
    result_key,
)
from raftlog.net.rpc_records import ProducePartition, ProduceRequest
from raftlog.record.codec import BatchBuilder
from raftlog.state.image import Topic
from raftlog.state.outbox import NO_WRITER, ResultsWritten
from raftlog.util.names import name_with_suffix

logger = logging.getLogger("raftlog.broker")

OUTBOX_BYTES_MAX: Final = 16 << 20
"""A partition accepts no more results while its unwritten results exceed this size."""
_RECORD_OVERHEAD_BYTES: Final = 200
"""An upper bound for the size of a result record and its batch header, without the value and label."""
_BATCH_BYTES: Final = 256 << 10
_WRITE_INTERVAL_S: Final = 0.01
"""Minimum interval between writes of results. Each write needs a disk sync, which delays new tasks."""
_LOG_PROGRESS_INTERVAL_MS: Final = 1_000
"""Usual interval between the log entries that record which results have been written."""
_SEQUENCE_MAX: Final = 2**30
_WRITE_TIMEOUT_S: Final = 10.0
_BACKOFF_S: Final = 0.1
_BACKOFF_S_MAX: Final = 5.0


class ResultWriter:
    """Copies task results from one partition's outbox to the result topic, for the duration of one
    leadership.

    Args:
        replica: the leader replica.
        producer_id: a producer id that has never been used.
    """

    def __init__(self, replica: RecordReplica, producer_id: int) -> None:
        outbox = replica.check_leading().queues.outbox
        self.topic: Final = name_with_suffix(replica.log.spec.topic, RESULTS_SUFFIX)
        self._replica = replica
        self._producer_id = producer_id
        self._inherited_count = len(outbox.results)
        """The number of task results, at the front of the outbox of unsent results, that a previous leader
        left behind. They are sent with that leader's producer id, so that the result topic can deduplicate
        them.
        """
        self._sent_count = 0
        """The number of task results that were sent to the result topic, but are still in the outbox of
        pending results. The next ``ResultsWritten`` command removes them.
        """
        self._progress_logged_ms = replica.host.now_ms()
        # A cached (result topic, its ``max_message_bytes``).
        self._result_topic_and_limit: tuple[Topic | None, int] = None, 0
        self._change_event = asyncio.Event()
        self._write_finished = asyncio.Event()
        self._task = replica.host.spawn_loop("the writer of a queue's results", self._run())

    def close(self) -> None:
        """Stop writing, because leadership has ended."""
        self._task.cancel()

    def check_room(self, largest: int) -> None:
        """Check that the outbox can accept new results, the largest of which has ``largest`` bytes with
        its label.

        Raises:
            UnknownTopic, RecordTooLarge: the result topic is missing, or the result is too large for it.
            Busy: the outbox or the disk is temporarily full.
        """
        replica = self._replica
        host = self._replica.host
        _, bytes_max = self._find_topic()
        if largest + _RECORD_OVERHEAD_BYTES > bytes_max:
            raise RecordTooLarge(
                f"a task result of {largest} bytes is too large for topic {self.topic!r}: return a "
                "smaller result, or raise the topic's max_message_bytes"
            )

        if replica.check_leading().queues.outbox.size > OUTBOX_BYTES_MAX:
            raise Busy(
                f"cannot accept more task results now: {replica.name} cannot write results to "
                f"{self.topic!r} as fast as they arrive; try again"
            )
        if host.store.is_behind or not host.has_room(host.broker_id):
            raise Busy(
                f"broker {host.broker_id} cannot accept results now, because its disk is full or cannot "
                "keep up"
            )

    def wake(self) -> None:
        """Signal that new results were committed to the outbox."""
        self._change_event.set()

    @property
    def unwritten(self) -> set[int]:
        """The offsets of the tasks whose results are committed but not yet written to the result topic."""
        results = self._replica.machine.queues.outbox.results
        return {offset for offset, _ in islice(results, self._sent_count, None)}

    async def wait(self, tasks: Iterable[int], seconds: float) -> None:
        """Wait up to ``seconds`` until the already committed results of these tasks are written to the result
        topic.
        """
        wanted = self.unwritten.intersection(tasks)
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while wanted and not self._task.done():
                    await self._write_finished.wait()
                    wanted &= self.unwritten

    async def _run(self) -> None:
        backoff_s = _BACKOFF_S
        while True:
            try:
                await self._step()
                backoff_s = _BACKOFF_S
            except RaftlogError as error:
                # Warn only once, when the backoff is about to reach its maximum.
                if backoff_s < _BACKOFF_S_MAX <= 2 * backoff_s:
                    logger.warning(
                        "%s: cannot write task results, and will retry: %s", self._replica.name, error
                    )
                await asyncio.sleep(backoff_s)
                backoff_s = min(2 * backoff_s, _BACKOFF_S_MAX)

    async def _step(self) -> None:
        """Do the next piece of work: log the progress, write a batch of results, or wait for new results."""
        host = self._replica.host
        outbox = self._replica.machine.queues.outbox
        # The outbox holds the results that are committed here but not yet known to be in the result topic.
        # They are sent with its producer id, which may still be that of a previous leader.
        has_own_producer_id = outbox.writer == self._producer_id
        if has_own_producer_id:
            sendable_count = len(outbox.results)
        elif outbox.writer == NO_WRITER:
            sendable_count = 0
        else:
            sendable_count = self._inherited_count
        has_sent_all = self._sent_count >= sendable_count

        self._change_event.clear()
        is_progress_due = (
            host.now_ms() - self._progress_logged_ms >= _LOG_PROGRESS_INTERVAL_MS
            or 2 * outbox.size > OUTBOX_BYTES_MAX
        )

        # Pause during an archive cut (cluster snapshot), which must contain both a task's completion and its
        # result, or neither.
        if host.cut_participant.is_held:
            await asyncio.sleep(_WRITE_INTERVAL_S)
        # Log the progress when that is due. Also log it once all inherited results are written, because the
        # same command switches the outbox to this leader's producer id.
        elif (self._sent_count and is_progress_due) or (not has_own_producer_id and has_sent_all):
            await self._log_progress(uses_own_producer_id=has_own_producer_id or has_sent_all)
        elif not has_sent_all:
            await self._write(sendable_count)
        else:
            await self._wait_for_results()

    async def _wait_for_results(self) -> None:
        """Wait for new results, but no longer than until unlogged progress is due to be logged."""
        with suppress(TimeoutError):
            timeout_s = _LOG_PROGRESS_INTERVAL_MS / 1000 if self._sent_count else None
            async with asyncio.timeout(timeout_s):
                await self._change_event.wait()

    async def _log_progress(self, *, uses_own_producer_id: bool) -> None:
        """Remove the results that have reached the result topic from the outbox, by committing
        ``ResultsWritten``.

        The command also names the producer id for the remaining results: this leader's if
        ``uses_own_producer_id`` is true, and otherwise the same as before.
        """
        outbox = self._replica.machine.queues.outbox
        count = self._sent_count
        # Sequence numbers have 31 bits, so switch to a new producer id before they run out.
        if outbox.writer == self._producer_id and outbox.sequence > _SEQUENCE_MAX:
            self._switch_producer_id()

        outcome: asyncio.Future[RaftlogError | None] = asyncio.get_running_loop().create_future()

        def done(_: Any, error: RaftlogError | None) -> None:
            if error is None:
                self._sent_count = 0
                self._inherited_count = max(self._inherited_count - count, 0)
            if not outcome.done():
                outcome.set_result(error)

        writer = self._producer_id if uses_own_producer_id else outbox.writer
        self._replica.queue_command(ResultsWritten(count, writer), done)
        self._progress_logged_ms = self._replica.host.now_ms()
        if (error := await outcome) is not None:
            raise error

    def _switch_producer_id(self) -> None:
        """Switch to a new producer id for the results that are not written yet."""
        self._producer_id = self._producer_id + 1
        self._inherited_count = 0

    def _find_topic(self) -> tuple[Topic, int]:
        """Return the result topic and its maximum batch size."""
        topic = self._replica.host.image.topics.get(self.topic)
        if topic is None:
            raise UnknownTopic(f"the result topic {self.topic!r} does not exist")
        cached_topic, bytes_max = self._result_topic_and_limit
        if topic is not cached_topic:
            bytes_max = TopicConfig.model_validate(topic.config).max_message_bytes
            self._result_topic_and_limit = topic, bytes_max
        return topic, bytes_max

    async def _write(self, end: int) -> None:
        """Send one batch of the unwritten results that precede index ``end`` of the outbox."""
        replica = self._replica
        outbox = self._replica.machine.queues.outbox
        topic, bytes_max = self._find_topic()
        batch = self._encode(end, bytes_max)
        first_sequence = outbox.sequence + self._sent_count
        target = topic.topic_id, replica.log.spec.partition % len(topic.partitions)
        request = ProduceRequest([ProducePartition(*target)], counted=True)
        payload = b"".join(batch.finish().seal(outbox.writer, 0, first_sequence))

        try:
            # DuplicateSequence means that the topic already has these results.
            with suppress(DuplicateSequence):
                await replica.host.router.send_to_leader(
                    target, request, payload, retry_for_s=_WRITE_TIMEOUT_S, bulk=True
                )
            self._sent_count += batch.count
        except (OutOfOrderSequence, UnknownProducer) as error:
            already_written = error.details.get("expected", 0) - first_sequence
            if already_written > 0:  # a previous leader has already sent some of these results
                self._sent_count += already_written
            else:
                # The result topic no longer knows this producer id, because it expired or the topic was
                # recreated.
                self._switch_producer_id()

        # Wake the callers that are waiting now, and leave the event clear for later ones.
        self._write_finished.set()
        self._write_finished.clear()
        # There is no backlog, so let new results accumulate. Each write needs a disk sync, which delays new
        # tasks.
        if self._sent_count >= end:
            await asyncio.sleep(_WRITE_INTERVAL_S)

    def _encode(self, end: int, bytes_max: int) -> BatchBuilder:
        """Encode as many of the unwritten results before index ``end`` as fit into one batch."""
        spec = self._replica.log.spec
        now_ms = self._replica.host.wall_ms()
        done_headers = [(STATE_HEADER, DONE), (TOPIC_HEADER, spec.topic_id)]
        failed_headers = [
            (STATE_HEADER, FAILED),
            (TOPIC_HEADER, spec.topic_id),
            (REASON_HEADER, b"the result is too large"),
        ]
        batch = BatchBuilder(min(bytes_max, _BATCH_BYTES))
        outbox = self._replica.machine.queues.outbox

        for index in range(self._sent_count, end):
            offset, value = outbox.results[index]
            # The label names the queue that the result belongs to, and may be empty.
            label = outbox.labels[index]
            # A result fails to fit only if the topic's size limit was lowered after the result was accepted.
            fits = len(value) + len(label) + _RECORD_OVERHEAD_BYTES <= bytes_max
            key = result_key(spec.partition, offset)
            headers = done_headers if fits else failed_headers
            if label:
                headers = [*headers, (QUEUE_HEADER, label)]
            if batch.append(now_ms, key, value if fits else b"", headers) is None:
                break
        return batch
