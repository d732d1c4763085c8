"""Decides whether a failed call of a stateful function is retried or dead-lettered.

The call's batch is paused until that is decided.

The failed call is retried on the current state. To rule out an outage, later records and timers are tried on
a scratch copy of the state (``rehearsal``), and their outputs and state changes are discarded.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from msgspec import UNSET

from raftlog.client.work.dead_letters import TIMER_OFFSET
from raftlog.processing.calling.calls import Calls
from raftlog.processing.calling.output_check import Inconclusive
from raftlog.processing.engine.call import StateCall
from raftlog.processing.engine.operator import Effect
from raftlog.processing.engine.rehearsal import Rehearsal
from raftlog.processing.engine.verdicts import Verdicts, call_id
from raftlog.processing.event_time.partition import PartitionState
from raftlog.processing.failures.evidence import Code, Success
from raftlog.processing.item import Item
from raftlog.processing.trials import Trials
from raftlog.record.types import Record
from raftlog.stateful import NEVER


def _success_of(items: list[Item[Any]], effects: list[Any]) -> Success:
    """Summarize successful calls of a stateful function for the failure policy.

    The summary says which parts of the user's code ran, and which of those parts produced outputs.
    """
    ran: set[Code] = set()
    with_outputs: set[Code] = set()
    for item, effect in zip(items, effects, strict=True):
        code: Code = "timer" if item.kind == "timer" else "function"
        if code == "function":
            ran.add("timestamp")
        if effect.ran_user_code:
            ran.add(code)
        # Note whether the user's deserializer has run. It runs for every input record that has a value and is
        # not late. For a late record, ``effect.changes`` is None.
        if code == "function" and item.record.value is not None and effect.changes is not None:
            ran.add("deserializer")
        if effect or effect.value is not None:
            with_outputs.add(code)
    return Success(tuple(ran), tuple(with_outputs), len(items))


class StateFailures:
    """The failed call of one worker with state.

    Args:
        calls: retries the call, and makes the trials.
        call: calls the operator.
        parts: the partitions that the worker owns, by index.
    """

    def __init__(self, calls: Calls, call: StateCall, parts: Mapping[int, PartitionState]) -> None:
        self.verdicts: Final = Verdicts()
        self._config = call.work.config
        self._calls = calls
        self._call = call
        self._parts = parts
        self._trials = Trials(calls)
        self._failed: Item[Record] | None = None
        self._rehearsal: Rehearsal | None = None
        calls.replacement_function = self._try, call.checked
        calls.outcomes.success_of = _success_of
        if self._config.event_time is not None:
            calls.policy.history.has_had_valid_record = self._has_had_valid_record

    def _has_had_valid_record(self, topic: str) -> bool:
        # If a partition has stored an event time for the topic, some record must have had valid fields. That
        # proves nothing if an earlier version of the program stored the time, because it may have read other
        # fields. After a change of version (``saved.former`` is set), require a success of the current
        # version too.
        return any(
            part.input_of(topic).clock.newest > NEVER
            and not part.is_converted_in_memory
            and (part.has_succeeded or part.saved.former is UNSET)
            for part in self._parts.values()
        )

    def begin(self, item: Item[Record]) -> None:
        """Note that a step has paused at this call, which is then passed to the failure policy."""
        self._failed = item
        # This record may have failed before, in a trial call on a scratch copy of the state. If that trial
        # showed that the record is bad, there is no need to rule out an outage a second time.
        if (trial := self._trials.take_verdict(call_id(item.record))) is not None:
            item.was_judged = True
            item.attempts = trial.attempts

    def is_undecided(self) -> bool:
        """Return whether the outcome of the failed call is still unknown. Otherwise the step may continue."""
        failed = self._failed
        if failed is None:
            return False
        if not (failed.is_done or failed.is_discarded) or self._calls.running:
            return True

        self._failed = self._rehearsal = None
        # ``verdicts()`` is called only for its side effect: it ends the trial calls, in which later records
        # were tried on a scratch copy of the state.
        self._trials.verdicts()
        if not failed.is_discarded and (part := self._parts.get(failed.record.partition)) is not None:
            self.verdicts.add_provisional(part, failed)
        return False

    def give_up(self, partition: int | None = None) -> None:
        """Forget what concerns a partition that was revoked. Without one, prepare for a rollback."""
        if self._failed is not None:
            self._calls.discard([self._failed])  # its trials may concern any partition
        if partition is None:
            self.verdicts.note_rollback()
        else:
            self.verdicts.note_revoked(partition)

    # -- trials ----------------------------------------------------------------------------------------------

    def lacks_trials(self, now_ms: int) -> bool:
        """Try a later record on a scratch copy of the state, if the failure policy needs that to rule out an
        outage.

        Return True if there is no record to try, so that more records must be polled first.
        """
        if self._failed is None or not self._trials.are_wanted:
            return False
        if self._rehearsal is None or not self._trials.current:
            self._rehearsal = Rehearsal(self._call, self._parts, self._failed.record)
        if self._rehearsal.is_busy:
            return False

        if (trial := self._rehearsal.next_trial(now_ms)) is not None:
            self._trials.submit(iter([(call_id(trial.record), trial)]))
        return trial is None

    def _try(self, record: Record) -> Effect:
        """Call the operator for a retry or a trial, without applying its effect. This runs on the function's
        thread.

        A *trial* calls a later record to rule out an outage. Raise Inconclusive if the call can show neither
        success nor failure, for example because its partition was revoked.
        """
        call = self._call
        at = record.timestamp_ms
        # A trial runs on its scratch copy of the partition, and a retry of the failed call on the real one.
        scene = None if self._rehearsal is None else self._rehearsal.scene_of(record)
        part = self._parts.get(record.partition) if scene is None else scene.part
        if part is None:
            raise Inconclusive

        if record.offset != TIMER_OFFSET and self._config.event_time is not None:
            at = call.time_of(record)
            # A record with an invalid event time is dead-lettered without a call, so it can prove nothing.
            if call.time_error(at, is_regrouped=record.topic in call.work.regrouped) is not None:
                raise Inconclusive
            # If the trial succeeds, this time advances the scratch watermark, so that timers can be tried
            # too.
            if scene is not None:
                scene.event_time = at

        return call.call(part, record, at)
