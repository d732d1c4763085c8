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
"""How long a refused call uses up no attempt, and how long a run with ``until`` waits during an outage.

If no other record succeeds, ``log.process`` waits this long a second time before it gives up on the record.
"""
SUSPENSION_S: Final = 3600.0
"""For how long refusals are ordinary failures, once a record has been refused for ``NETWORK_WAIT_S``."""
RECONNECT_ADVICE: Final = (
    "If the service is up, your function or class may hold a connection that has died. raftlog never "
    "constructs a class again, so reconnect in the call, or restart the worker."
)
OWN_HOSTS_ADVICE: Final = (
    "The defaults assume that all records use one service. If they name their own hosts, as webhooks and "
    "crawlers do, or if the error is a record's own fault, pass retries=3, which counts every failure, "
    "even during an outage."
)


class RefusalGrace:
    """Decides whether a refused call is excused, which means that it uses up no attempt.

    The rule assumes that all records use one service, so that a refusal says nothing about the record. Its
    price is that the function is called many times, and repeats whatever it does before the refused request.

    The assumption is wrong for a record that names its own service, such as the URL of a dead host. Each of
    those would hold up its worker for the whole grace period. The first one therefore suspends the rule.

    Args:
        owner: names the group or the queue in the log.
        refusal: names the refusals that this object decides about in the log.
    """

    def __init__(self, owner: str, refusal: str = "a refusal") -> None:
        self.suspended_at = -math.inf
        self.outlasted_by: object = None
        """The record that has suspended the rule, or None."""
        self._owner = owner
        self._refusal = refusal

    def is_suspended(self, now: float) -> bool:
        """Return whether refusals are ordinary failures at present."""
        return now < self.suspended_at + SUSPENSION_S

    def covers(self, record: object, record_name: str, refused_since: float, now: float) -> bool:
        """Return whether a record's latest refused call is excused, and so uses up no attempt.

        A call is *refused* if it cannot connect to a service, or gets a response such as HTTP 429. That
        normally says nothing about the record. But a record that has been refused for NETWORK_WAIT_S may name
        a dead host of its own, and then no record is excused for a while. ``record_name`` names the record in
        the log.
        """
        if self.is_suspended(now):
            return False
        if now < refused_since + NETWORK_WAIT_S:
            return True

        self.suspended_at = now
        self.outlasted_by = record
        log.warning(
            "%s: the calls for %s have been refused for %.0f s, so it may need a host that no longer exists. "
            "For the next hour, or until it succeeds, %s is treated like any other failure. %s",
            self._owner,
            record_name,
            now - refused_since,
            self._refusal,
            OWN_HOSTS_ADVICE,
        )
        return False

    def resume(self) -> None:
        """Excuse refusals again, because ``outlasted_by`` has succeeded. It had only met a long outage."""
        self.suspended_at = -math.inf
        self.outlasted_by = None
