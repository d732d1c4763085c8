"""Tells the user how to keep an outage from turning good records into dead letters, when that may happen."""

from __future__ import annotations

import logging
from typing import Final

from raftlog.client.work.network_errors import is_network_failure, refusal_of
from raftlog.client.work.patience import NETWORK_WAIT_S

log = logging.getLogger("raftlog.client")

_WHILE_COUNTING: Final = (
    "This worker counts every failure. Any value of retries, even a higher one, turns the protection against "
    "outages off, and so does a processor's failures_max or at-most-once. If all records use one service, "
    "leave those settings out. To reset the retries that a queue has stored, start a worker with only "
    "retry_delay=1."
)
_AFTER_REFUSAL: Final = (
    f"A refused call is excused for only {NETWORK_WAIT_S:.0f} s, even if Retry-After asks for more. To wait "
    "longer, raise raftlog.RetryLater in the function."
)
_AFTER_OTHER_FAILURE: Final = (
    "Only a failed connection, a 429 or a 503 is excused. To outlast a short outage with other errors, pass "
    "retry_delay=30, or raise raftlog.RetryLater in the function."
)


class OutageAdvice:
    """Logs each piece of advice once for one worker.

    Args:
        owner: names the group or the queue in the log.
    """

    def __init__(self, owner: str) -> None:
        self._owner = owner
        self._logged_advice: set[str] = set()

    def note_dead_letter(self, error: BaseException, *, is_counting: bool) -> None:
        """Log the remedy if a record becomes a dead letter because of the network.

        ``is_counting`` is true if the worker's settings make every failure use up an attempt, even in an
        outage.
        """
        if not is_network_failure(error):
            return
        if is_counting:
            advice = _WHILE_COUNTING
        elif refusal_of(error) is not None:
            advice = _AFTER_REFUSAL
        else:
            advice = _AFTER_OTHER_FAILURE

        if advice not in self._logged_advice:
            self._logged_advice.add(advice)
            log.warning(
                "%s: giving up on a record that has failed because of the network, and may be good. %s",
                self._owner,
                advice,
            )
