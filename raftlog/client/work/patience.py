"""The limits of a worker's patience with failing code, which processors, queues and table loads share.

This module does no I/O and reads no clock.
"""

from __future__ import annotations

import logging
import math
from typing import Final

log = logging.getLogger("raftlog.client")

LONE_RECORDS_MAX: Final = 5
"""If the same user code fails for more records than this without succeeding for any, the worker assumes that
the code is broken or its service is down, and does not dead-letter the records.
"""
NETWORK_WAIT_S: Final = 180.0
"""How long a worker waits for an unreachable service before it suspects the record, or ends a run."""
SUSPENSION_S: Final = 3600.0
"""For how long refusals are ordinary failures, once a record has been refused for ``NETWORK_WAIT_S``."""
RECONNECT_ADVICE: Final = (
    "If the service is up, your function or class may hold a connection that has died. raftlog never "
    "constructs a class again, so reconnect in the call, or restart the worker."
)


class RefusalGrace:
    """Decides whether a refused call is excused, which means that it uses up no attempt.

    A service that refuses a call has done nothing, so the failure says nothing about the record. The
    exception is a record that names its own service, such as the URL of a dead host. Each of those would hold
    up its worker for the whole grace period. The first one therefore suspends the rule.

    Args:
        owner: names the group or the queue in the log.
    """

    def __init__(self, owner: str) -> None:
        self.suspended_at = -math.inf
        self.outlasted_by: object = None
        """The record that has suspended the rule, or None."""
        self._owner = owner

    def is_suspended(self, now: float) -> bool:
        """Return whether refusals are ordinary failures at present."""
        return now < self.suspended_at + SUSPENSION_S

    def covers(self, record: object, place: str, refused_since: float, now: float) -> bool:
        """Return whether the latest refusal of a record is excused. ``place`` names the record in the log."""
        if self.is_suspended(now):
            return False
        if now < refused_since + NETWORK_WAIT_S:
            return True
        self.suspended_at, self.outlasted_by = now, record
        log.warning(
            "%s: the calls for %s have been refused for %.0f s, so it may need a host that no longer exists. "
            "For the next hour, or until it succeeds, a refusal is treated like any other failure",
            *(self._owner, place, now - refused_since),
        )
        return False

    def resume(self) -> None:
        """Excuse refusals again, because ``outlasted_by`` has succeeded. It had only met a long outage."""
        self.suspended_at, self.outlasted_by = -math.inf, None
