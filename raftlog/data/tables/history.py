"""Validates ``keep_history=``, by which a user allows writes to delete a table's old versions."""

from typing import Final

from raftlog.errors import ConfigError
from raftlog.util.units import Span, seconds_of

_SECONDS_MAX: Final = 100 * 365 * 86400


def parse_keep_history(keep_history: Span | None) -> float | None:
    """Return the duration in seconds, or None if the history is to be left alone.

    Raises:
        ConfigError: The value is not a valid duration.
    """
    if keep_history is None:
        return None
    seconds = None if isinstance(keep_history, bool) else seconds_of(keep_history, "keep_history")
    if not isinstance(seconds, int | float) or not 1 <= seconds <= _SECONDS_MAX:
        raise ConfigError(
            f"keep_history must be a duration from 1 second to 100 years, such as '1h', got {keep_history!r}"
        )
    return seconds
