"""Finds the changes to a topic's settings that delete records."""

from math import inf
from typing import Protocol


class RetentionSettings(Protocol):
    """The parts of ``TopicConfig`` that decide how long records are kept."""

    @property
    def retention_ms(self) -> int | None: ...
    @property
    def retention_bytes(self) -> int | None: ...
    @property
    def min_compaction_lag_ms(self) -> int: ...
    @property
    def has_retention(self) -> bool: ...
    @property
    def is_compacted(self) -> bool: ...


def deleting_settings(before: RetentionSettings, after: RetentionSettings) -> list[str]:
    """Return the names of the changed settings that would delete records which the old settings keep."""
    names = [
        name for name in ("retention_ms", "retention_bytes") if _limit(after, name) < _limit(before, name)
    ]
    if after.is_compacted and not before.is_compacted:
        names.append("cleanup_policy")
    elif after.is_compacted and after.min_compaction_lag_ms < before.min_compaction_lag_ms:
        names.append("min_compaction_lag_ms")
    return names


def _limit(settings: RetentionSettings, name: str) -> float:
    limit: int | None = getattr(settings, name)
    return limit if limit is not None and settings.has_retention else inf
