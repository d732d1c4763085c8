"""Planted bugs in the handling of brokers that only half work. See ``catalogue``."""

from __future__ import annotations

from typing import Final

from simulator.planted.mutation import Mutation

_SHORT: Final = {
    "fault_count": 3,
    "pipeline": None,
    "compacted": None,
    "liveness": False,
    "total_loss": False,
}
_WITHOUT_NEMESIS: Final = _SHORT | {"fault_count": 0}

HALF_WORKING_BUGS: Final = (
    Mutation(
        "an unreadable page is an error instead of damage",
        "raftlog.storage.unreadable",
        "return error.errno in _ERRNOS",
        "return False",
        ("unreadable sector",),
        _SHORT,
    ),
    Mutation(
        "an append overwrites an unreadable page with filler",
        "raftlog.storage.flusher",
        "            kept = 0 if is_empty else round_up_to_page(segment.end_position)\n",
        "            kept = 0 if is_empty else round_up_to_page(segment.end_position)\n"
        "            filler = Write(segment.file, max(kept - 4096, 0), [b'unreadable page ' * 256])\n"
        "            await self._disk.write([filler])\n",
        ("passing read errors",),
        _WITHOUT_NEMESIS,
    ),
    Mutation(
        "records that cannot be read for a moment are declared lost",
        "raftlog.broker.partitions.other_copies",
        'return bool(topic.config.get("unclean_leader_election"))',
        "return True",
        ("passing read errors",),
        _SHORT,
    ),
    Mutation(
        "compaction drops records that cannot be read for a moment",
        "raftlog.storage.repair.missing_records",
        "self.is_unreadable |= bool(unreadable_ranges(data))",
        "pass",
        ("passing read errors",),
        _WITHOUT_NEMESIS,
    ),
    Mutation(
        "a leader whose reads hang keeps leading",
        "raftlog.storage.store",
        " or bool(self.watchdog.problem)",
        "",
        ("hanging reads",),
        _SHORT,
    ),
    Mutation(
        "a shortage of descriptors is a failure of the disk",
        "raftlog.storage.system_calls",
        "error.errno in _SHORTAGES",
        "False",
        ("descriptor shortage",),
        _SHORT,
    ),
    Mutation(
        "records without a key pile up behind an unreachable broker",
        "raftlog.record.partitioner",
        "self._avoided.add(partition)",
        "pass",
        ("unreachable broker",),
        _SHORT,
    ),
    Mutation(
        "health takes an unreachable broker for a lost one",
        "raftlog.client.cluster.leaderless",
        "if each.alive_brokers]",
        "if False]",
        ("unreachable broker",),
        _SHORT,
    ),
)
