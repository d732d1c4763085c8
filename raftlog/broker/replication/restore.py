"""Restores a replica's state machine after a restart, from its newest snapshot and the committed entries
after it.
"""

from typing import Final

from raftlog.broker.replication.replica import M
from raftlog.broker.replication.state_machine import StateMachine
from raftlog.broker.replication.timelines import lacks_timeline_start
from raftlog.raft.config import RecoveredLog
from raftlog.raft.confstack import ConfStack
from raftlog.raft.types import Entry, Snapshot
from raftlog.state.command import ApplyMismatch
from raftlog.state.partition import PartitionState
from raftlog.state.transactions import TransactionsState
from raftlog.storage.replica_log import ReplicaLog

_CHUNK_BYTES: Final = 1 << 20
"""The number of log bytes that are read at a time during replay. A chunk of this size fits into the CPU
cache.
"""


async def restore_replica(log: ReplicaLog, kind: type[M]) -> tuple[M, RecoveredLog]:
    """Rebuild the state machine of a recovered log, and return it with the initial state for the Raft
    core.
    """
    machine = kind.restore(log.snapshot.data) if log.snapshot is not None else kind()
    return machine, await recover(log, machine)


async def recover(log: ReplicaLog, machine: StateMachine) -> RecoveredLog:
    """Bring a state machine up to date after a restart, by replaying the committed entries after its
    snapshot.

    Entries that are permanently lost are skipped.

    As in normal operation, snapshots are saved at the ends of segments, because the log can only be dropped
    up to such a snapshot.

    Args:
        log: The log, as storage recovered it.
        machine: The state machine, restored from ``log.snapshot``, or new if there is no snapshot.

    Returns:
        The initial state for the Raft core.
    """
    recovered = log.recovered
    applied = await _replay_committed(log, machine)
    log.set_committed(applied)
    return RecoveredLog(
        hard_state=recovered.hard_state,
        confs=recovered.confs,
        first_index=recovered.first_index,
        prev_term=recovered.prev_term,
        prev_crc=recovered.prev_crc,
        terms=recovered.terms,
        last_index=recovered.last_index,
        tail=tuple(log.tail.entries),
        applied=applied,
        last_crc=recovered.last_crc,
        last_leader_time_ms=recovered.last_leader_time_ms,
        # An amnesiac replica may lack entries that it has acknowledged, and does not vote until it has caught
        # up. A replica that is still waiting for the first entry after a forced recovery is treated in the
        # same way.
        amnesiac=log.amnesiac or lacks_timeline_start(recovered),
        # A doubtful replica is an amnesiac one whose loss is only suspected.
        is_doubtful=log.is_doubtful and not lacks_timeline_start(recovered),
    )


async def _replay_committed(log: ReplicaLog, machine: StateMachine) -> int:
    """Apply the committed entries after the snapshot, skipping lost ones, and return the last index."""
    recovered = log.recovered
    confs = ConfStack(log.recovered.confs)
    applied = log.snapshot.index if log.snapshot is not None else recovered.first_index - 1
    commit = min(recovered.hard_state.commit, recovered.last_index)
    lost_ranges = log.missing

    is_after_loss = False
    while applied < commit:
        next_index = applied + 1
        lost_range = next(
            (lost for lost in lost_ranges if lost.first_index <= next_index <= lost.last_index), None
        )
        if lost_range is not None:
            is_after_loss = True
            applied = lost_range.last_index
            if isinstance(machine, PartitionState):
                machine.skip(applied, lost_range.end_offset)
            machine.applied_index = applied
            continue

        for entry in await log.entries(next_index, commit + 1, _CHUNK_BYTES):
            if is_after_loss:
                _apply_after_loss(machine, entry)
            else:
                machine.apply(entry)
            applied = entry.index
            # In the middle of a segment, the snapshot stays due until a later entry.
            if log.snapshot_due(entry) and log.is_segment_end(applied):
                conf = confs.at(applied)
                log.save_snapshot(Snapshot(applied, entry.term, entry.crc, conf, machine.snapshot()))

    if is_after_loss:
        _finish_replay_after_loss(log, machine, confs, applied)
    return applied


def _finish_replay_after_loss(log: ReplicaLog, machine: StateMachine, confs: ConfStack, applied: int) -> None:
    # A lost entry may have added a partition to a transaction. The coordinator must therefore abort the open
    # transactions, and give the producers new ids.
    if isinstance(machine, TransactionsState):
        machine.distrust_producers()

    last = log.entry_or_checkpoint_at(applied)
    # Save a snapshot after the lost entries, so that archiving can start from it and never needs them.
    if last is not None:
        log.save_snapshot(Snapshot(applied, last.term, last.crc, confs.at(applied), machine.snapshot()))


def _apply_after_loss(machine: StateMachine, entry: Entry) -> None:
    """Apply an entry although earlier entries of the log were permanently lost.

    The entry may depend on the lost ones. If it fails to apply, it is skipped.
    """
    if isinstance(machine, PartitionState):
        machine.apply_after_lost_entries(entry)
        return
    try:
        machine.apply(entry)
    except ApplyMismatch:
        machine.applied_index = entry.index
