"""Sends a mirror's requests to Kafka in the background, and reconnects after failures.

A *check* looks up the topic's metadata and end offsets, and a *read* fetches records. The next request of
each kind starts only after the worker has taken the previous result, which bounds the worker's memory.
Results are applied only when the worker calls this module, so a partition's state never changes during a
commit.

Partitions whose leaders have not responded in time are *slow*, and get a check of their own. An unreachable
Kafka broker therefore does not delay the checks of the other brokers' partitions.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection
from functools import partial
from typing import Any, Final, TypeAlias, TypeVar

from raftlog.errors import ConfigError, ConnectionLost, RaftlogError
from raftlog.net.network import ignore_exception
from raftlog.processing.mirror.arguments import Mirror
from raftlog.processing.mirror.kafka_client import Cursor, Fetched, KafkaTopic
from raftlog.processing.mirror.partition import CHECK_MS, Check, MirroredPartition

T = TypeVar("T")
_Checks: TypeAlias = dict[MirroredPartition, Check | None]

_PACE_S: Final = 0.05
"""The minimum interval between two fetches from Kafka once the mirror has caught up. Each fetch that returns
records also costs a metadata request to Kafka and a transaction in raftlog.
"""
_BACKOFF_S_MAX: Final = 5.0


class Feed:
    """The connection of one worker to Kafka.

    Args:
        parts: a live view of the worker's partitions.
        wake: called when there is a result to take.
    """

    def __init__(
        self,
        mirror: Mirror,
        parts: Collection[MirroredPartition],
        wall_ms: Callable[[], int],
        wake: Callable[[], None],
    ) -> None:
        self.topic: KafkaTopic | None = None
        """The metadata of Kafka's topic, as of the latest lookup."""
        self.failure: RaftlogError | None = None
        """The latest error that affected all partitions. The next successful lookup in Kafka clears it."""

        self._mirror = mirror
        self._parts = parts
        self._wall_ms = wall_ms
        self._wake = wake
        self._clock = asyncio.get_running_loop().time
        # Calling the mirror's settings creates a client for Kafka.
        self._kafka = mirror()

        self._checks_in_flight: dict[bool, asyncio.Task[_Checks]] = {}
        """The *checks* in flight, which are lookups of Kafka's offsets. The key is True for the check of the
        partitions whose leaders did not respond in time before.
        """
        self._assigned: set[Cursor] = set()
        self._read_in_flight: asyncio.Task[tuple[str | None, dict[Cursor, Fetched]]] | None = None

        self._next_check_at = 0.0
        self._next_read_at = 0.0
        self._backoff_s = 0.0

    def close(self) -> None:
        """Cancel the requests, and close the client."""
        for task in filter(None, (*self._checks_in_flight.values(), self._read_in_flight)):
            task.cancel()
        self._checks_in_flight = {}
        self._read_in_flight = None
        self._kafka.close()

    def check_soon(self) -> None:
        """Look up Kafka's offsets without the usual pause, because a newly assigned partition needs them."""
        if self.failure is None:
            self._next_check_at = 0.0

    def start_requests(self) -> None:
        """Start the next offset lookup if it is due, and the next fetch if none is in flight."""
        # A round of checks starts when the ordinary check has ended, even if that of the slow partitions has
        # not.
        if False not in self._checks_in_flight and self._clock() >= self._next_check_at:
            self._next_check_at = self._clock() + CHECK_MS / 1000
            for is_slow in sorted(
                {False, *(part.is_slow for part in self._parts)} - self._checks_in_flight.keys()
            ):
                parts = [part for part in self._parts if part.is_slow == is_slow]
                self._checks_in_flight[is_slow] = asyncio.create_task(self._check(parts, is_slow))
                self._checks_in_flight[is_slow].add_done_callback(self._on_done)

        if self._read_in_flight is None and any(part.cursor for part in self._parts):
            self._read_in_flight = asyncio.create_task(self._read())
            self._read_in_flight.add_done_callback(self._on_done)

    def _on_done(self, task: asyncio.Task[Any]) -> None:
        ignore_exception(task)
        self._wake()

    def _result(self, task: asyncio.Task[T]) -> T | None:
        """Return the result of a request. If the request has failed, replace the client and return None."""
        try:
            return task.result()
        except RaftlogError as error:
            if isinstance(error, ConfigError) and self.topic is None:
                raise  # these settings have never worked, so waiting will not help
            self.failure = error

        self.close()
        self._kafka = self._mirror()
        self._next_check_at = self._clock() + self._backoff_s
        self._backoff_s = min(self._backoff_s + 1, _BACKOFF_S_MAX)
        for part in self._parts:
            part.stop_reading(self.failure)
        return None

    # -- checks ----------------------------------------------------------------------------------------------

    async def _check(self, parts: list[MirroredPartition], is_slow: bool) -> _Checks:
        """Look up the offsets of these partitions in Kafka. The result is None for a partition without a
        response.

        ``is_slow`` means that their leaders did not respond in time before, so the lookup waits longer.
        """
        kafka = self._kafka
        began_ms = self._wall_ms()
        look_up = partial(kafka.offsets, is_patient=is_slow)
        # A partition that is not being read also needs its earliest offset and the one that ``start``
        # selects, to decide where reading begins.
        not_reading = {part.view.index for part in parts if part.cursor is None}
        # Request the metadata before the offsets. Without fresh metadata, librdkafka would keep requesting
        # offsets with an outdated leader epoch after a Kafka broker has restarted.
        topic = self.topic = await kafka.describe()

        indices = {part.view.index for part in parts} - topic.leaderless
        # The destination may have more partitions than Kafka's topic. Those count as empty.
        absent = {index: 0 for index in indices if index >= topic.partitions}
        ends = await look_up(indices - absent.keys(), "high watermark")
        firsts = await look_up(not_reading & ends.keys(), "earliest")
        starts = await self._start_offsets(look_up, firsts, ends)

        ends = ends | absent
        firsts = firsts | absent
        starts = starts | absent

        checks: _Checks = dict.fromkeys(parts)
        for part in parts:
            index = part.view.index
            has_start = index in firsts and index in starts
            has_all_responses = index in ends and (has_start or index not in not_reading)
            if has_all_responses:
                checks[part] = Check(
                    topic,
                    began_ms=began_ms,
                    ended_ms=self._wall_ms(),
                    end=ends[index],
                    log_start=firsts.get(index),
                    start=starts.get(index),
                )
        return checks

    async def _start_offsets(
        self, look_up: Callable[..., Awaitable[dict[int, int]]], firsts: dict[int, int], ends: dict[int, int]
    ) -> dict[int, int]:
        """Return the offsets that the mirror's ``start`` selects in the partitions of ``firsts``."""
        start = self._mirror.start
        if start == "earliest":
            return firsts

        offsets_at_start = await look_up(list(firsts), start)
        # A time that is later than all records gives -1, and then copying starts at the end.
        return {index: ends[index] if offset < 0 else offset for index, offset in offsets_at_start.items()}

    def take_checks(self) -> dict[MirroredPartition, Check]:
        """Return the results of finished offset lookups, for the partitions that the worker still owns."""
        checks: _Checks = {}
        for is_slow in [key for key, task in self._checks_in_flight.items() if task.done()]:
            if (finished := self._result(self._checks_in_flight.pop(is_slow))) is None:
                return {}
            checks |= finished
            self.failure = None

        for part, check in checks.items():
            if check is None and part.is_slow:
                place = f"{self._mirror.source}[{part.view.index}]"
                part.stop_reading(ConnectionLost(f"Kafka's partition {place} has no leader that responds"))
            part.is_slow = check is None
        return {part: check for part in self._parts if (check := checks.get(part))}

    # -- reads -----------------------------------------------------------------------------------------------

    async def _read(self) -> tuple[str | None, dict[Cursor, Fetched]]:
        if not any(part.cursor and part.note and part.note.lag for part in self._parts):
            await asyncio.sleep(self._next_read_at - self._clock())
        self._next_read_at = self._clock() + _PACE_S

        await self._assign_cursors()

        fetched = await self._kafka.read()
        # If the Kafka topic is deleted and recreated, librdkafka silently continues in the new topic at the
        # old offsets. Its messages carry no topic id, so request the id after each fetch, to verify which
        # topic the records came from.
        topic_id = (await self._kafka.describe()).topic_id if fetched else None
        return topic_id, fetched

    async def _assign_cursors(self) -> None:
        """Make Kafka's client read at the partitions' current cursors, if those have changed."""
        cursors = [part.cursor for part in self._parts if part.cursor]
        before = self._assigned
        self._assigned = set(cursors)
        if self._assigned != before:
            await self._kafka.assign(cursors)
            # If librdkafka already knows a partition's current leader, it does not validate a cursor that is
            # assigned there, and we would miss an unclean election. A seek always validates.
            for cursor in (added for added in cursors if added not in before and added.epoch is not None):
                await self._kafka.seek(cursor)

    def take_reads(self) -> dict[MirroredPartition, Fetched]:
        """Return the records of a finished fetch, by partition.

        Partitions that were revoked, or that have stopped or restarted reading since the fetch began, are
        left out.
        """
        if (task := self._read_in_flight) is None or not task.done():
            return {}
        self._read_in_flight = None
        topic_id, fetched = self._result(task) or (None, {})

        taken = {}
        for part in self._parts:
            if part.cursor is not None and part.note is not None and part.cursor in fetched:
                if part.note.position.topic_id == topic_id:
                    taken[part] = fetched[part.cursor]
                    self._backoff_s = 0.0
                else:
                    part.stop_reading()
        return taken
