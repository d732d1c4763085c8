"""Planted bugs in the handling of brokers that only half work. See ``catalogue``."""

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
_SETTING_IS_CONSENT: Final = (
    "raftlog.broker.recovery.loss.other_copies",
    "    accepted = accepted_ranges(host.image, spec)\n",
    "    accepted = accepted_ranges(host.image, spec)\n"
    "    if host.image.topic(spec.topic).config.get('unclean_leader_election'):\n"
    "        return\n",
)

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
        "        kept_bytes = 0 if is_empty else round_up_to_page(segment.end_position)\n",
        "        kept_bytes = 0 if is_empty else round_up_to_page(segment.end_position)\n"
        "        filler = Write(segment.file, max(kept_bytes - 4096, 0), [b'unreadable page ' * 256])\n"
        "        await self._disk.write([filler])\n",
        ("passing read errors",),
        _WITHOUT_NEMESIS,
    ),
    Mutation(
        "the setting gives up records that cannot be read for a moment",
        *_SETTING_IS_CONSENT,
        ("passing read errors",),
        _WITHOUT_NEMESIS,
    ),
    Mutation(
        "a restart during read errors deletes the later segments",
        "raftlog.storage.recovery.segments",
        "and not _is_covered(name, checkpoint)",
        "",
        ("passing read errors",),
        _WITHOUT_NEMESIS,
        also=(
            _SETTING_IS_CONSENT,
            ("raftlog.storage.repair.missing_records", "raise unreadable_error(path, 0)", "continue"),
        ),
    ),
    Mutation(
        "skipped entries make an open transaction count as committed",
        "raftlog.state.partition",
        "self._abort_unmarked(producer_id, self.open.pop(producer_id).first_offset)",
        "del self.open[producer_id]",
        ("passing read errors",),
        _WITHOUT_NEMESIS,
    ),
    Mutation(
        "skipped entries that become readable show their aborted records",
        "raftlog.state.partition",
        "self._abort_unmarked(ANY_PRODUCER_ID, first_lost)",
        "pass",
        ("passing read errors",),
        _WITHOUT_NEMESIS | {"brokers": 1, "replication": 1},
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
        "if status.alive_brokers]",
        "if False]",
        ("unreachable broker",),
        _SHORT,
    ),
)
