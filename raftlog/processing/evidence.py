"""Says which successes are evidence about which failures. This module does no I/O and reads no clock.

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
"""A piece of code that is judged separately. A join's ``combine`` is the "function" when it is called for a
record, and the "timer" when it is called for a timer. "output" is the serializer and the check of outputs.
"key" reads the key in a ``regroup`` with ``where``. The last two have run only if a call has had an output.
"""

LONE_RECORDS_MAX: Final = 5
"""If the same code fails for more records than this with no witness, it counts as broken or down."""
NETWORK_WAIT_S: Final = 180.0
"""How long a record waits for a witness after a network failure, if only a few records are failing."""
SILENT_CALLS_PER_FAILURE: Final = 3
"""If code never has outputs, its successes must outnumber its network failures by this factor."""
_SILENT_LEAD: Final = 10
"""The number of successes beyond that ratio that make up one witness."""
_BLAME: Final = "_raftlog_blame"


class Failure(NamedTuple):
    """What is known about a failed call."""

    code: Code = "function"
    is_network: bool = False
    is_proven: bool = False
    """Whether the call itself has shown that the record is bad. See :func:`recheck`."""
    is_retried: bool = True
    """False for a returned exception or a rejected output. Those use no retries, and the function is called
    again only to tell them from an outage.
    """
    is_invalid_field: bool = False
    """Whether a named field is missing or unusable. That cannot be an outage, so retries are pointless, but
    one witness must still show that the program has named the right field.
    """

    @classmethod
    def of(cls, error: BaseException, code: Code, *, is_retried: bool = True) -> Failure:
        """Describe an error, which ``code`` has raised unless :func:`blame` has named other code."""
        code, is_proven = vars(error).get(_BLAME, (code, False))
        if isinstance(error, InvalidField):
            return cls(code, is_retried=False, is_invalid_field=True)
        return cls(code, not is_proven and is_network_failure(error), is_proven, is_retried)


def blame(error: BaseException, code: Code, *, is_proven: bool = False) -> None:
    """Note in an exception which code has raised it, where the kind of its call does not say that."""
    vars(error)[_BLAME] = code, is_proven


def recheck(
    code: Callable[[Any], Any], argument: Any, error: BaseException, last_good: Any, retries: int
) -> tuple[Any, bool]:
    """Retry a deserializer or a timestamp function that has just raised, and find its witnesses at once.

    Such code has no side effects, so the latest argument for which it has worked can serve as a witness any
    number of times. A burst of malformed records therefore needs no backoff and no later record.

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
    """What some successful calls have shown."""

    ran: tuple[Code, ...] = ("function",)
    with_outputs: tuple[Code, ...] = ("function",)
    """The code that has had outputs, which is "function" or "timer"."""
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
    """Remembers what each piece of a worker's code has done so far.

    Args:
        has_sink: whether outputs are to be expected.
        has_windows: whether the timers close windows.
    """

    def __init__(self, *, has_sink: bool, has_windows: bool) -> None:
        self.with_outputs: Final[set[Code]] = set()
        """The code that has ever had an output."""
        self.has_had_valid_record: Callable[[str], bool] = lambda topic: self._began_at is not None
        """Returns whether a record of a source has had the named fields. A worker with event time replaces
        this function, because its state knows that for each topic, and also from earlier runs.
        """
        self._has_sink = has_sink
        self._began_at: float | None = None
        self._silent_lead: Counter[Code] = Counter()
        """By how many successes without an output each piece of code is ahead of its network failures."""
        # A window leaves the state when it is given up, and every record opens one that can be a witness.
        # Windows are therefore not judged without a witness before one of them has been written.
        self._unwitnessed: dict[Code, int] = dict.fromkeys(
            ("timer", "output") if has_windows else (), LONE_RECORDS_MAX
        )
        """The number of verdicts without a witness since each piece of code last succeeded."""

    def weigh(self, success: Success, now: float, *, is_failing: bool) -> Success:
        """Note a success, and return what it counts as.

        Code that never has outputs, such as a function that calls webhooks, could never provide a witness for
        a network failure. Its successes count together instead, if they are too many to be skipped records.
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
        # A worker that has a sink may have started during an outage, and lack outputs only for that reason.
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
        """Return whether a failure concerns a field, and no record of its topic has had valid fields."""
        if failure.code == "key":  # a record that the filter has dropped counts as valid without having a key
            return failure.is_invalid_field and not self.with_outputs
        return failure.is_invalid_field and not self.has_had_valid_record(record.topic)

    def are_few(self, code: Code, count: int) -> bool:
        """Return whether this many more failures of some code may be judged without a witness."""
        return self._unwitnessed.get(code, 0) + count <= LONE_RECORDS_MAX

    def note_unwitnessed(self, code: Code) -> None:
        """Count a verdict without a witness."""
        self._unwitnessed[code] = self._unwitnessed.get(code, 0) + 1
