"""Lists what each feature level enables.

A cluster's *feature level* says which formats all of its brokers understand, and ``raftlog upgrade`` raises
it. The table in docs/operate/upgrade.md is generated from the docstrings here, so write them for users.
docs/contributing/FORMAT.md describes the formats.

Each command of a replicated log states its level as ``needs_level``, and each topic setting in
``broker/metadata/topic_config.py``. The levels up to 6 came before release 1.0. Level 2 adds changeable topic
settings, compaction and classic groups, and level 3 users, ACLs and quotas. Level 4 lets a group switch
protocols while it has members. Level 5 adds archives, and level 6 task queues.
"""

from typing import Final

SCHEDULES_LEVEL: Final = 7
"""Schedules, custom task ids, priorities and rate limits."""
GAPS_LEVEL: Final = 7
"""Moving an archive, and offsets that a restored cluster never uses twice."""
# This compaction creates local volume files, after which brokers of a lower level cannot continue archiving.
QUEUE_COMPACTION_LEVEL: Final = 7
"""Compaction of finished tasks."""
SPARSE_HEARTBEATS_LEVEL: Final = 7
"""Fewer heartbeats between the brokers of a large cluster."""

QUEUE_SETTINGS_LEVEL: Final = 8
"""Stored settings of queues, results that name their group, and a separate count of lost workers."""

NEW_FORMAT_LEVEL: Final = 9
"""Joins, and more types in keyed state."""
KEPT_OFFSETS_LEVEL: Final = 9
"""Offsets of processors that never expire."""
DEPLOYMENTS_LEVEL: Final = 9
"""Deployments."""

# At a lower level, the metadata leader might run an older release, which would delete the restore points.
POINTS_LEVEL: Final = 10
"""Restore points."""
RESTORES_LEVEL: Final = 10
"""Restoring single topics."""
BUNDLES_LEVEL: Final = 10
"""Bundles of archived volumes."""
LOSSES_LEVEL: Final = 10
"""Losses that stay until they are acknowledged."""
TASK_ENDS_LEVEL: Final = 10
"""Results that expire a day after their task."""
TOMBSTONES_LEVEL: Final = 10
"""Exact reports of missed tombstones."""
FORGET_ABORTED_LEVEL: Final = 10
"""Less memory for the aborted transactions of archived records."""

ONCE_LEVEL: Final = 11
"""``log.once``."""
ONLY_FOR_LEVEL: Final = 11
"""Retries of tasks that only their own group sees."""
GROWTH_LEVEL: Final = 11
"""Growing a pipeline's stage to more partitions."""
PANES_LEVEL: Final = 11
"""Panes, which make hopping windows faster."""
SUMMARY_LEVEL: Final = 11
"""One forwarded watermark for all partitions of a worker."""

CONSENTS_LEVEL: Final = 12
"""``raftlog accept-loss``."""
PACKED_ONCE_IDS_LEVEL: Final = 12
"""Packed ids of ``log.once``, with their higher default limit."""
