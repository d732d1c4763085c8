"""Tracks how far a broker has got in processing the messages that it received.

A busy broker responds late. Its peers must not mistake that for silence, because they would resend requests
or elect another leader, which would add to the load. Brokers therefore report their progress in their
heartbeats, so that a peer that is waiting for a response knows whether it may still arrive.
"""

from typing import Final

from raftlog.broker.replication.scheduler import ReplicaScheduler
from raftlog.storage.store import BrokerStore

_STAGE_PROCESS: Final = 0
_STAGE_WRITE: Final = 1
_STAGE_SEND: Final = 2
_STAGE_COUNT: Final = 3


class Backlog:
    """Computes a watermark: the time before which a broker has fully handled everything that it received.

    The watermark advances to a point in time in three stages. First the replicas that had pending work at
    that time are processed, then their writes become durable, and finally the messages that waited for those
    writes are sent.

    Args:
        scheduler: The broker's replica scheduler.
        store: The broker's storage.
        stall_ms: The longest time to wait for one disk write. After that the disk may have stalled, so the
            watermark advances without the write.
    """

    def __init__(self, scheduler: ReplicaScheduler, store: BrokerStore, stall_ms: int) -> None:
        self._scheduler = scheduler
        self._store = store
        self._stall_ms: Final = stall_ms
        self._next_watermark_ms = 0
        """The next value of the watermark, the time before which all received messages are fully handled.

        It takes effect once the work that was pending at that time has been processed, written and answered.
        """
        self._watermark_ms = 0
        self._stage = _STAGE_PROCESS
        self._since_ms = 0
        """When the watermark began to wait for its current stage: processing, writing or sending."""
        self._queued_count_at_stage_start = 0
        """The scheduler's running count of queued replicas when the current stage (processing or sending)
        began.

        The stage is complete when the scheduler's count of processed replicas reaches this value.
        """

    def handled_until_ms(self, now_ms: int) -> int:
        """Return the latest time such that this broker has fully handled every message received before it."""
        while self._is_stage_complete(now_ms):
            if self._stage == _STAGE_SEND:
                self._watermark_ms = self._next_watermark_ms
                if self._watermark_ms == now_ms:
                    break
                self._next_watermark_ms = now_ms
            self._stage = (self._stage + 1) % _STAGE_COUNT
            self._since_ms = now_ms
            self._queued_count_at_stage_start = self._scheduler.marked
        return self._watermark_ms

    def _is_stage_complete(self, now_ms: int) -> bool:
        if self._stage != _STAGE_WRITE:
            return self._scheduler.processed >= self._queued_count_at_stage_start
        store = self._store
        if store.fault is not None:
            # On a full device a write waits until there is space, and peers should not wait with it.
            return True

        busy_since_s = store.disk_busy_since
        oldest_pending_s = store.oldest_pending_since
        is_stalled = busy_since_s is not None and now_ms - busy_since_s * 1000 > self._stall_ms
        # Writes that were submitted after the millisecond in which this stage began are not waited for.
        return is_stalled or oldest_pending_s is None or oldest_pending_s * 1000 >= self._since_ms + 1
