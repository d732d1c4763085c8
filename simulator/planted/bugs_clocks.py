"""Planted bugs in clocks and expiry. See ``catalogue``."""

from typing import Final

from raftlog.config import BrokerConfig
from simulator.planted.mutation import Mutation
from simulator.swarm import EXPIRY, SEGMENT_BYTES_MIN
from simulator.workloads.compacted_topic import CompactedProfile
from simulator.workloads.pipeline_profile import OFFSETS_RETENTION_MS, PipelineProfile

_RECORDS: Final = {
    "topic": {"segment_bytes": SEGMENT_BYTES_MIN, "retention_ms": 3_000},
    "large_values": 0.4,
    "pipeline": None,
    "compacted": None,
    "liveness": False,
}
_GROUPS: Final = {
    "values": 5,
    "liveness": False,
    "compacted": None,
    "config": BrokerConfig(offsets_retention_ms=OFFSETS_RETENTION_MS).model_copy(update=EXPIRY),
    "pipeline": PipelineProfile(offset_committers=1, offsets_retention_ms=OFFSETS_RETENTION_MS),
}

CLOCKS: Final = (
    Mutation(
        "what expires goes by the leader's clock",
        "raftlog.broker.replication.replica",
        "return self.leader_time_ms() - span_ms",
        "return self.host.wall_ms() - span_ms",
        ("clock leap",),
        _RECORDS,
    ),
    Mutation(
        "a clock that leaps takes the log's time along",
        "raftlog.raft.log_time",
        "if not self._time_ms:",
        "if wall_ms > self.at(now_ms):",
        ("clock leap",),
        _RECORDS,
    ),
    Mutation(
        "the log's time follows clocks that do not leap",
        "raftlog.raft.log_time",
        "if not self._time_ms:",
        "if not self._time_ms or 0 < wall_ms - self.at(now_ms) < 1_000:",
        ("leader transfer",),
        _RECORDS | {"clock_drifts": (0.1, 0.1, 0.1)},
    ),
    Mutation(
        "what rests with the cluster gets old",
        "raftlog.raft.log_time",
        "if not self._time_ms:",
        "if wall_ms > self.at(now_ms):",
        ("rest",),
        _GROUPS,
    ),
    Mutation(
        "records are compacted before their time",
        "raftlog.broker.partitions.compaction",
        "count_older(segments, now_ms - self.lag_min_ms + 1)",
        "len(segments)",
        ("leader transfer",),
        {
            "values": 5,
            "liveness": False,
            "pipeline": None,
            "compacted": CompactedProfile(
                settings={
                    "cleanup_policy": "compact",
                    "segment_bytes": SEGMENT_BYTES_MIN,
                    "delete_retention_ms": 15_000,
                    "min_cleanable_dirty_ratio": 0.0,
                    "min_compaction_lag_ms": 10_000,
                }
            ),
        },
    ),
)
