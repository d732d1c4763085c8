"""The limits that a quota can set, under their Kafka names."""

import difflib
import math
from collections.abc import Mapping
from typing import Final, TypeAlias

from raftlog.errors import ConfigError

LIMITS: Final = {
    "producer_byte_rate": "bytes written per second",
    "consumer_byte_rate": "bytes read per second",
    "request_percentage": "time of the broker's event loop, in percent",
}
"""Maps each limit's name to a description of what it limits. Limits apply per broker."""
QuotaKey: TypeAlias = tuple[str | None, str | None]
"""Identifies a quota as (user, client id). An empty string is the default for every user or client id that
has no quota of its own. None means that the quota does not depend on that part.
"""


def changed_limits(current: Mapping[str, float], changes: Mapping[str, float | None]) -> dict[str, float]:
    """Return the limits of a quota after applying changes to them.

    Args:
        current: the quota's current limits.
        changes: the new limits by name. None removes a limit.

    Raises:
        ConfigError: a name is unknown, or a limit is not a positive number.
    """
    limits = dict(current)
    for name, value in changes.items():
        if name not in LIMITS:
            close = difflib.get_close_matches(name.replace("-", "_"), LIMITS, n=1)
            suggestion = (
                f": did you mean {close[0]!r}?" if close else f"; valid limits are {', '.join(LIMITS)}"
            )
            raise ConfigError(f"unknown limit {name!r}{suggestion}")
        if value is None:
            limits.pop(name, None)
        elif isinstance(value, (int, float)) and 0 < value < math.inf:
            limits[name] = float(value)
        else:
            raise ConfigError(f"{name} must be a number above 0, got {value!r}")
    return limits
