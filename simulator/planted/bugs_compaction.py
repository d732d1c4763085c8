"""Planted bugs in compaction. See ``catalogue``."""

from typing import Final

from simulator.planted.mutation import Mutation
from simulator.workloads.compacted_topic import CompactedProfile

_PROFILE: Final = {
    "compacted": CompactedProfile(
        settings={
            "cleanup_policy": "compact",
            "segment_bytes": 64 << 10,
            "delete_retention_ms": 15_000,
            "min_cleanable_dirty_ratio": 0.0,
        }
    ),
    "liveness": False,
    "pipeline": None,
    "values": 20,
}

COMPACTION: Final = (
    Mutation(
        "replicas drop what the named volumes replace before they have these",
        "raftlog.broker.partitions.volume_files",
        "        if not self._volumes.listed:\n            return 0\n        last = self._volumes.listed[-1]",
        "        if not self._partition.machine.volumes:\n            return 0\n"
        "        last = self._partition.machine.volumes[-1]",
        ("clog", "kill"),
        _PROFILE,
    ),
    Mutation(
        "a log begins anew without the volumes below it",
        "raftlog.broker.partitions.partition_replica",
        "return await self.compaction.files.prepare_snapshot(snapshot)",
        "return True",
        ("fall behind",),
        _PROFILE,
    ),
    Mutation(
        "tombstones are removed at once",
        "raftlog.broker.partitions.compaction",
        "tombstones_below=machine.volumes_only_before(expired_ms)",
        "tombstones_below=segments[-1].end_offset",
        ("leader transfer",),
        _PROFILE,
    ),
)
