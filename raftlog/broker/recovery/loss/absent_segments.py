"""Fills the placeholders of absent segment files, once an operator has put a file back on another replica."""

from contextlib import suppress
from typing import Final

from raftlog.broker.partitions.record_replica import RecordReplica
from raftlog.errors import RaftlogError
from raftlog.storage.repair.missing_records import is_placeholder

_RETRY_MS: Final = 30_000


class AbsentSegments:
    """Asks the other replicas for the absent segments of one replica, whether it leads or follows.

    A follower that kept its placeholder would lose the records again when it is elected.
    """

    def __init__(self, partition: RecordReplica) -> None:
        self._partition = partition
        self._next_attempt_ms = 0

    async def fetch_if_due(self) -> None:
        """Copy whatever the other replicas have of each absent segment, unless that was tried recently."""
        host = self._partition.host
        log = self._partition.log
        if not log.missing or host.now_ms() < self._next_attempt_ms:
            return
        self._next_attempt_ms = host.now_ms() + _RETRY_MS

        damage = host.store.damage
        for base_index in sorted({part.base_index for part in log.missing}):
            # Retention may have removed the segment during an earlier request.
            if base_index < log.first_index:
                continue
            segment = log.segment_of(base_index)
            if not is_placeholder(segment) or damage.is_damaged(segment):
                continue
            # A fault of a peer or of the archive is reported elsewhere, and the next attempt may succeed.
            with suppress(RaftlogError):
                await host.salvage.salvage(segment)
            await damage.recheck_missing(log, segment)
