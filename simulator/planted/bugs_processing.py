"""Planted bugs in the loop of ``log.process``."""

from __future__ import annotations

from typing import Final

from simulator.planted.mutation import Mutation
from simulator.workloads.processors import ProcessorsProfile

_ALONE: Final = {"pipeline": None, "compacted": None, "total_loss": False, "liveness": False, "values": 5}

PROCESSING: Final = (
    Mutation(
        "a commit passes an unfinished call",
        "raftlog.client.processing.partition_source",
        "self._staged[place] = row[0].record.offset, UNKNOWN_TERM",
        "self._staged[place] = position",
        ("client crash",),
        _ALONE | {"processors": ProcessorsProfile(), "producers": 1},
    ),
)
