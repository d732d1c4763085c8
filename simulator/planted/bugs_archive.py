"""Planted bugs in the archive. See ``catalogue``."""

from typing import Final

from raftlog.config import BrokerConfig
from simulator.faults.archive import ARCHIVE
from simulator.planted.mutation import Mutation

_TOPIC: Final = {"segment_bytes": 64 << 10, "local_retention_bytes": 0}
_PROFILE: Final = {
    "config": BrokerConfig(archive=ARCHIVE),
    "topic": _TOPIC,
    "large_values": 0.4,
    "liveness": False,
    "pipeline": None,
    "compacted": None,
}

ARCHIVING: Final = (
    Mutation(
        "replicas drop complete segments before these are in the archive",
        "raftlog.broker.partitions.partition_replica",
        "min(self.compaction.files.droppable_index, self.archiving.archived_droppable_index)",
        "self.log.segments[-1].base_index - 1 if self.archiving.should_archive_segments else 0",
        ("store away",),
        _PROFILE,
    ),
    Mutation(
        "volumes are named before the archive has them",
        "raftlog.broker.archiving.volumes.archiver",
        "await archive.store_volume(self._log.spec, volume, *data)",
        "asyncio.gather(archive.store_volume(self._log.spec, volume, *data), return_exceptions=True)",
        ("store away",),
        _PROFILE,
    ),
    Mutation(
        "each broker that goes on from an archive names itself first",
        "raftlog.broker.recovery.from_archive.archive_restore",
        "plan.cluster_id, plan.metadata_members)",
        "plan.cluster_id, plan.metadata_members[broker_id:] + plan.metadata_members[:broker_id])",
        ("store away",),
        _PROFILE,
    ),
)
