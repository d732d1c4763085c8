"""Measures for how long all calls of a worker have failed, and counts its dead letters in a row.

Processors and queues share these measures. This module does no I/O and reads no clock.
"""

import math
from random import Random
from typing import Final

import msgspec

from raftlog.client.work.failure_rule import is_invalid_record
from raftlog.client.work.runner import retry_signal
from raftlog.config import ProcessConfig, QueueConfig
from raftlog.errors import ProcessingFailed, WorkerDied
from raftlog.util.backoff import FIRST_RECORD_DELAY_S, backoff_s

GIVE_UP_S: Final = 180.0
"""A run with ``until`` raises once a worker's calls have only failed for this long."""
GIVE_UP_EARLY_S: Final = 10.0
"""The same limit if no call has ever succeeded, no delay was requested, and ``retries`` is not set."""
REPLACE_S: Final = 60.0
"""A worker is replaced when its calls have only failed for this long. Each replacement doubles the time."""
REPLACE_MAX_S: Final = 3600.0
"""The longest time between two replacements of a worker whose calls only fail."""
NEW_CALL_PAUSE_MAX_S: Final = 10.0
"""The longest pause before a worker without an order tries new records, while all its calls fail.

Only a new record can show that the failing ones are at fault, so this is shorter than their own delay.
"""
_FAILURES_WITHOUT_PAUSE: Final = 5
"""This many new records may fail in a row without a pause, so that a few bad ones slow nothing down."""
NAMED_FAILURES_MAX: Final = 1_000
"""The default of ``failures_max`` for the dead letters that ``dead_letter_on`` makes."""
EXHAUSTED_FAILURES_MAX: Final = 100
"""The default of ``failures_max`` for the dead letters that ``retries`` makes."""


class NeedsNewProcess(ProcessingFailed):
    """A worker has ended so that it gets a new process. Whatever has started the worker catches this."""


class StreakHistory(msgspec.Struct, frozen=True):
    """What a worker's replacement in another process needs to continue its :class:`FailureStreak`."""

    failing_s: float | None = None
    """For how long all calls have failed, or None if they have not."""
    replacements: int = 0
    has_succeeded: bool = False
    was_delay_requested: bool = False

    def aged(self, seconds: float) -> StreakHistory:
        """Return the history as it reads ``seconds`` later."""
        if self.failing_s is None:
            return self
        return msgspec.structs.replace(self, failing_s=self.failing_s + seconds)


class FailureStreak:
    """Follows the *streak* of one worker, which is the series of failed calls since its last success.

    Args:
        random: the source of the pauses' jitter.
        has_retries: whether the program has set ``retries``.
    """

    def __init__(self, random: Random, *, has_retries: bool) -> None:
        self.has_retries = has_retries
        self.has_succeeded = False
        """Whether any call has ever succeeded."""
        self.began_at: float | None = None
        """The time of the first failure since the last success or dead letter, or None if there is none."""
        self.new_calls_at = 0.0
        """The time before which a worker without an order takes no new record."""

        self._random = random
        self._was_delay_requested = False
        self._new_failures = 0
        self._failed_rounds = 0
        """How many times in a row the new records have failed after a pause."""
        self._broken_since: float | None = None
        """The time of the present object's or process's first failure that a replacement might cure."""
        self._replacements = 0
        self._rested_since = math.inf
        """The time since which no record has been waiting for a retry, if the streak has not ended."""

    def note_success(self) -> None:
        """End the streak."""
        self.has_succeeded = True
        self._end()

    def _end(self) -> None:
        self.began_at = self._broken_since = None
        self._rested_since = math.inf
        self._replacements = self._new_failures = self._failed_rounds = 0
        self.new_calls_at = 0.0

    def note_dead_letter(self, now: float) -> None:
        """Note that the worker has got past a record, although that does not show that its calls work."""
        self.began_at = None
        self._new_failures = self._failed_rounds = 0
        self.new_calls_at = 0.0
        self.note_rest(now)

    def note_rest(self, now: float) -> None:
        """Note that no record waits for a retry in this worker. A much later failure begins a new streak."""
        self._rested_since = min(self._rested_since, now)

    def note_failure(
        self, error: BaseException, now: float, *, is_new: bool, was_delay_requested: bool
    ) -> None:
        """Note a failed call that ``dead_letter_on`` does not cover.

        Args:
            is_new: whether this is the first failure of its record.
            was_delay_requested: whether ``RetryLater``, ``Retry-After`` or ``retry_delay`` has set the delay.
        """
        if now - self._rested_since > 2 * REPLACE_S:
            self._end()
        self._rested_since = math.inf
        self._was_delay_requested |= was_delay_requested
        if self.began_at is None:
            self.began_at = now

        # A process that has died is new anyway.
        if retry_signal(error) or is_invalid_record(error) or isinstance(error, WorkerDied):
            self._broken_since = None
        elif self._broken_since is None:
            self._broken_since = now

        self._new_failures += is_new
        # Calls that were already running during the pause belong to the round that has caused it.
        if is_new and self._new_failures > _FAILURES_WITHOUT_PAUSE and now >= self.new_calls_at:
            self._failed_rounds += 1
            pause_s = backoff_s(self._failed_rounds, FIRST_RECORD_DELAY_S, self._random)
            self.new_calls_at = now + min(pause_s, NEW_CALL_PAUSE_MAX_S)

    @property
    def give_up_s(self) -> float:
        """How long the streak may last in a run with ``until``."""
        may_be_outage = self.has_succeeded or self._was_delay_requested or self.has_retries
        return GIVE_UP_S if may_be_outage else GIVE_UP_EARLY_S

    @property
    def give_up_at(self) -> float:
        """The time from which a failure ends a run with ``until``, or infinity without a streak."""
        return math.inf if self.began_at is None else self.began_at + self.give_up_s

    @property
    def replace_at(self) -> float:
        """The time from which a failure has the worker replaced, or infinity if that could not help."""
        if self._broken_since is None:
            return math.inf
        return self._broken_since + min(REPLACE_S * 2.0 ** min(self._replacements, 10), REPLACE_MAX_S)

    def note_replaced(self) -> None:
        """Note that the next call goes to a new object or process."""
        self._replacements += 1
        self._broken_since = None

    def history(self, now: float) -> StreakHistory:
        """Return what a replacement in another process passes to :meth:`resume`."""
        return StreakHistory(
            failing_s=None if self.began_at is None else now - self.began_at,
            replacements=self._replacements,
            has_succeeded=self.has_succeeded,
            was_delay_requested=self._was_delay_requested,
        )

    def resume(self, history: StreakHistory, now: float) -> None:
        """Continue the streak of the worker that this one replaces."""
        self.began_at = None if history.failing_s is None else now - history.failing_s
        self.has_succeeded = history.has_succeeded
        self._replacements = history.replacements
        self._was_delay_requested = history.was_delay_requested
        self._rested_since = now


class DeadLetterLimit:
    """Enforces ``failures_max``, by counting the dead letters since the last record that was processed.

    Args:
        config: the settings of the worker.
        exhausted_max: the default limit for records that have used up their retries, or None for no limit.
    """

    def __init__(self, config: ProcessConfig | QueueConfig, exhausted_max: int | None) -> None:
        is_given = "failures_max" in config.model_fields_set
        self._total_max = config.failures_max if is_given else NAMED_FAILURES_MAX
        self._exhausted_max = config.failures_max if is_given else exhausted_max
        self.count = 0
        self._exhausted_count = 0

    def reset(self) -> None:
        """Note that a record has been processed."""
        self.count = self._exhausted_count = 0

    def count_dead_letter(self, *, is_named: bool) -> bool:
        """Count a dead letter, and return whether the worker must stop after it.

        Args:
            is_named: whether ``dead_letter_on`` has made it. Otherwise its record has used up its retries.
        """
        self.count += 1
        if is_named:
            return self._total_max is not None and self.count >= self._total_max
        self._exhausted_count += 1
        if self._exhausted_max is None:
            return False
        return self._exhausted_count >= self._exhausted_max or self.count >= (self._total_max or math.inf)
