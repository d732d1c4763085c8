"""Brings the results that came with the ends of tasks to the topic of results, each once.

They wait in the partition's outbox (``raftlog/state/outbox.py``), where each has a producer id and a sequence
number. So whichever leader sends one, and however often, the topic takes it once. A new leader first sends
what it has inherited, and then numbers the rest under an id of its own: if a power cut has taken the end of
this log, the old numbers may have been used for other results.
"""

from __future__ import annotations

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
from raftlog.names import name_with_ending
from raftlog.net.rpc import ProducePartition, ProduceRequest
from raftlog.record.codec import BatchBuilder
from raftlog.record.task_records import (
    DONE,
    FAILED,
    REASON_HEADER,
    RESULTS_ENDING,
    STATE_HEADER,
    TOPIC_HEADER,
    result_key,
)
from raftlog.state.image import Topic
from raftlog.state.outbox import NO_WRITER, ResultsWritten

logger = logging.getLogger("raftlog.broker")

OUTBOX_BYTES_MAX: Final = 16 << 20
"""While a partition has more results that are not written, it takes no further ones."""
_RECORD_BYTES: Final = 200
"""A result takes no more than this beside its value, with the header of a batch."""
_BATCH_BYTES: Final = 256 << 10
_COLLECT_S: Final = 0.01
"""Results are written no more often: each write is a sync, for which new tasks would wait."""
_NOTE_MS: Final = 1_000
"""The log hears no more often what is written."""
_SEQUENCE_MAX: Final = 2**30
_WRITE_S: Final = 10.0
_PAUSE_S: Final = 0.1
_PAUSE_S_MAX: Final = 5.0


class ResultWriter:
    """Empties the outbox of one partition, during one leadership.

    Args:
        replica: the leader.
        writer: a producer id that nobody has used.
    """

    def __init__(self, replica: RecordReplica, writer: int) -> None:
        outbox = replica.check_leading().queues.outbox
        self.topic: Final = name_with_ending(replica.log.spec.topic, RESULTS_ENDING)
        self._replica = replica
        self._own = writer
        self._inherited = len(outbox.results)
        """So many of the first results are sent under the id of a former leader."""
        self._written = 0
        """So many of the first results are in the topic, and the log does not know it yet."""
        self._noted_ms = replica.host.now_ms()
        self._limit: tuple[Topic | None, int] = None, 0
        self._changed = asyncio.Event()
        self._has_written = asyncio.Event()
        self._task = replica.host.spawn(self._run())

    def close(self) -> None:
        """The leadership is over."""
        self._task.cancel()

    def check_room(self, largest: int) -> None:
        """Check that further results may join the outbox, of which the largest has so many bytes.

        Raises:
            UnknownTopic, RecordTooLarge: they cannot be written like this.
            Busy: not now.
        """
        replica, host = self._replica, self._replica.host
        _, bytes_max = self._find_topic()
        if largest + _RECORD_BYTES > bytes_max:
            raise RecordTooLarge(f"a result of {largest} bytes is too large for topic {self.topic!r}")
        if replica.check_leading().queues.outbox.size > OUTBOX_BYTES_MAX:
            raise Busy(f"{replica.name} cannot write results to {self.topic!r} as fast as they come")
        if host.store.is_behind or not host.has_room(host.broker_id):
            raise Busy(f"the disk of broker {host.broker_id} takes no results now")

    def wake(self) -> None:
        """Results are committed."""
        self._changed.set()

    @property
    def unwritten(self) -> set[int]:
        """The tasks whose results are committed, and not in the topic yet."""
        results = self._replica.machine.queues.outbox.results
        return {offset for offset, _ in islice(results, self._written, None)}

    async def wait(self, tasks: Iterable[int], seconds: float) -> None:
        """Wait until those results of these tasks are written that are committed by now, but no longer than
        this."""
        wanted = self.unwritten.intersection(tasks)
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while wanted and not self._task.done():
                    await self._has_written.wait()
                    wanted &= self.unwritten

    async def _run(self) -> None:
        pause_s = _PAUSE_S
        while True:
            try:
                await self._step()
                pause_s = _PAUSE_S
            except RaftlogError as error:
                if pause_s < _PAUSE_S_MAX <= 2 * pause_s:
                    logger.warning("%s: results of tasks have to wait: %s", self._replica.name, error)
                await asyncio.sleep(pause_s)
                pause_s = min(2 * pause_s, _PAUSE_S_MAX)

    async def _step(self) -> None:
        host, outbox = self._replica.host, self._replica.machine.queues.outbox
        is_own = outbox.writer == self._own
        end = len(outbox.results) if is_own else self._inherited * (outbox.writer != NO_WRITER)
        self._changed.clear()
        is_due = host.now_ms() - self._noted_ms >= _NOTE_MS or 2 * outbox.size > OUTBOX_BYTES_MAX
        if host.cut_part.is_held:  # a cut has the end of a task if it has its result, and the reverse
            await asyncio.sleep(_COLLECT_S)
        elif (self._written and is_due) or (not is_own and self._written >= end):
            await self._note(is_own=is_own or self._written >= end)
        elif self._written < end:
            await self._write(end)
        else:
            with suppress(TimeoutError):
                async with asyncio.timeout(_NOTE_MS / 1000 if self._written else None):
                    await self._changed.wait()

    async def _note(self, *, is_own: bool) -> None:
        """Let the outbox forget what is written. ``is_own``: the rest is sent under this leader's id."""
        outbox, count = self._replica.machine.queues.outbox, self._written
        if outbox.writer == self._own and outbox.sequence > _SEQUENCE_MAX:
            self._renew()
        noted: asyncio.Future[RaftlogError | None] = asyncio.get_running_loop().create_future()

        def done(_: Any, error: RaftlogError | None) -> None:
            if error is None:
                self._written, self._inherited = 0, max(self._inherited - count, 0)
            if not noted.done():
                noted.set_result(error)

        self._replica.queue_command(ResultsWritten(count, self._own if is_own else outbox.writer), done)
        self._noted_ms = self._replica.host.now_ms()
        if (error := await noted) is not None:
            raise error

    def _renew(self) -> None:
        """Send the results that are not written under another id."""
        self._own, self._inherited = self._own + 1, 0

    def _find_topic(self) -> tuple[Topic, int]:
        """The topic of results, and the size of its largest batch."""
        topic = self._replica.host.image.topics.get(self.topic)
        if topic is None:
            raise UnknownTopic(f"there is no topic {self.topic!r}")
        if topic is not self._limit[0]:
            self._limit = topic, TopicConfig.model_validate(topic.config).max_message_bytes
        return topic, self._limit[1]

    async def _write(self, end: int) -> None:
        """Send a batch of the results below this number."""
        replica, outbox = self._replica, self._replica.machine.queues.outbox
        topic, bytes_max = self._find_topic()
        batch = self._encode(end, bytes_max)
        first = outbox.sequence + self._written
        place = topic.topic_id, replica.log.spec.partition % len(topic.partitions)
        request = ProduceRequest([ProducePartition(*place)], counted=True)
        payload = b"".join(batch.finish().seal(outbox.writer, 0, first))
        try:
            with suppress(DuplicateSequence):
                await replica.host.router.ask(place, request, payload, within=_WRITE_S, bulk=True)
            self._written += batch.count
        except (OutOfOrderSequence, UnknownProducer) as error:
            known = error.details.get("expected", 0) - first
            if known > 0:  # a former leader has sent a part of them
                self._written += known
            else:  # the topic is a new one, or has forgotten this producer
                self._renew()
        self._has_written.set()
        self._has_written.clear()
        if self._written >= end:
            await asyncio.sleep(_COLLECT_S)

    def _encode(self, end: int, bytes_max: int) -> BatchBuilder:
        spec, now_ms = self._replica.log.spec, self._replica.host.wall_ms()
        done = [(STATE_HEADER, DONE), (TOPIC_HEADER, spec.topic_id)]
        failed = [(STATE_HEADER, FAILED), done[1], (REASON_HEADER, b"the result is too large")]
        batch = BatchBuilder(min(bytes_max, _BATCH_BYTES))
        for offset, value in islice(self._replica.machine.queues.outbox.results, self._written, end):
            fits = len(value) + _RECORD_BYTES <= bytes_max  # unless the limit was lowered since
            key = result_key(spec.partition, offset)
            if batch.append(now_ms, key, value if fits else b"", done if fits else failed) is None:
                break
        return batch
