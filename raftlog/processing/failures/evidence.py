"""Decides whether a successful call rules out an outage as the cause of another call's failure.

A worker runs several pieces of user code, such as the deserializer and the function, and each can be broken
independently. A successful call therefore counts as evidence only if it has run the same piece of code that
failed. Such a call is a *witness* for the failure.

After a network error, running the same code is not enough, because the successful call may have skipped its
record or used a cache. The witness must then also have produced an output. A deserializer, a timestamp
function and a serializer give no sign of having used the network, so their network errors never get a
witness.

This module does no I/O and reads no clock.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Any, Final, Literal, NamedTuple, TypeAlias, get_args

from raftlog.client.work.network_errors import is_network_failure
from raftlog.client.work.patience import LONE_RECORDS_MAX, NETWORK_WAIT_S
from raftlog.client.work.runner import Raised, call_guarded
from raftlog.errors import InvalidField
from raftlog.record.types import Record

Code: TypeAlias = Literal["deserializer", "timestamp", "function", "timer", "output", "key"]
"""Names a part of the user's code whose failures are tracked separately from those of the other parts.

A join's ``combine`` is the "function" when it is called for a record, and the "timer" when it is called for a
timer. "output" is the serializer and the check of outputs. "key" extracts the key in a ``regroup`` with
``where``. The last two run only in calls that produce an output.
"""

SILENT_CALLS_PER_FAILURE: Final = 3
"""How many successful calls it takes to outweigh one network error, for user code that never produces
outputs.

The external service that such code calls counts as up only while successes outnumber errors by this factor.
"""
_SUCCESSES_WITHOUT_OUTPUT_MIN: Final = 10
"""How many successful calls without an output count as proof that an external service is up.

Each network error first cancels ``SILENT_CALLS_PER_FAILURE`` of the successful calls.
"""
_BLAME: Final = "_raftlog_blame"


class Failure(NamedTuple):
    """What is known about a failed call."""

    code: Code = "function"
    is_network: bool = False
    is_proven: bool = False
    """Whether the call itself has shown that the record is bad. See :func:`recheck`."""
    is_retried: bool = True
    """Whether the ``retries`` setting applies to this failure.

    The value is False if the function returned an exception instead of raising it, or if its output was
    rejected. Such a call is repeated only to rule out an outage.
    """
    is_invalid_field: bool = False
    """Whether the call failed because a field of the record is missing or has an unusable value.

    Retries cannot help. Before the record is dead-lettered, another record must still succeed, to show that
    the program has not misspelt the field's name.
    """

    @classmethod
    def of(cls, error: BaseException, code: Code, *, is_retried: bool = True) -> Failure:
        """Build the Failure that describes an exception.

        ``code`` is the part of the user's code that is held responsible, unless :func:`blame` has already
        marked the exception with another part.
        """
        code, is_proven = vars(error).get(_BLAME, (code, False))
        if isinstance(error, InvalidField):
            return cls(code, is_retried=False, is_invalid_field=True)
        is_network = not is_proven and is_network_failure(error)
        return cls(code, is_network=is_network, is_proven=is_proven, is_retried=is_retried)


def blame(error: BaseException, code: Code, *, is_proven: bool = False) -> None:
    """Mark an exception with the part of the user's code that raised it, such as the deserializer."""
    vars(error)[_BLAME] = code, is_proven


def recheck(
    code: Callable[[Any], Any], argument: Any, error: BaseException, last_good: Any, retries: int
) -> tuple[Any, bool]:
    """Retry a deserializer or a timestamp function that has just raised, to find out whether its argument is
    bad.

    Such code has no side effects, so an outage can be ruled out by calling it again with the latest argument
    for which it has worked. A burst of malformed records therefore needs no backoff and no later record.

    Args:
        last_good: the latest argument for which ``code`` has worked, or None if there is none.

    Returns:
        A pair. The first element is the result of a successful retry, or else a ``Raised`` with the error.
        The second says whether ``argument`` is proven to be bad.
    """

    def has_witness(error: BaseException) -> bool:
        return not is_network_failure(error) and type(call_guarded(code, last_good)) is not Raised

    outcome = Raised(error)
    if last_good is None or not retries or not has_witness(error):
        return outcome, False

    for _ in range(retries):
        outcome = call_guarded(code, argument)
        if type(outcome) is not Raised:
            return outcome, False

    # An outage may have begun during the retries, so the last good argument must succeed once more.
    return outcome, has_witness(outcome.error)


class Success(NamedTuple):
    """Describes successful calls: which parts of the user's code ran, and which of them produced outputs."""

    ran: tuple[Code, ...] = ("function",)
    with_outputs: tuple[Code, ...] = ("function",)
    """The parts of the user's code ("function" or "timer") that produced outputs in these calls."""
    size: int = 1
    """The number of records or timers."""

    def is_witness_for(self, failure: Failure) -> bool:
        """Return whether these successful calls show that the user code that caused ``failure`` works."""
        if failure.code == "key":
            # This code runs only in calls that produce an output.
            return bool(self.with_outputs)
        if failure.is_network:
            return failure.code in self.with_outputs
        if failure.code == "output":
            return bool(self.with_outputs)
        return failure.code in self.ran


class Findings(NamedTuple):
    """What one or more workers of a stage have found out about the user's code. A supervisor passes this
    between its workers, because the records of a single worker may all be bad, or too few to judge by.
    """

    failing: int = 0
    """The number of records that have failed since the failing code last succeeded."""
    working: frozenset[Code] = frozenset()
    """The parts of the user's code that have succeeded at least once."""
    is_searching: bool = False
    """Whether calls are still to come that may succeed."""


class History:
    """Tracks the successes and failures of each part of the user's code since the worker started.

    Args:
        has_sink: whether outputs are to be expected.
        has_windows: whether the timers close windows.
    """

    def __init__(self, *, has_sink: bool, has_windows: bool) -> None:
        self.with_outputs: Final[set[Code]] = set()
        """The parts of the user's code that have produced at least one output since the worker started."""
        # ``_first_success_at`` is the time of the worker's first successful call, so by default any success
        # counts.
        self.has_had_valid_record: Callable[[str], bool] = lambda topic: self._first_success_at is not None
        """A function that takes a topic, and returns whether any of its records has had all the fields that
        the program reads.

        A worker with event time replaces this default, because its stored state has the answer for each
        topic.
        """
        self._succeeded_code: set[Code] = set()
        self._has_sink = has_sink
        self._first_success_at: float | None = None
        self._successes_without_output: Counter[Code] = Counter()
        """For each part of the user's code that produces no outputs, the number of recent successful calls,
        minus a penalty for each network error.
        """
        # Dead-lettering a window discards its state, so first rule out an outage by seeing another window
        # succeed. Up to LONE_RECORDS_MAX dead letters are normally allowed without such a success. For
        # windows, start the count at that limit, so that none are allowed.
        self._unwitnessed_dead_letters: dict[Code, int] = dict.fromkeys(
            ("timer", "output") if has_windows else (), LONE_RECORDS_MAX
        )
        """For each part of the user's code, the number of records that were dead-lettered without ruling out
        an outage. The count is reset when that part succeeds.
        """

    @property
    def working_code(self) -> frozenset[Code]:
        """The parts of the user's code that have succeeded at least once since the worker started."""
        so_far = Success(ran=tuple(self._succeeded_code), with_outputs=tuple(self.with_outputs))
        return frozenset(code for code in get_args(Code) if so_far.is_witness_for(Failure(code)))

    def record_success(self, success: Success, now: float, *, is_failing: bool) -> Success:
        """Record successful calls, and return the ``Success`` that the failure policy should use as evidence.

        Normally, only a call with an output shows that an external service is up. Some code never has
        outputs, such as a function that calls webhooks. After many successes of such code, the returned value
        claims an output, so that they together count as evidence.
        """
        self._succeeded_code.update(success.ran)
        self.with_outputs.update(success.with_outputs)
        if self._first_success_at is None:
            self._first_success_at = now

        # ``_unwitnessed_dead_letters`` counts the records that were dead-lettered without ruling out an
        # outage. Reset the count of each part of the user's code that has now succeeded.
        if self._unwitnessed_dead_letters:
            self._unwitnessed_dead_letters = {
                code: count
                for code, count in self._unwitnessed_dead_letters.items()
                if not success.is_witness_for(Failure(code))
            }

        # A worker with a sink should have outputs, and may lack them only because it started during an
        # outage. Its calls without an output therefore prove nothing for the first NETWORK_WAIT_S.
        expects_outputs = self._has_sink and now < self._first_success_at + NETWORK_WAIT_S
        if not is_failing or expects_outputs:
            return success
        return self._credit_calls_without_output(success)

    def _credit_calls_without_output(self, success: Success) -> Success:
        """Count successes of code that has never had an output, and claim one once there are enough."""
        for code in success.ran:
            if code in ("function", "timer") and code not in self.with_outputs:
                self._successes_without_output[code] += success.size
                if self._successes_without_output[code] >= _SUCCESSES_WITHOUT_OUTPUT_MIN:
                    self._successes_without_output[code] = 0
                    success = success._replace(with_outputs=(*success.with_outputs, code))
        return success

    def note_suspect(self, failure: Failure, *, is_first: bool) -> None:
        """Record that a record has failed for the first time. ``is_first`` means that no other record is
        failing.
        """
        if is_first:
            self._successes_without_output.clear()
        elif failure.is_network:
            lead = self._successes_without_output[failure.code]
            self._successes_without_output[failure.code] = max(lead - SILENT_CALLS_PER_FAILURE, 0)

    def may_be_misspelt(self, failure: Failure, record: Record) -> bool:
        """Return whether a failure may be caused by a misspelt field name in the program.

        That is possible if the error is an invalid field, and no record of the topic has had valid fields
        yet.
        """
        # When the ``where`` filter drops a record, the call succeeds without reading the key field. A success
        # therefore does not show that the key field's name is spelt correctly; only an output does.
        if failure.code == "key":
            return failure.is_invalid_field and not self.with_outputs
        return failure.is_invalid_field and not self.has_had_valid_record(record.topic)

    def are_few(self, code: Code, count: int) -> bool:
        """Return whether dead-lettering ``count`` more records stays within ``LONE_RECORDS_MAX``, the limit
        for records that fail in ``code`` while no other record succeeds there.
        """
        return self._unwitnessed_dead_letters.get(code, 0) + count <= LONE_RECORDS_MAX

    def note_unwitnessed(self, code: Code) -> None:
        """Count a record that was dead-lettered although no other record had succeeded in ``code``."""
        self._unwitnessed_dead_letters[code] = self._unwitnessed_dead_letters.get(code, 0) + 1
