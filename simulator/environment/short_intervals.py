"""Shortens the intervals of archive maintenance from minutes or hours to seconds, so that they fit in a
run.
"""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from types import ModuleType
from typing import Final

from raftlog.archive import cut_retention
from raftlog.broker.archiving.cuts import cut_maker
from raftlog.broker.archiving.volumes import archive_upkeep, volume_upkeep
from raftlog.broker.hosting import housekeeping

KEPT_S: Final = 12.0
"""The retention time of cuts, which are the cluster's snapshots in the archive."""
LOOK_S: Final = 4.0
"""The interval between scans of the archive."""
FRESH_S: Final = 2.0
"""The time for which the result of a scan is considered current."""

UPKEEP: Final = (
    (cut_retention, "KEPT_MS", int(KEPT_S * 1000)),
    (cut_maker, "SCAN_INTERVAL_S", LOOK_S),
    (cut_maker, "IDLE_CUT_INTERVAL_S", 1.0),
    (housekeeping, "_INTERVAL_S", 1.0),
    (archive_upkeep, "SCAN_INTERVAL_S", LOOK_S),
    (archive_upkeep, "FIRST_SCAN_S", 1.0),
    (archive_upkeep, "_REQUEST_S", 0.2),
    (archive_upkeep, "_REMOVAL_S", 0.5),
    (volume_upkeep, "FRESH_S", FRESH_S),
    (volume_upkeep, "RECHECK_INTERVAL_S", 0.5),
    (volume_upkeep, "FOLLOWER_REPAIR_DELAY_S", 2.0),
    (volume_upkeep, "RETRY_S", LOOK_S),
    (volume_upkeep, "_BACKOFF_S", 1.0),
)


@contextmanager
def hurried(constants: Iterable[tuple[ModuleType, str, float]]) -> Iterator[None]:
    """Override constants of the product within the block. Each item is (module, name, value)."""
    changes = [(module, name, getattr(module, name), value) for module, name, value in constants]
    for module, name, _, value in changes:
        setattr(module, name, value)
    try:
        yield
    finally:
        for module, name, before, _ in changes:
            setattr(module, name, before)
