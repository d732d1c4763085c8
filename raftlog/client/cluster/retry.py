"""Retry policies for tenacity that use the running loop's clock and the client's seeded random generator.

tenacity's own ``stop_after_delay`` and ``wait_random_exponential`` use the real clock and the global random
generator, so a simulation could not be reproduced from its seed.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from random import Random
from typing import Final

from tenacity import AsyncRetrying, RetryCallState, retry_if_exception

from raftlog.errors import Busy, RaftlogError

_RESPONSE_TIME_S: Final = 0.1
"""The time before a deadline that is reserved for the response to the last attempt."""


@dataclass(frozen=True, slots=True)
class Backoff:
    """Exponential backoff with jitter.

    By default the delay grows slowly (20, 26, 34 ms …), because a leader election takes only 100 to 150 ms.
    Each delay is about a third of the time since the first failure. Finding the new leader therefore takes at
    most a third longer than the election itself.
    """

    first_s: float = 0.020
    factor: float = 1.3
    max_s: float = 0.5

    def delay(self, attempt: int, random: Random) -> float:
        """Return the seconds to wait after the ``attempt``-th failure in a row (from 1), with 25 % jitter."""
        exponent = min(attempt - 1, 64)  # The limit keeps the power from overflowing.
        exact = min(self.first_s * self.factor**exponent, self.max_s)
        return exact * random.uniform(0.75, 1.25)


BACKOFF = Backoff()


def is_retriable(error: BaseException) -> bool:
    """Return whether retrying the call that raised this error may succeed."""
    return isinstance(error, RaftlogError) and error.retriable


def has_time_to_retry(delay_s: float, left_s: float) -> bool:
    """Return whether ``left_s`` seconds suffice for a backoff of ``delay_s`` seconds and another attempt.

    An attempt that starts just before the deadline would time out even on a healthy broker. Its timeout would
    hide the error of the earlier attempts, and close a connection that other requests are using.
    """
    # After the backoff, there must be time left to receive the response. Require at most ``delay_s`` for
    # that, so that a call with a short timeout can still be retried while the backoffs are short.
    return delay_s + min(delay_s, _RESPONSE_TIME_S) < left_s


class UncertainAttempts:
    """Tracks whether an earlier attempt of a request may have succeeded although its response was lost.

    The retry of such an attempt is rejected, for example with TopicExists, and the caller can treat that as
    success.

    Attributes:
        has_any: Whether any attempt had an unknown outcome.
        reason: The message of a broker that made the change but is still waiting for other brokers.
    """

    __slots__ = ("has_any", "reason")

    def __init__(self) -> None:
        self.has_any = False
        self.reason = ""

    def retriable(self, error: BaseException) -> bool:
        """Return whether a request that failed with this error should be retried.

        Also remember if the request may have taken effect despite the error.
        """
        if isinstance(error, RaftlogError) and error.indeterminate:
            self.has_any = True
            if isinstance(error, Busy):
                self.reason = error.message
        return is_retriable(error)


async def retry[T](
    call: Callable[[], Awaitable[T]],
    *,
    random: Random,
    deadline: float,
    retriable: Callable[[BaseException], bool] = is_retriable,
    backoff: Backoff = BACKOFF,
) -> T:
    """Repeat a call until it succeeds, raises a non-retriable error, or has no time left for another attempt.

    Args:
        call: The call to repeat.
        random: The random generator for the jitter.
        deadline: A time on the running loop's clock, in seconds. No attempt starts after it.
        retriable: Returns whether an error is worth another attempt.
        backoff: Determines the wait between attempts.

    Raises:
        Exception: The error of the last attempt.
    """
    # Fast path: most calls succeed on the first attempt, and tenacity's overhead would exceed their cost.
    try:
        return await call()
    except Exception as error:  # noqa: BLE001 - tenacity raises it again, or waits and repeats the call
        first_error: Exception | None = error
    loop = asyncio.get_running_loop()

    def wait(state: RetryCallState) -> float:
        return backoff.delay(state.attempt_number, random)

    def stop(state: RetryCallState) -> bool:
        return not has_time_to_retry(state.upcoming_sleep, deadline - loop.time())

    async def attempt() -> T:
        nonlocal first_error
        if first_error is not None:
            # The first attempt was made above. Let tenacity see its error, and decide whether to retry.
            error = first_error
            first_error = None
            raise error
        return await call()  # tenacity awaits coroutine functions only

    policy = AsyncRetrying(
        sleep=asyncio.sleep, wait=wait, stop=stop, retry=retry_if_exception(retriable), reraise=True
    )
    return await policy(attempt)
