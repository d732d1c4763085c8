"""The settings that are stored with a task queue. Both requests and the replicated state use this
definition.
"""

from collections.abc import Container
from typing import Any, Final

import msgspec

PROVISIONAL_REVISION: Final = 1
"""The revision of the settings that ``create()`` stores, or a worker that names no settings. They hold only
until a worker presents its own, so such a worker never adopts them.
"""
_FORMER_DEFAULTS: Final = {"retries": 3, "retry_delay": 1.0}


class StoredSettings(msgspec.Struct, frozen=True, array_like=True):
    """The settings that all processes of a queue share. :class:`raftlog.config.QueueConfig` describes them.

    Each partition stores a copy. Leaders and workers pass on the copy with the highest ``revision``, so all
    partitions agree in the end, even if a worker dies while it replaces the settings.
    """

    retries: int | None
    retry_delay: float | None
    time_limit: float | None
    dead_letters: str | None
    order: str
    rate_limit: float | None
    key_rate_limit: float | None
    results: str
    revision: int = 0
    """Orders the versions of a queue's settings, or is 0 if no leader has stored these yet. A leader uses its
    wall-clock time in milliseconds, or the previous revision plus one if that is higher.
    """
    stores_defaults: bool = True
    """True in settings from before feature level 13, which hold a default where a program has passed none."""

    @classmethod
    def of(cls, config: object) -> StoredSettings:
        """Return the settings of a ``QueueConfig`` that are stored with the queue."""
        return cls(**{name: getattr(config, name) for name in STORED_NAMES}, stores_defaults=False)

    def values(self) -> dict[str, Any]:
        """Return the settings by name, without the revision."""
        values = {name: getattr(self, name) for name in STORED_NAMES}
        if self.stores_defaults:
            values |= {name: None for name, default in _FORMER_DEFAULTS.items() if values[name] == default}
        return values

    def keeping(self, names: Container[str], stored: StoredSettings) -> StoredSettings:
        """Return these settings, but with the values that ``stored`` has for the given names."""
        stored_values = stored.values()
        values = self.values() | {name: stored_values[name] for name in STORED_NAMES if name in names}
        return StoredSettings(**values, revision=self.revision, stores_defaults=False)

    def is_newer_than(self, other: StoredSettings | None) -> bool:
        """Return whether these settings replace ``other``."""
        return other is None or self.revision > other.revision

    def changes_from(self, before: StoredSettings) -> str:
        """Describe how these settings differ from ``before``. Return an empty string if they are the same."""
        old = before.values()
        return ", ".join(
            f"{name} from {old[name]!r} to {value!r}"
            for name, value in self.values().items()
            if value != old[name]
        )


STORED_NAMES: Final = StoredSettings.__struct_fields__[:-2]
