"""The rule for failed calls, which processors and queues share. This module does no I/O and reads no clock.

A call that fails is repeated until it succeeds. Its record becomes a dead letter only if the program says so,
because a failure that hits some records looks the same whether they are bad or their service is down.
"""

import sys
from collections.abc import Iterator
from dataclasses import dataclass
from random import Random
from typing import Final

from pydantic import ValidationError

from raftlog.client.work.retry_later import retry_after_s
from raftlog.client.work.runner import retry_signal
from raftlog.errors import (
    AlreadyCommitted,
    DeserializationError,
    InvalidRecord,
    RecordTooLarge,
    SerializationError,
)
from raftlog.util.backoff import DELAY_MAX_S, FIRST_RECORD_DELAY_S, backoff_s, retry_delay_s

_CONVERSION_ERRORS: Final = (DeserializationError, SerializationError)
_ERRORS_OF_VALUES: Final = (ValueError, TypeError, KeyError, OverflowError, RecursionError)
"""The exceptions with which a serializer or a deserializer blames its argument."""


def is_attempt(error: BaseException) -> bool:
    """Return whether a failed call counts as an attempt of its record.

    AlreadyCommitted does not, because it reports on the transaction of an earlier call.
    """
    return retry_signal(error) is None and not isinstance(error, AlreadyCommitted)


def is_invalid_record(error: BaseException) -> bool:
    """Return whether ``dead_letter_on=InvalidRecord`` covers an exception.

    A serializer or a deserializer may call a service, such as a schema registry. Its failure therefore counts
    only if it blames the value.
    """
    if isinstance(error, _CONVERSION_ERRORS):
        return error.__cause__ is None or isinstance(error.__cause__, _ERRORS_OF_VALUES)
    return isinstance(error, InvalidRecord | RecordTooLarge)


def _leaves_of(error: BaseException) -> Iterator[BaseException]:
    """Yield the exception itself or, if it is a group, the exceptions in it."""
    if isinstance(error, BaseExceptionGroup):
        for member in error.exceptions:
            yield from _leaves_of(member)
    else:
        yield error


def _class_to_name(error: BaseException) -> type[BaseException]:
    """Return the class that a program should pass as ``dead_letter_on`` to skip this exception."""
    if is_invalid_record(error):
        return InvalidRecord
    if isinstance(error, _CONVERSION_ERRORS) and error.__cause__ is not None:
        return type(error.__cause__)
    # ``ray.get`` raises a class that is made on the spot, and derives from the class of the original error.
    cause = vars(error).get("cause")
    return type(cause) if isinstance(cause, BaseException) and isinstance(error, type(cause)) else type(error)


def _source_name_of(kind: type[BaseException]) -> str:
    """Return a class's name as a program would write it."""
    if kind.__module__ in ("builtins", "__main__") or "<locals>" in kind.__qualname__:
        return kind.__qualname__.rpartition("<locals>.")[2]
    if kind is ValidationError:  # pydantic defines it in another package
        return "pydantic.ValidationError"
    public_module = kind.__module__.partition("._")[0]
    is_exported = getattr(sys.modules.get(public_module), kind.__qualname__, None) is kind
    return f"{public_module if is_exported else kind.__module__}.{kind.__qualname__}"


def kind_of(error: BaseException) -> str:
    """Return the classes that would skip an exception, as a name that is the same in every process."""
    return ", ".join(sorted({_source_name_of(_class_to_name(leaf)) for leaf in _leaves_of(error)}))


@dataclass(frozen=True, slots=True, kw_only=True)
class FailureRule:
    """What a program has said about failures. The fields have the meanings of the settings."""

    dead_letter_on: tuple[type[BaseException], ...] = ()
    retries: int | None = None
    retry_delay: float | None = None
    first_delay_s: float = FIRST_RECORD_DELAY_S

    def names(self, error: BaseException) -> bool:
        """Return whether ``dead_letter_on`` covers an exception, or all exceptions of a group."""
        if not (self.dead_letter_on and is_attempt(error)):
            return False
        return isinstance(error, self.dead_letter_on) or all(map(self._names_one, _leaves_of(error)))

    def _names_one(self, error: BaseException) -> bool:
        named = self.dead_letter_on
        if isinstance(error, named) or (InvalidRecord in named and is_invalid_record(error)):
            return True
        # raftlog wraps what a serializer or a deserializer raises, and the program names the original.
        return isinstance(error, _CONVERSION_ERRORS) and isinstance(error.__cause__, named)

    def gives_up(self, error: BaseException, attempts: int) -> bool:
        """Return whether a record gets no further call, now that it has failed ``attempts`` times."""
        if not is_attempt(error):
            return False
        return self.names(error) or (self.retries is not None and attempts > self.retries)

    def requested_delay_s(self, error: BaseException, attempts: int) -> float | None:
        """Return the delay that ``RetryLater``, ``Retry-After`` or ``retry_delay`` sets, or None."""
        if (signal := retry_signal(error)) is not None:
            return signal.delay

        delays_s = []
        if header_s := retry_after_s(error):
            delays_s.append(min(header_s, DELAY_MAX_S))
        if self.retry_delay is not None:
            delays_s.append(retry_delay_s(self.retry_delay, attempts))
        return max(delays_s, default=None)

    def delay_s(self, error: BaseException, attempts: int, random: Random) -> float:
        """Return how long a record waits for its next call, now that it has failed ``attempts`` times."""
        requested_s = self.requested_delay_s(error, attempts)
        return backoff_s(attempts, self.first_delay_s, random) if requested_s is None else requested_s

    def skip_argument(self, error: BaseException) -> str | None:
        """Return the argument that would skip a record with this error, or None for ``RetryLater``.

        The argument keeps the classes that the program names already.
        """
        if not is_attempt(error):
            return None
        missing = [_class_to_name(leaf) for leaf in _leaves_of(error) if not self._names_one(leaf)]
        names = list(dict.fromkeys(map(_source_name_of, (*self.dead_letter_on, *missing))))
        return f"dead_letter_on={names[0]}" if len(names) == 1 else f"dead_letter_on=({', '.join(names)})"
