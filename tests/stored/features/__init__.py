"""The contents of the fixtures, with one module for each feature.

Each module has ``LEVEL``, the first feature level that has the feature, and two functions. An earlier
release runs ``write(log, manifest)``, which leaves work unfinished. The current code runs
``check(log, manifest)``, which continues that work and compares the results with the expected ones.
"""

from __future__ import annotations

from types import ModuleType

from tests.stored.features import (
    archive,
    checkpoints,
    compaction,
    crashes,
    groups,
    joins,
    once,
    processors,
    queues,
    records,
    runs,
    schedules,
    security,
    serve_tasks,
    stages,
    state,
    transactions,
    windows,
)

_IN_ORDER = (
    transactions,  # The open transaction is checked first, long before it can time out.
    records,
    groups,
    compaction,
    processors,
    queues,
    schedules,
    runs,
    once,
    state,
    windows,
    joins,
    stages,
    crashes,
    serve_tasks,
    security,
    checkpoints,  # Its pickles describe the groups and queues of other features.
    archive,  # Its restore points must contain everything else.
)


def features_of(level: int) -> list[ModuleType]:
    """Return the features that a level has, in the order in which they are written and checked."""
    return [feature for feature in _IN_ORDER if level >= feature.LEVEL]
