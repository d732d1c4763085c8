"""Decides whether a successful call shows that another call failed because of its record, and not because of
an outage. This module does no I/O and reads no clock.

A worker runs several pieces of user code, and each can be broken or down by itself. The success of another
call is therefore a *witness* for a failure only if that call has run the code that failed.

After a network failure, running the same code is not enough, because the call may have skipped its record or
used a cache. The witness must then have had an output. A deserializer, a timestamp function and a serializer
give no sign of having used the network, so their network failures never get a witness.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Any, Final, Literal, NamedTuple, TypeAlias

from raftlog.client.work.runner import Raised, call_guarded
from raftlog.errors import InvalidField
from raftlog.processing.network_errors import is_network_failure
from raftlog.record.types import Record

Code: TypeAlias = Literal["deserializer", "timestamp", "function", "timer", "output", "key"]
"""Names a part of the user's code whose failures are tracked separately from those of the other parts.

A join's ``combine`` is the "function" when it is called for a record, and the "timer" when it is called for a
timer. "output" is the serializer and the check of outputs. "key" extracts the key in a ``regroup`` with
``where``. The last two run only in calls that produce an output.
"""

LONE_RECORDS_MAX: Final = 5
"""If the same user code fails for more records than this without succeeding for any, the worker assumes that
the code is broken or its service is down, and does not dead-letter the records.
"""
NETWORK_WAIT_S: Final = 180.0
"""How long a few records that fail with network errors are retried before they are dead-lettered, if no other
record succeeds and shows that the service is up.
"""
SILENT_CALLS_PER_FAILURE: Final = 3
"""If user code never produces outputs, its service counts as up only while its successes outnumber its
network failures by this factor.
"""
_SILENT_LEAD: Final = 10
"""How many successes without an output, beyond those that ``SILENT_CALLS_PER_FAILURE`` requires, count as one
proof that a service is up.
"""
_BLAME: Final = "_raftlog_blame"


class Failure(NamedTuple):
    """What is known about a failed call."""

    code: Code = "function"
    is_network: bool = False
    is_proven: bool = False
    """Whether the call itself has shown that the record is bad. See :func:`recheck`."""
    is_retried: bool = True
    """False if the function returned an exception instead of raising it, or if its output was rejected. The
    ``retries`` setting does not apply then, and the call is repeated only to rule out an outage.
    """
    is_invalid_field: bool = False
    """Whether the record lacks a field that the program names, or has an unusable value in it. Retries cannot
    help, but another record must still succeed, to show that the field's name is not misspelt.
    """

    @classmethod
    def of(cls, error: BaseException, code: Code, *, is_retried: bool = True) -> Failure:
        """Classify an exception. It is attributed to ``code``, unless :func:`blame` has attributed it to
        another part of the user's code.
        """
        code, is_proven = vars(error).get(_BLAME, (code, False))
        if isinstance(error, InvalidField):
            return cls(code, is_retried=False, is_invalid_field=True)
        return cls(code, not is_proven and is_network_failure(error), is_proven, is_retried)


def blame(error: BaseException, code: Code, *, is_proven: bool = False) -> None:
    """Store on an exception which part of the user's code raised it, for calls that run several parts."""
    vars(error)[_BLAME] = code, is_proven


def recheck(
    code: Callable[[Any], Any], argument: Any, error: BaseException, last_good: Any, retries: int
) -> tuple[Any, bool]:
    """Retry a deserializer or a timestamp function that has just raised, to find out whether its argument is
    bad.

    Such code has no side effects, so an outage can be ruled out by calling it again with the latest argument
    for which it has worked. A burst of malformed records therefore needs no backoff and no later record.

    Args:
        last_good: that argument, or None if there is none.

    Returns:
        The result of a retry that has succeeded, or else a ``Raised``, and whether the argument is proven to
        be bad.
    """

    def has_witness(error: BaseException) -> bool:
        return not is_network_failure(error) and type(call_guarded(code, last_good)) is not Raised

    outcome = Raised(error)
    if last_good is None or not retries or not has_witness(error):
        return outcome, False
    for _ in range(retries):
        if type(outcome := call_guarded(code, argument)) is not Raised:
            return outcome, False
    return outcome, has_witness(outcome.error)


class Success(NamedTuple):
    """Describes successful calls: which parts of the user's code ran, and which of them produced outputs."""

    ran: tuple[Code, ...] = ("function",)
    with_outputs: tuple[Code, ...] = ("function",)
    """The parts of the user's code ("function" or "timer") that produced outputs in these calls."""
    size: int = 1
    """The number of records or timers."""

    def is_witness_for(self, failure: Failure) -> bool:
        """Return whether these calls show that the code which has failed is working."""
        if failure.code == "key":
            return bool(self.with_outputs)
        if failure.is_network:
            return failure.code in self.with_outputs
        return bool(self.with_outputs) if failure.code == "output" else failure.code in self.ran


class History:
    """Tracks the successes and failures of each part of the user's code since the worker started.

    Args:
        has_sink: whether outputs are to be expected.
        has_windows: whether the timers close windows.
    """

    def __init__(self, *, has_sink: bool, has_windows: bool) -> None:
        self.with_outputs: Final[set[Code]] = set()
        """The parts of the user's code that have produced at least one output since the worker started."""
        self.has_had_valid_record: Callable[[str], bool] = lambda topic: self._began_at is not None
        """A function that returns whether any record of a topic has had the fields that the program names. A
        worker with event time replaces this default, because its state stores the answer for each topic.
        """
        self._has_sink = has_sink
        self._began_at: float | None = None
        self._silent_lead: Counter[Code] = Counter()
        """For each part of the user's code that produces no outputs: its recent successes, minus a penalty
        for each network failure.
        """
        # Normally a few failures may be dead-lettered without proof that the code works. A dead-lettered
        # window loses its state, though, so with windows that allowance starts out as used up, until one
        # window has been written successfully.
        self._unwitnessed: dict[Code, int] = dict.fromkeys(
            ("timer", "output") if has_windows else (), LONE_RECORDS_MAX
        )
        """For each part of the user's code, how many records were dead-lettered since it last succeeded,
        without proof that it was working.
        """

    def weigh(self, success: Success, now: float, *, is_failing: bool) -> Success:
        """Record a success, and return it in the form in which it counts as evidence against an outage.

        Normally only a call with an output shows that a service is up. Some code never has outputs, such as a
        function that calls webhooks. Many successes of such code together count as one call with an output.
        """
        self.with_outputs.update(success.with_outputs)
        if self._began_at is None:
            self._began_at = now
        if self._unwitnessed:
            self._unwitnessed = {
                code: count
                for code, count in self._unwitnessed.items()
                if not success.is_witness_for(Failure(code))
            }
        # A worker with a sink may have started during an outage, and have produced no outputs only for that
        # reason. Wait for a while before concluding that its function never produces any.
        if not is_failing or (self._has_sink and now < self._began_at + NETWORK_WAIT_S):
            return success
        for code in success.ran:
            if code in ("function", "timer") and code not in self.with_outputs:
                self._silent_lead[code] += success.size
                if self._silent_lead[code] >= _SILENT_LEAD:
                    self._silent_lead[code] = 0
                    success = success._replace(with_outputs=(*success.with_outputs, code))
        return success

    def note_suspect(self, failure: Failure, *, is_first: bool) -> None:
        """Note that a record has begun to fail. With ``is_first``, no other record is failing."""
        if is_first:
            self._silent_lead.clear()
        elif failure.is_network:
            lead = self._silent_lead[failure.code]
            self._silent_lead[failure.code] = max(lead - SILENT_CALLS_PER_FAILURE, 0)

    def may_be_misspelt(self, failure: Failure, record: Record) -> bool:
        """Return whether the program may have misspelt a field's name: the failure is about a field, and no
        record of this topic has had valid fields yet.
        """
        # A record that the ``where`` filter drops succeeds without its key being read. Only an output
        # therefore shows that the name of the key field is right.
        if failure.code == "key":
            return failure.is_invalid_field and not self.with_outputs
        return failure.is_invalid_field and not self.has_had_valid_record(record.topic)

    def are_few(self, code: Code, count: int) -> bool:
        """Return whether ``count`` more records may be dead-lettered although no success shows that ``code``
        works.
        """
        return self._unwitnessed.get(code, 0) + count <= LONE_RECORDS_MAX

    def note_unwitnessed(self, code: Code) -> None:
        """Count a record that was dead-lettered although no success had shown that ``code`` works."""
        self._unwitnessed[code] = self._unwitnessed.get(code, 0) + 1
