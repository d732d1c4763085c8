"""Keeps the log and the number of files of a Delta table small, for ``keep_history=``.

deltalake loads the entries of all data files whenever it opens a table, and it lists the whole log. A short
log is therefore not enough: the small file that each batch adds must also be merged with others.
"""

from __future__ import annotations

from math import ceil
from typing import Final

from deltalake import DeltaTable, PostCommitHookProperties

UPKEEP_INTERVAL_VERSIONS: Final = 100
"""The interval between two rounds of upkeep, which equals Delta's default interval between checkpoints."""
FILE_BYTES: Final = 16 * 1024 * 1024
"""The size up to which files are merged. Each round rewrites up to this much in every active partition."""
NO_HOOKS: Final = PostCommitHookProperties(create_checkpoint=False, cleanup_expired_logs=False)


def maintain(table: DeltaTable, keep_s: float) -> None:
    """Merge small files, and delete the log entries and the replaced files that are older than ``keep_s``."""
    hours = ceil(keep_s / 3600)  # Round up, because deltalake's vacuum takes the retention in whole hours.
    wanted = {
        "delta.logRetentionDuration": f"interval {ceil(keep_s)} seconds",
        # Delta's checkpoints forget replaced files after this duration, and a vacuum then no longer finds
        # them. Add an hour, so that the vacuum deletes them first.
        "delta.deletedFileRetentionDuration": f"interval {hours + 1} hours",
    }
    try:
        if not wanted.items() <= table.metadata().configuration.items():
            table.alter.set_table_properties(wanted, post_commithook_properties=NO_HOOKS)
        # Without ``full=True``, the vacuum deletes only files that Delta's log marks as removed, so other
        # writers' uncommitted files are safe.
        table.vacuum(
            hours, dry_run=False, enforce_retention_duration=False, post_commithook_properties=NO_HOOKS
        )
        table.optimize.compact(target_size=FILE_BYTES, post_commithook_properties=NO_HOOKS)
    finally:  # Write the checkpoint even if one of the commits above has conflicted with another writer.
        table.create_checkpoint()
        table.cleanup_metadata()
