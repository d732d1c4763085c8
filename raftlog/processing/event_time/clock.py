"""The rules by which the watermark of one source partition advances. This module does no I/O.

Five kinds of evidence reach an :class:`InputClock`:

- A *record* advances the watermark to its time minus the lateness, unless it is an outlier (``outliers``).
- A *lookup* that keeps finding the partition empty makes it idle, and then advances the watermark with the
  clock (``idleness``).
- A *break* is a period in which producers may have been unable to write: an outage of the brokers, of a
  mirror (``mirrored_inputs``) or of the worker. It restarts the idle time, and begins a grace period.
- *Forwarded watermarks* come from an earlier stage, and take the place of all of the above.
- The end of a join's *table load* lets the watermark take effect.

``partition`` combines the clocks of a partition's inputs.
"""

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from statistics import median_low
from typing import Any, Final

from msgspec import UNSET

from raftlog.model.stateful import FOREVER, NEVER
from raftlog.processing.event_time.idleness import BUFFERED_MS_MAX, Lookup
from raftlog.processing.stored_state.layout import Forwarded, InputProgress
from raftlog.util.lazy_numpy import np

JUMP_MS: Final = 60_000
"""A record that is more than this far ahead of the records before it may be an outlier. A live run tolerates
the same distance from the worker's clock (``AHEAD_MS``).
"""

SAMPLE_MIN: Final = 5
SAMPLE_MAX: Final = 100
"""The position follows the latest batch of records, within these bounds. If more than half of that sample is
far ahead, it counts as a real jump in time.
"""


# Tracks how far in event time the replay of one input has got. This module does no I/O.
#
# The watermark normally says that. But two neighbouring records with a wrong year pass the check in
# `outliers`, and raise the watermark for good. The input's remaining records then count only as long as the
# other partitions, or the other side of a join, have not passed their time. If the input waited for those,
# all its records would be late. During a replay, the input is therefore compared with others by its
# *position*, and it holds them back at that position instead of at its watermark.


class Replay:
    """The replay of an input, which lasts from when it has a backlog of old records until it has caught up.

    Args:
        position: the position until enough records have been read.
        batch_records: the stage's setting of that name.
    """

    def __init__(self, position: int, batch_records: int) -> None:
        self.position = position
        """The input's watermark, or a lower time if most of the latest records were behind the watermark."""
        self.times: Final = deque[int](maxlen=min(max(batch_records, SAMPLE_MIN), SAMPLE_MAX))
        """The event times of the latest records."""

    def update(self, watermark: int, lateness_ms: int) -> None:
        """Compute the position, after a step has processed records of the input."""
        if len(self.times) >= SAMPLE_MIN:
            typical = median_low(self.times)
            self.position = watermark if typical >= watermark else typical - lateness_ms


def highest(watermarks: Iterable[int | None]) -> int:
    """Return the highest watermark, ignoring the infinite one that ``until="drain"`` sets."""
    return max((mark for mark in watermarks if mark is not None and mark < FOREVER), default=NEVER)


def combined(watermarks: Sequence[int], limits: Sequence[int], confirmed: int = FOREVER) -> int:
    """Combine the watermarks of several inputs, or of several upstream partitions, into one.

    The result is usually the lowest watermark, but idle inputs do not hold it back. If all inputs are idle,
    the result is the highest finite watermark.

    Args:
        limits: how far each input allows the result to advance. For an active input, this is its watermark.
            An idle input has a higher limit.
        confirmed: the highest value to which the result may advance past an idle input.
    """
    past_idle_inputs = min(highest(watermarks), confirmed)
    return min(*limits, max(min(watermarks), past_idle_inputs))


class InputClock:
    """The watermark of one source partition. Only its methods change its attributes, except
    ``unapplied_lookup``.

    Args:
        lateness_ms: how far the watermark stays behind the records, or None if it does not follow them.
        idle_after_ms: the ``idle`` timeout, or None if silence does not advance this watermark.
        silence_bound: see :attr:`Work.silence_bound`.
        replay_batch: the stage's ``batch_records`` if the input needs a :class:`Replay`, and otherwise 0.
        is_held: whether the watermark stays where it is until the input ends, as for a window in a drain.
    """

    def __init__(
        self,
        lateness_ms: int | None,
        idle_after_ms: int | None,
        silence_bound: Callable[[int], int] | None = None,
        replay_batch: int = 0,
        *,
        is_held: bool = False,
    ) -> None:
        self.is_held: Final = is_held
        self._replay_batch: Final = replay_batch
        self._silence_bound: Final = silence_bound
        self.lateness_ms: Final = lateness_ms
        self._idle_after_ms: Final = idle_after_ms

        self._watched_since_ms = NEVER
        """Since when the worker has watched this input without a break."""
        self.ceiling_ms = FOREVER
        """The highest event time that may advance the watermark, which is normally FOREVER.

        After an outage, a lower value holds the watermark back until producers have sent their buffered
        records.
        """
        self._grace_until_ms = NEVER
        self._grace_end_offset: int | None = None
        """The partition's end offset at the end of the grace period in which producers may send the records
        that they buffered during an outage. The watermark does not advance until this offset has been
        processed.
        """

    def restore(self, saved: InputProgress) -> None:
        """Return to a committed state. Call this before any other method."""
        self.watermark = saved.watermark
        # State of release 1.1 lacks ``newest``. If it is missing, use the watermark instead, unless a drain
        # has set that to FOREVER. If it is stored, keep it even if idleness has moved the watermark further,
        # or silence would close one more window after each restart.
        self.newest = saved.watermark if saved.newest == NEVER and saved.watermark < FOREVER else saved.newest
        """The highest event time so far."""
        self._highest_capped_time_ms = NEVER
        """The highest event time that was capped by ``ceiling_ms``. The watermark catches up to it when the
        cap is lifted.
        """

        self.quiet_since_ms = saved.quiet_since_ms
        # This is how far idleness has already advanced the watermark since ``quiet_since_ms``.
        self._advanced_while_idle_ms = saved.idle_ms
        self.load_until = saved.load_until
        """While a join's table is being loaded, the offset that it must reach before the watermark may
        advance. Otherwise 0.
        """
        self.checked_ms = FOREVER
        """The wall-clock time at which this idle input was last found empty, or FOREVER if it is not idle.

        For an input from an earlier stage, this is the oldest such time among that stage's idle partitions.
        """
        self._idle_limit = NEVER
        """How far the partition's watermark may pass this input's own, because the input is idle."""

        self._interrupted_silence: tuple[int | None, int, int, int] | None = None
        """The state of idleness before the latest activity, which :meth:`note_dropped` may restore."""
        self._undropped_record_count = 0
        """How many of the records that have ended that silence have not been dropped."""
        self.unapplied_lookup: Lookup | None = None
        """The latest lookup that found nothing to poll, if polled records were still waiting."""

        self.replay: Replay | None = None
        # A position, which is an event time, is stored only while a backlog is being replayed.
        if saved.position is not UNSET:
            self.begin_replay(saved.position)
        self.upstream: Forwarded | None = None
        if saved.upstream is not None:
            self.accept_forwarded(saved.upstream)

    def progress(self, topic_id: str, offset: int) -> InputProgress:
        """Return what :meth:`restore` needs, for an input that has been processed up to ``offset``."""
        has_idle_timeout = self._idle_after_ms is not None
        return InputProgress(
            topic_id,
            offset,
            watermark=self.watermark,
            upstream=self.upstream,
            newest=self.newest,
            quiet_since_ms=self.quiet_since_ms if has_idle_timeout else None,
            idle_ms=self._advanced_while_idle_ms if has_idle_timeout else 0,
            load_until=self.load_until,
            position=UNSET if self.replay is None else self.replay.position,
        )

    @property
    def limit(self) -> int:
        """The time up to which this input lets the partition's watermark advance."""
        if self.load_until:
            return NEVER
        return max(self.watermark, self._idle_limit) if self.replay is None else self.replay.position

    @property
    def is_idle(self) -> bool:
        """Whether this input has had no records for long enough to count as idle.

        The value is always False for an input that is written by an earlier stage.
        """
        return self.lateness_ms is not None and self.limit == FOREVER

    @property
    def promised_limit(self) -> int:
        """How far this input allows the next stage's watermark to advance.

        The value must stay safe even if this stage stops now. An idle input may receive a record at any
        moment, so its limit is based on the time at which it was last found empty.
        """
        if self.lateness_ms is None or not self.is_idle:
            return self.limit
        return max(self.watermark, self.checked_ms - self.lateness_ms)

    @property
    def highest_watermark(self) -> int:
        """The highest watermark of this input or its upstream partitions, ignoring the infinite one that
        ``until="drain"`` sets.
        """
        return highest([self.watermark, *(self.upstream.marks if self.upstream else ())])

    # -- records ---------------------------------------------------------------------------------------------

    @property
    def ordinary_time_max(self) -> int:
        """The highest time that the next record can have without being a possible outlier."""
        # The records of a join's table are not in time order during its initial load.
        if self.lateness_ms is None or self.load_until or self.is_held:
            return FOREVER
        return self.watermark + self.lateness_ms + JUMP_MS

    def note_record(self, at: int, wall_ms: int, is_outlier: bool) -> bool:
        """Advance the watermark for a record with the event time ``at``, and return whether it has moved.

        An *outlier*, whose time is far ahead of the records around it, does not advance the watermark. No
        record does if ``lateness_ms`` is None, as when the watermark comes from an earlier stage.
        """
        if at > self.newest:
            self.newest = at
        # While a backlog is being replayed, its position is estimated from the times of the latest records.
        if self.replay is not None:
            self.replay.times.append(at)

        if is_outlier or self.lateness_ms is None or self.is_held:
            return False
        # Cap the time at the worker's clock, so that a producer with a fast clock cannot advance the
        # watermark and make other producers' records late.
        if at > wall_ms:
            at = wall_ms
        # After an outage, a ceiling holds the watermark back until the producers have sent their buffered
        # records. Remember the real time, so that the watermark can catch up afterwards.
        if at > self.ceiling_ms:
            self._highest_capped_time_ms = max(self._highest_capped_time_ms, at)
            at = self.ceiling_ms

        # These lines repeat advance_to, which saves a call for each record of a window with a function.
        watermark = at - self.lateness_ms
        if watermark <= self.watermark:
            return False
        self.watermark = watermark
        return True

    def advance_to(self, watermark: int) -> bool:
        """Raise the watermark to this value, and return whether it was lower."""
        has_moved = watermark > self.watermark
        if has_moved:
            self.watermark = watermark
        return has_moved

    def note_loaded(self) -> None:
        """Note that a join's table has been read up to ``load_until``."""
        self.load_until = 0

    # -- runs of records -------------------------------------------------------------------------------------

    def watermarks_met(self, times: Any, wall_ms: int, time_max: int) -> Any:
        """Return what the watermark will be before each of the next records, given their times as an array.

        The result ends before the first record whose time is invalid, or which may be an outlier.
        """
        is_valid = (times >= 0) & (times <= time_max)
        times = times if is_valid.all() else times[: is_valid.argmin()]
        watermarks = np.full(len(times), self.watermark)
        if self.lateness_ms is None or self.is_held:
            return watermarks

        newest = np.minimum(np.maximum.accumulate(times[:-1]), min(wall_ms, self.ceiling_ms))
        np.maximum(watermarks[1:], newest - self.lateness_ms, out=watermarks[1:])
        may_be_outlier = times - (self.lateness_ms + JUMP_MS) > watermarks
        # A record is no outlier if the next one is close to it (see ``outliers``).
        may_be_outlier[:-1] &= times[:-1] - times[1:] > JUMP_MS
        return (
            watermarks[: may_be_outlier.argmax()]
            if may_be_outlier.any() and not self.load_until
            else watermarks
        )

    def note_run(self, times: Any) -> None:
        """Note all times of a run, after :meth:`note_record` has received only the highest
        one.
        """
        if self.replay is not None:
            self.replay.times.pop()
            self.replay.times.extend(map(int, times[-SAMPLE_MAX:]))

    # -- replays ---------------------------------------------------------------------------------------------

    def begin_replay(self, position: int = NEVER) -> None:
        """Note that the input has a backlog of old records.

        The position does not start at the watermark, because outliers may have raised that earlier.
        """
        if self.replay is None and self._replay_batch:
            self.replay = Replay(position, self._replay_batch)

    def end_replay(self) -> None:
        """Note that the input has caught up."""
        self.replay = None

    # -- lookups ---------------------------------------------------------------------------------------------

    def note_active(self, now_ms: int, waiting: int = 0, received: int = 0) -> None:
        """Note that the input has records, even if they cannot be read yet.

        Args:
            waiting: the number of records that were polled earlier, and are not processed yet.
            received: the number of records that have just been polled.
        """
        # If more records are undropped than are waiting, one has been processed and has ended the silence.
        if self._interrupted_silence is None or self._undropped_record_count > waiting:
            self._interrupted_silence = (
                self.quiet_since_ms,
                self._advanced_while_idle_ms,
                self._idle_limit,
                self.checked_ms,
            )
            self._undropped_record_count = waiting
        self._undropped_record_count += received
        self.quiet_since_ms = now_ms
        self._advanced_while_idle_ms = 0
        self._end_idleness()

    def note_dropped(self) -> bool:
        """Note that ``where`` has dropped a record without a time. If only such records have ended the
        input's silence, resume that silence and return True.
        """
        self._undropped_record_count -= 1
        if self._undropped_record_count or self._interrupted_silence is None:
            return False
        self.quiet_since_ms, self._advanced_while_idle_ms, self._idle_limit, self.checked_ms = (
            self._interrupted_silence
        )
        self._interrupted_silence = None
        # If such records arrive steadily, some are waiting at every lookup.
        if self.unapplied_lookup is not None:
            self.note_quiet(self.unapplied_lookup)
        return True

    def _end_idleness(self) -> None:
        if self.upstream is None:
            self._idle_limit = NEVER
            self.checked_ms = FOREVER

    def note_quiet(self, lookup: Lookup) -> bool:
        """Note that a lookup has found no unread records. If the input has had none for the whole ``idle``
        timeout, mark it as idle and advance its watermark.

        ``lookup`` is the time at which the worker requested the input's end offset, both on the monotonic
        clock (``steady_ms``) and on the wall clock. Return True if this call has set ``quiet_since_ms``, the
        start of the silence, which must then be committed.
        """
        # :meth:`note_dropped` keeps these two to resume an earlier silence. This lookup makes them obsolete.
        self._interrupted_silence = self.unapplied_lookup = None
        # Without an ``idle`` timeout, silence never advances this input's watermark.
        if self._idle_after_ms is None:
            # ``checked_ms`` is below FOREVER if the previous stage has reported idle partitions, and says
            # when it last found them empty. A stage that has ended no longer updates that, so use the time of
            # this lookup.
            if self.checked_ms < FOREVER and self.has_upstream_ended:
                self.checked_ms = lookup.wall_ms
            return False

        is_newly_quiet = self.quiet_since_ms is None
        if self.quiet_since_ms is None:
            self.quiet_since_ms = lookup.steady_ms
        # Only silence that this worker has watched without an outage counts towards the timeout.
        observed_quiet_ms = lookup.steady_ms - max(self.quiet_since_ms, self._watched_since_ms)
        if observed_quiet_ms < self._idle_after_ms:
            self._end_idleness()
            return is_newly_quiet

        # The input is idle, so it no longer holds back the partition's other inputs.
        self._idle_limit = FOREVER
        self.checked_ms = lookup.wall_ms
        if NEVER < self.watermark < FOREVER:
            self._advance_with_clock(lookup, quiet_ms=lookup.steady_ms - self.quiet_since_ms)
        return is_newly_quiet

    def _advance_with_clock(self, lookup: Lookup, *, quiet_ms: int) -> None:
        """Advance the watermark of an idle input, so that in total it has moved by up to ``quiet_ms``.

        That period includes time in which no worker checked the input, because producers have since had the
        whole ``idle`` timeout to send any buffered records.
        """
        remaining_ms = quiet_ms - self._advanced_while_idle_ms
        limit = lookup.wall_ms - (self.lateness_ms or 0)
        # Before a tumbling window, silence may close the window of the newest record, but no later one.
        if self._silence_bound is not None:
            limit = min(limit, self._silence_bound(self.newest))

        step_ms = max(0, min(remaining_ms, limit - self.watermark))
        self.watermark += step_ms
        self._advanced_while_idle_ms += step_ms

    # -- breaks ----------------------------------------------------------------------------------------------

    def take_over(self, now: Lookup, *, is_break: bool) -> None:
        """Note that a worker has loaded the partition.

        Args:
            is_break: whether the time without a worker counts as a break. The brokers may have been down
                while the worker was, so producers may still have old records buffered.
        """
        if is_break:
            break_ms = 0
            if self.watermark != NEVER:
                break_ms = now.wall_ms - self.watermark - (self.lateness_ms or 0)
            grace_ms = min(break_ms, self._idle_after_ms or 0)
            self.note_break(now.steady_ms, now.steady_ms + grace_ms, now)

        if (self.quiet_since_ms or 0) + self._advanced_while_idle_ms > now.steady_ms:
            # According to the stored state, the partition has been quiet until a time that is still in the
            # future. The previous worker's clock must have been ahead, so start measuring the quiet time
            # again.
            self.quiet_since_ms = None
            self._advanced_while_idle_ms = 0

    def note_break(self, ended_ms: int, grace_until_ms: int, now: Lookup) -> None:
        """Restart the idle time at ``ended_ms``, and keep the watermark where it is until all records that
        arrive before ``grace_until_ms`` are processed. Both times are on the monotonic clock.

        When an outage ends, the producers of a partition send their buffered records one after another. If
        the watermark advanced as usual, the first producer's newest record would make the other producers'
        older records late.
        """
        self._watched_since_ms = max(self._watched_since_ms, ended_ms)
        if self.lateness_ms is not None and grace_until_ms > max(now.steady_ms, self._grace_until_ms):
            self._grace_until_ms = grace_until_ms
            self._grace_end_offset = None
            self.ceiling_ms = max(self.watermark + self.lateness_ms, now.wall_ms - BUFFERED_MS_MAX)

    def end_grace_if_due(self, lookup: Lookup | None, end: int, processed: int) -> bool:
        """End the grace period that follows a break, if the producers' buffered records have been processed.

        The watermark is held back during that period. Return whether it has now advanced.

        Args:
            lookup: the request that has just found the end offset ``end``, if there was one.
            processed: the offset of the first record that has not been processed.
        """
        if self.ceiling_ms == FOREVER:
            return False
        if self._grace_end_offset is None and lookup is not None and lookup.steady_ms >= self._grace_until_ms:
            self._grace_end_offset = end
        if self._grace_end_offset is None or processed < self._grace_end_offset:
            return False
        self.ceiling_ms = FOREVER
        return self.advance_to(self._highest_capped_time_ms - (self.lateness_ms or 0))

    # -- watermarks from upstream ----------------------------------------------------------------------------

    def has_other_writer(self, new: Forwarded) -> bool:
        """Return whether the watermarks in ``new`` show that two different stages write to this topic.

        It does not count as a second writer if the same group has changed its sources, or if a new group with
        the same sources has replaced the old one.
        """
        old = self.upstream
        if old is None or None in (old.source, new.source):
            return False
        if new.group is not None and new.group in (old.group, old.former_group):
            return new.group != old.group
        return old.source != new.source

    def accept_forwarded(self, new: Forwarded) -> None:
        """Store the watermarks that the previous stage has sent. :meth:`follow_upstream` applies them."""
        self.upstream = (self.upstream or Forwarded(0, {})).updated(new)
        self._idle_limit, _ = self.upstream.slowest
        self.checked_ms = min(self.upstream.checked.values(), default=FOREVER)

    def follow_upstream(self, confirmed: int) -> None:
        """Advance this input's watermark from those of the previous stage, once all that stage's partitions
        have reported one.
        """
        if self.upstream is not None and self.upstream.watermarks:
            marks = [NEVER if mark is None else mark for mark in self.upstream.marks]
            watermark = combined(marks, [self._idle_limit], confirmed)
            if watermark == FOREVER or not self.is_held:
                self.advance_to(watermark)

    @property
    def has_upstream_ended(self) -> bool:
        """Whether the upstream stage has finished its last run, or is of a kind that would not say so."""
        if (known := self.upstream) is None:
            return self.newest > NEVER  # a forwarding stage writes watermarks with its first outputs
        return known.source is None or (
            known.first_missing is None
            and all(index in known.ended or at == FOREVER for index, at in known.watermarks.items())
        )
