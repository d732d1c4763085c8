"""The logic that the blocking and the asyncio record iterators share.

The code that waits, and the loop that returns records one by one, are in ``sync.consumer`` and
``aio.consumer``.
"""

import weakref
from functools import partial
from typing import Any, Final

from raftlog.client.consumer.actions import Actions, Wait
from raftlog.client.consumer.assignment import StopOffsets
from raftlog.client.consumer.bounded_read import BoundedRead
from raftlog.client.consumer.compaction_check import compacted_beyond
from raftlog.client.consumer.core import ConsumerCore
from raftlog.client.consumer.exclusive_use import ExclusiveUse
from raftlog.client.consumer.mirrors import wait_for_mirrors
from raftlog.client.consumer.offsets import check_timeout, stops_at_end
from raftlog.errors import IncompleteRead, OffsetOutOfRange

EXTENSIONS_MAX: Final = 10
"""How often an iteration moves its end to catch up with compaction, before it gives up with an error."""


class Iteration:
    """One iteration over a consumer's records. An exception raised while waiting for a record does not end
    it.

    Args:
        core: The consumer's core.
        use: Tracks which thread or task is using the consumer.
        until: "end" stops after the records that are committed when the iteration begins (see
            ``read_ends``). None never stops.
        idle_timeout: Stop when no record has arrived for this many seconds.

    Raises:
        ConfigError: ``until`` or ``idle_timeout`` is invalid.
    """

    __slots__ = (
        "__weakref__",
        "_assignment",
        "_bounded_read",
        "_core",
        "_deserializes",
        "_extension_count",
        "_has_begun",
        "_idle_timeout",
        "_is_over",
        "_stop_offsets",
        "_stops_at_end",
        "_use",
        "_weak_self",
        "user",
    )

    def __init__(
        self, core: ConsumerCore, use: ExclusiveUse, until: object, idle_timeout: float | None
    ) -> None:
        self._core = core
        self._assignment = core.assignment
        self._use = use
        self._deserializes = core.deserializes
        self._stops_at_end = stops_at_end(until)
        self._idle_timeout = check_timeout(idle_timeout, "idle_timeout")
        self._stop_offsets: StopOffsets | None = None
        self._bounded_read: BoundedRead | None = None
        self._extension_count = 0
        self._has_begun = False
        self._is_over = False
        self._weak_self = weakref.ref(self)
        self.user: Any = None
        """The thread or task that most recently requested a record."""

    def _has_ended(self) -> bool:
        """Return whether the iteration is over, for example because the consumer was closed."""
        if self._has_begun and self._assignment.closed and not self._core.has_committed_ahead:
            self._is_over = True
        return self._is_over

    def _wait_for_records(self) -> Actions[bool]:
        """Wait for records, and make them available to the iterator in ``assignment.current``.

        Returns:
            False at the end of the iteration.

        Raises:
            Closed: The consumer is closed.
            Any error that :meth:`ConsumerCore.take` raises.
        """
        core = self._core
        assignment = self._assignment
        if core.config.auto_commit:
            yield from core.commit_processed()

        assignment.idle_timeout = self._idle_timeout
        if self._stops_at_end and self._stop_offsets is None:
            yield from self._begin_bounded_read()
        self._has_begun = True

        deadline = core.deadline(self._idle_timeout)
        while True:
            # Read the counter before looking for records, so that the wait below notices any that arrive in
            # between.
            arrivals_before = core.arrival_count
            assignment.begin_reading(self._weak_self, self._stop_offsets)
            # With at-most-once semantics, records are committed before they are returned. No other consumer
            # will read those, so release them to the iterator before any rebalance.
            if core.has_committed_ahead:
                core.release_current()
                return True

            if core.needs_update:
                # In a bounded read (``until="end"``), the update looks up where the read ends in newly
                # assigned partitions. That lookup may wait for an open transaction.
                has_new_ends = yield from self._update_assignment()
                if has_new_ends:
                    # That wait may have used up the timeout, and the records behind the transaction
                    # have yet to be fetched.
                    deadline = core.deadline(self._idle_timeout)

            if core.decode_current():
                if core.config.commits_before_processing:
                    yield from core.in_group.commit_decoded(assignment.current)
                # Let the iterator return the decoded records without coming back here for each.
                core.release_current()
                return True

            bounded_read = self._bounded_read
            if bounded_read is not None and bounded_read.may_end(
                has_read_own_partitions=assignment.all_stopped()
            ):
                has_end_moved = yield from self._follow_compaction()
                if has_end_moved:
                    continue
                self._is_over = True
                return False

            if deadline.over():
                if bounded_read is not None:
                    bounded_read.check_complete(self._idle_timeout)
                self._is_over = True
                return False

            if core.config.auto_commit:
                yield from core.commit_processed()
            yield Wait(partial(core.when_arrived, arrivals_before), core.wait_s(deadline))

    def _update_assignment(self) -> Actions[bool]:
        """Apply assignment changes. Return whether the ends of new partitions were looked up."""
        lookups_before = self._assignment.end_lookup_count
        try:
            yield from self._core.update_assignment()
        except IncompleteRead:
            # Otherwise the program's next call, such as ``commit``, would look up the ends and fail too.
            self._assignment.begin_reading(reader=None, stop_offsets=None)
            raise
        return self._assignment.end_lookup_count != lookups_before

    def _begin_bounded_read(self) -> Actions[None]:
        """Find the offsets at which an iteration with ``until="end"`` stops."""
        core = self._core
        yield from core.follow_topic_changes()
        topics = sorted({name.topic for name in self._assignment.names()})
        yield wait_for_mirrors(core._cluster, topics, self._idle_timeout)

        self._bounded_read = BoundedRead(core)
        if core.rebalance is None:
            self._stop_offsets = yield self._assignment.end_offsets()
        else:
            # A member looks up its ends in its next rebalance, which first drops the partitions that it has
            # lost. Those of a deleted topic would make the lookup fail.
            self._stop_offsets = {}

    def _follow_compaction(self) -> Actions[bool]:
        """Extend a bounded read in the partitions that have been compacted beyond its stop offsets, and
        return whether there are any.

        Compaction may have replaced a record before the stop offset by one after it, and the read would then
        lack that key. A group's read is not extended, because its next run gets the newer records.
        """
        core = self._core
        if core.config.group is not None:
            return False
        stops = core.stops_in_compacted_topics(self._stop_offsets or {})
        if not stops:
            return False
        later_stops = yield compacted_beyond(core._cluster, stops)
        if not later_stops:
            return False

        if self._extension_count >= EXTENSIONS_MAX:
            topic, partition = min(later_stops)
            raise OffsetOutOfRange(
                f"the records that were read may lack keys: compaction of {topic}[{partition}] has passed "
                f"the end of this read {self._extension_count + 1} times, and removes the records that "
                "newer ones replace",
                hint="read faster, or set the topic's min_compaction_lag_ms above the time that a read takes",
            )

        self._extension_count += 1
        self._assignment.add_stop_offsets(later_stops)
        return True

    def _end(self) -> None:
        self._is_over = True
        if self._use.iteration is self._weak_self:
            self._use.iteration = None
        if self._assignment.reader is self._weak_self:
            self._assignment.reader = None
