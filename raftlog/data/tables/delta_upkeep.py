"""Keeps the log and the number of files of a Delta table small, for ``keep_history=``.

deltalake loads the entries of all data files whenever it opens a table, and it lists the whole log. A short
log is therefore not enough: the small file that each batch adds must also be merged with others.
"""

from math import ceil
from typing import Final

from deltalake import DeltaTable, PostCommitHookProperties

UPKEEP_INTERVAL_VERSIONS: Final = 100
"""The number of commits between two rounds of table maintenance. It equals Delta's default checkpoint
interval.
"""
FILE_BYTES: Final = 16 * 1024 * 1024
"""The target size when small data files are merged. Each round of maintenance rewrites up to this many bytes
in every table partition that is being written.
"""
NO_HOOKS: Final = PostCommitHookProperties(create_checkpoint=False, cleanup_expired_logs=False)


def maintain(table: DeltaTable, keep_s: float) -> None:
    """Merge small files, and delete the log entries and the replaced files that are older than ``keep_s``."""
    hours = ceil(keep_s / 3600)  # Round up, because deltalake's vacuum takes the retention in whole hours.
    wanted = {
        "delta.logRetentionDuration": f"interval {ceil(keep_s)} seconds",
        # This property sets how long Delta's log remembers a replaced data file. The vacuum below can delete
        # only files that the log still remembers, so make this an hour longer than the vacuum's retention.
        "delta.deletedFileRetentionDuration": f"interval {hours + 1} hours",
    }

    try:
        if not wanted.items() <= table.metadata().configuration.items():
            table.alter.set_table_properties(wanted, post_commithook_properties=NO_HOOKS)
        # Delete the data files that Delta's log marks as removed. Do not pass ``full=True``, which could also
        # delete files that another writer has not committed yet.
        table.vacuum(
            hours, dry_run=False, enforce_retention_duration=False, post_commithook_properties=NO_HOOKS
        )
        table.optimize.compact(target_size=FILE_BYTES, post_commithook_properties=NO_HOOKS)
    finally:  # Write the checkpoint even if one of the commits above has conflicted with another writer.
        table.create_checkpoint()
        table.cleanup_metadata()
