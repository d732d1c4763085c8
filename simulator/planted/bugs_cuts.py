"""Planted bugs in taking archive cuts (snapshots) of a running cluster. See ``catalogue``."""

from typing import Final

from simulator.planted.mutation import Mutation

_PROFILE: Final = {
    "total_loss": True,
    "brokers": 1,
    "replication": 1,
    "producers": 1,
    "values": 1,
    "fault_count": 0,
    "liveness": False,
    "pipeline": None,
    "kafka": None,
    "compacted": None,
    "last_voters": False,
    "work_seconds": 0.0,
}
"""Settings that enable the total-loss scenario and keep the rest of the run minimal."""

CUTS: Final = (
    Mutation(
        "coordinators go on while a cut is made",
        "raftlog.broker.replication.replica",
        "self.host.cut_participant.is_held and self._is_still_leader",
        "False",
        ("store away",),
        _PROFILE,
    ),
    Mutation(
        "a cut that was refused counts as made",
        "raftlog.broker.archiving.cuts.cut_maker",
        "if existing.token != cut.token:",
        "if False:",
        ("store away",),
        _PROFILE,
    ),
)
