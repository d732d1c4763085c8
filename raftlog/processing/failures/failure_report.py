"""Turns the failures of a ``log.process`` worker into dead letters, errors, log lines and its status."""

import logging
import math
import traceback
from collections.abc import Callable
from typing import Any, Final

from msgspec.structs import replace

from raftlog.client.work.dead_letters import dead_letter, dead_letter_topic_for, format_error
from raftlog.client.work.failure_ledger import FailureLedger
from raftlog.client.work.failure_rule import FailureRule, kind_of
from raftlog.client.work.work import ProcessStats, Work
from raftlog.errors import InvalidField, InvalidRecord, ProcessingFailed
from raftlog.model.worker_status import FRAMES_MAX, Frames, RecentCount, WorkerReport
from raftlog.processing.failures.failure_policy import FailingCall
from raftlog.processing.item import Item, call_id, place_of, stored_record
from raftlog.record.types import Record
from raftlog.util.visible import redact_secrets

log = logging.getLogger("raftlog.client")

LOGGED_DEAD_LETTERS_MAX: Final = 10
"""A worker logs its first dead letters up to this number, and then only the 100th, the 1000th and so on. If
every record fails, there can be millions.
"""
WAITING_AFTER_S: Final = 2.0
"""A worker counts as waiting when one of its calls has been failing for this long."""
REMINDER_S: Final = 60.0
"""The shortest time between two warnings that a worker is waiting, or that it is stuck."""
_LOGGED_FRAMES_MAX: Final = 5
_LOGGED_CLASSES_MAX: Final = 20
"""The first failure with each exception class is logged at once, for up to this many classes."""
_MISSPELT_FIELD: Final = "check the spelling of the field"


def reason_of(error: BaseException) -> tuple[str, Frames]:
    """Return an error's message and the last frames of its traceback, for :attr:`Item.reason`."""
    trace = error.__traceback__
    while trace is not None and trace.tb_frame.f_globals.get("__name__", "").startswith("raftlog."):
        trace = trace.tb_next  # the frames above the user's function would only distract

    places = [
        (frame.f_code.co_filename, line, frame.f_code.co_name) for frame, line in traceback.walk_tb(trace)
    ]
    return format_error(error), tuple(places[-FRAMES_MAX:])


def _format_frames(places: Frames) -> str:
    """Format the last of these frames for the worker's own log, with their source text."""
    frames = traceback.format_list([traceback.FrameSummary(*place) for place in places[-_LOGGED_FRAMES_MAX:]])
    return redact_secrets("\n".join(["", *map(str.rstrip, frames)]))


def warn_of_dead_letters(work: Work, stats: ProcessStats) -> None:
    """Log how many dead letters the workers of a stage have written, if any, now that all have ended."""
    if not (count := stats.dead_letters):
        return

    source = "" if work.config.dead_letters is None else f", source={work.config.dead_letters!r}"
    calls = [f"log.retry_dead_letters({name!r}, 'all', group={work.group!r}{source})" for name in work.source]
    plural = "" if count == 1 else "s"
    likely_cause = ""
    if stats.records_in > 1 and 2 * count > stats.records_in:
        likely_cause = f" That is most of its {stats.records_in} records, so the code is the likely cause."
    log.warning(
        "group %s: this run has written %d dead letter%s.%s To retry, fix the cause, call %s, and start the "
        "processor again",
        work.group,
        count,
        plural,
        likely_cause,
        " and ".join(calls),
    )


class FailureReport:
    """Reports the failures of one worker."""

    def __init__(self, work: Work, rule: FailureRule) -> None:
        self._group = work.group
        self._config = work.config
        self._rule = rule
        self._logged_classes: set[type] = set()
        self._logged_call: FailingCall | None = None
        self._dead_letter_count = 0
        self._last_error: tuple[str, Frames] | None = None

        self.ledger: FailureLedger | None = None
        """Lists the failed calls, if a deployment may need them."""
        self.skipped = RecentCount()
        """The records that were deleted before the worker could read them."""
        self.skipped_stored = RecentCount()
        """Counts the skipped records that have also been reported to the cluster's metadata."""
        self.state_size: Callable[[], tuple[int, int]] = lambda: (0, 0)
        """Returns the number of entries in the worker's keyed state, and their size in bytes."""
        self.result_warning: Callable[[], str | None] = lambda: None
        """A function that returns a warning if the results look wrong although nothing has failed, such as
        for a join that never matches. It returns None if there is no warning.
        """
        self.mirror_failing_since: float | None = None
        """The time since which a mirror has been unable to copy at least one of its partitions, or None."""

        self._has_scattered_keys = False
        self._last_error_at = 0.0
        # ``_current_activity`` has the worker's state, such as "waiting" or "stuck", and
        # ``_activity_began_at`` the time at which that began.
        self._current_activity = WorkerReport()
        self._activity_began_at: float | None = None
        self._warned_at = {"waiting": -math.inf, "stuck": -math.inf}
        self._has_warned = False
        """Whether the current state was logged, so that its end must be logged too."""

    # -- dead letters ----------------------------------------------------------------------------------------

    def make_dead_letter(self, item: Item[Any], error: BaseException, attempts: int) -> None:
        """Replace the item's outputs with a dead letter, whose headers say why the record failed.

        Raises:
            ProcessingFailed: ``on_error`` is "raise", and ``dead_letter_on`` does not cover the error.
        """
        record = stored_record(item.record)
        item.is_error_named = self._rule.names(error)
        if self._config.on_error == "raise" and not item.is_error_named:
            raise self.stop_error(record, f"at {place_of(record)}: {format_error(error)}") from error

        if error.__traceback__ is not None or not item.reason[0]:
            item.reason = reason_of(error)

        topic = self._config.dead_letters or dead_letter_topic_for(record.topic)
        item.value = None
        item.outputs = [dead_letter(record, topic, group=self._group, error=error, attempts=attempts)]
        item.is_dead = item.is_done = True
        if self.ledger is not None:
            self.ledger.note(call_id(item.record), kind_of(error), is_dead=True)

    def log_dead_letter(self, item: Item[Any], now: float) -> None:
        """Log a dead letter that has been committed.

        Every record may fail, so after the first few dead letters only the 100th, the 1000th and so on are
        logged. Only the first one gets a traceback.
        """
        self._dead_letter_count += 1
        count = self._dead_letter_count
        self.note_error(item.reason, now)

        is_power_of_ten = str(count).strip("0") == "1"
        if count > LOGGED_DEAD_LETTERS_MAX and not is_power_of_ten:
            return

        message, frames = item.reason
        ordinal = f" (number {count} for this worker)" if count > LOGGED_DEAD_LETTERS_MAX else ""
        trace = _format_frames(frames) if count == 1 else ""
        log.warning(
            "group %s: %s has become a dead letter%s: %s%s",
            self._group,
            place_of(item.record),
            ordinal,
            message,
            trace,
        )

    # -- errors that stop the worker -------------------------------------------------------------------------

    def stop_error(self, record: Record, why: str, **details: Any) -> ProcessingFailed:
        """Build the error with which the worker stops at a record."""
        return ProcessingFailed(
            f"log.process of group {self._group} stopped {why}",
            topic=record.topic,
            partition=record.partition,
            offset=record.offset,
            **details,
        )

    def limit_error(self, last: Item[Any], count: int) -> ProcessingFailed:
        """Build the error that ends a worker after ``failures_max`` dead letters in a row."""
        message, _ = last.reason
        remedy = _MISSPELT_FIELD if message.startswith(InvalidField.__name__) else "fix the cause"
        return self.stop_error(
            last.record,
            f"after {count} consecutive records became dead letters, the last at {place_of(last.record)}: "
            + message,
            hint=f"{remedy}, start it again and retry the dead letters, or raise failures_max if all of "
            "these records are bad",
            consecutive_failures=count,
            is_error_named=last.is_error_named,
        )

    def overdue_error(self, call: FailingCall, failing_s: float) -> ProcessingFailed:
        """Build the error that ends a run with ``until`` whose calls have only failed for this long."""
        assert call.error is not None, "a call is overdue only after a failure"
        remedy = _MISSPELT_FIELD if isinstance(call.error, InvalidField) else "fix the cause"
        hint = f"the record is not consumed: {remedy} and start it again"
        if (argument := self._rule.skip_argument(call.error)) is not None:
            hint += f", or pass {argument} if the record is bad"
        error = self.stop_error(
            call.record,
            f"at {place_of(call.record)}, because all calls have failed for {failing_s:.0f} s: "
            + format_error(call.error),
            hint=hint,
            outage_s=failing_s,
        )
        error.__cause__ = call.error
        return error

    def constructor_error(self, cause: BaseException) -> ProcessingFailed:
        """Build the error that ends a run with ``until`` whose broken object cannot be replaced."""
        error = ProcessingFailed(
            f"log.process of group {self._group} stopped, because all calls have failed, and now the "
            f"constructor fails: {format_error(cause)}",
            hint="the failed records are not consumed: fix the cause and start it again",
            topic=None,
            partition=None,
            offset=None,
        )
        error.__cause__ = cause
        return error

    def invalid_return_error(self, record: Record, returned: BaseException) -> InvalidRecord:
        """Build the error that stops the worker when the function returns an invalid value."""
        return InvalidRecord(
            f"log.process of group {self._group} stopped: for {place_of(record)}, the function returned "
            f"{returned}"
        )

    # -- the status ------------------------------------------------------------------------------------------

    def last_error(self) -> str | None:
        """Return the worker's latest error. Thread-safe."""
        if self._last_error is None:
            return None
        message, _ = self._last_error
        return message

    def note_error(self, reason: tuple[str, Frames], now: float) -> None:
        """Remember the worker's latest error."""
        self._last_error = reason
        self._last_error_at = now

    def note_failure(self, call: FailingCall, error: BaseException, now: float) -> None:
        """Note a failed call that will be repeated. Log it, unless a similar one was logged just now."""
        call.reason = reason_of(error)
        self.note_error(call.reason, now)
        if self.ledger is not None:
            delay_s = max(call.due_at - now, 0.0)
            self.ledger.note(call_id(call.record), kind_of(error), is_dead=False, delay_s=delay_s)

        logged = self._logged_classes
        is_new_class = type(error) not in logged and len(logged) < _LOGGED_CLASSES_MAX
        is_first_attempt = call.since == now
        if not (is_new_class or (is_first_attempt and now >= self._warned_at["waiting"] + REMINDER_S)):
            return
        if is_new_class:
            logged.add(type(error))
        self._warned_at["waiting"] = now
        self._logged_call = call

        message, frames = call.reason
        retries = self._rule.retries
        log.warning(
            "group %s: the call for %s has failed, and will be repeated %s.%s The error: %s%s",
            self._group,
            place_of(call.record),
            "until it succeeds" if retries is None else f"as retries={retries} allows",
            self._advice_for(call),
            message,
            _format_frames(frames),
        )

    def _skip_argument(self, call: FailingCall | None) -> str | None:
        return None if call is None or call.error is None else self._rule.skip_argument(call.error)

    def _advice_for(self, call: FailingCall | None) -> str:
        """Return the sentences that say how to get past a failing record, each with a space before it."""
        if call is None or (argument := self._skip_argument(call)) is None:
            return ""
        spelling = f" {_MISSPELT_FIELD.capitalize()}." if isinstance(call.error, InvalidField) else ""
        return f"{spelling} If the record is bad, pass {argument} to make it a dead letter."

    def note_working(self, now: float, *, is_stopping: bool) -> None:
        """Note that the worker is neither waiting nor stuck."""
        if self._activity_began_at is None or self._current_activity.state != "working":
            if self._has_warned:
                self._has_warned = False
                seconds = now - (self._activity_began_at or 0.0)
                verb = "stops" if is_stopping else "continues"
                log.warning("group %s: the worker %s after %.0f s", self._group, verb, seconds)
            self._current_activity = WorkerReport()
            self._activity_began_at = now

    def note_waiting(self, call: FailingCall | None, since: float, now: float) -> None:
        """Note that every attempt has failed since the time ``since``, and warn if a warning is due.

        ``call`` is None if writing or mirroring fails, and not the user's function.
        """
        place = None if call is None else place_of(call.record)
        if call is not None:
            # The status names this call, so it must also show this call's error.
            self._last_error = call.reason
            self._has_warned |= call is self._logged_call
        activity = WorkerReport("waiting", record=place, skip_argument=self._skip_argument(call))
        if not self._enter_state_and_should_warn(activity, since, now):
            return

        if place is not None:
            failing_work = f"the call for {place}"
        elif self.mirror_failing_since is not None:
            failing_work = "copying from Kafka"
        else:
            failing_work = "writing its results"

        waited_s = now - since
        message, frames = self._last_error or ("", ())
        trace = _format_frames(frames) if waited_s < REMINDER_S else ""  # Reminders do not repeat it.
        log.warning(
            "group %s: the worker is waiting, because %s has been failing for %.0f s. It keeps "
            "retrying, and continues when the cause is fixed.%s The last error: %s%s",
            self._group,
            failing_work,
            waited_s,
            self._advice_for(call),
            message,
            trace,
        )

    def note_stuck(self, record: Record, count: int, since: float, now: float) -> None:
        """Note that the call for ``count`` records, of which this is the first, began long ago."""
        place = place_of(record) + (f" and {count - 1} more records" if count > 1 else "")
        if self._enter_state_and_should_warn(WorkerReport("stuck", record=place), since, now):
            advice = ": set time_limit to give up on such calls" if self._config.time_limit is None else ""
            log.warning(
                "group %s: the call for %s has been running for %.0f s%s",
                self._group,
                place,
                now - since,
                advice,
            )

    def _enter_state_and_should_warn(self, activity: WorkerReport, since: float, now: float) -> bool:
        """Change the state, and return whether a warning is due."""
        self._current_activity = activity
        self._activity_began_at = since
        if now < self._warned_at[activity.state] + REMINDER_S:
            return False
        self._warned_at[activity.state] = now
        self._has_warned = True
        return True

    def note_scattered_keys(self) -> None:
        """Record, for the worker's status report, that equal keys arrive in different partitions."""
        self._has_scattered_keys = True

    def activity(self, now: float) -> WorkerReport:
        """Return the worker's status report: what it is doing and since when, its counts, and its latest
        error.
        """
        for_s = 0.0 if self._activity_began_at is None else now - self._activity_began_at
        state_entries, state_bytes = self.state_size()
        report = replace(
            self._current_activity,
            for_s=for_s,
            skipped=self.skipped.at(now),
            skipped_stored=self.skipped_stored.at(now),
            state_entries=state_entries,
            state_bytes=state_bytes,
            has_scattered_keys=self._has_scattered_keys,
            doubt=self.result_warning(),
        )
        if self._last_error is None:
            return report

        error, frames = self._last_error
        return replace(report, error=error, error_age_s=now - self._last_error_at, frames=frames)
