"""Planted bugs in the handling of replicas that have lost acknowledged entries. See ``catalogue``."""

from typing import Final

from simulator.planted.mutation import Mutation

_INTERVAL: Final = {
    "topic": {"segment_bytes": 64 << 10, "flush": "interval", "flush_interval_ms": 5_000},
    "liveness": False,
}
_SYNCED: Final = {
    "topic": {"segment_bytes": 64 << 10},
    "liveness": False,
    "pipeline": None,
    "is_restricted": False,
}
_VOTES: Final = _SYNCED | {"values": 5, "partitions": 3, "compacted": None, "latency": (0.05, 0.1)}
"""Settings with few writes and a slow network, so that the last synced write on a disk is often a vote."""

LOSSES: Final = (
    Mutation(
        "a journal within the same boot is taken for whole",
        "raftlog.storage.recovery.replicas",
        "return confirmed is not None and confirmed.written <= scan.end",
        "return True",
        ("lost file system", "depose leader", "isolate"),
        _INTERVAL,
    ),
    Mutation(
        "a damaged end of the journal is taken for a torn write",
        "raftlog.storage.journal.scan",
        "return self.write_end > self.end and",
        "return False and",
        ("damaged last write", "isolate"),
        _SYNCED,
    ),
    Mutation(
        "one in doubt votes like the others",
        "raftlog.raft.election",
        "    if message.consents:\n",
        "    if False:\n",
        ("damaged last write", "isolate"),
        _SYNCED,
    ),
    Mutation(
        "an older copy of a directory is taken for whole",
        "raftlog.storage.journal.scan",
        "if max(scan.end, scan.write_end) < confirmed.synced - SYNC_MARK_BYTES:",
        "if False:",
        ("older copy",),
        _SYNCED,
    ),
    Mutation(
        "terms and votes go with the damaged end of the journal",
        "raftlog.storage.recovery.replicas",
        "    if scan.is_doubtful:\n",
        "    if False:\n",
        ("damaged last write",),
        _VOTES,
    ),
    Mutation(
        "damaged records need a consent after their deletion",
        "raftlog.broker.recovery.loss.other_copies",
        "host.log_start_of(spec.replica_id)",
        "0",
        ("isolate",),
        _SYNCED | {"values": 5, "fault_count": 0, "deleted_damage": "bad sector"},
    ),
)
