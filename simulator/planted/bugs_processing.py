"""Planted bugs in the loop of ``log.process``."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, Final

from simulator.planted.mutation import Mutation
from simulator.workloads.failing_service import Trouble
from simulator.workloads.processors import ProcessorsProfile

_ALONE: Final = {"pipeline": None, "compacted": None, "total_loss": False, "liveness": False, "values": 5}

_STATEFUL: Final = ProcessorsProfile(is_stateful=True, records=90, batch_records=2)


def _in_state(name: str, module: str, old: str, new: str, **changes: Any) -> Mutation:
    profile = _ALONE | {
        "is_restricted": False,
        "values": 1,
        "processors": replace(_STATEFUL, **changes),
        "producers": 1,
        "gap_seconds": (0.5, 2.0),
    }
    return Mutation(name, f"raftlog.client.processing.{module}", old, new, ("client crash",), profile)


def _in_outage(name: str, module: str, old: str, new: str, trouble: Trouble, **changes: Any) -> Mutation:
    profile = _ALONE | {"processors": ProcessorsProfile(trouble=trouble, **changes), "producers": 1}
    return Mutation(name, f"raftlog.client.processing.{module}", old, new, ("client crash",), profile)


PROCESSING: Final = (
    _in_outage(
        "the success that ends an outage condemns the records that failed in it",
        "failure_policy",
        "suspect.witnessed, suspect.had_witness = self.ticket(now), True",
        "ruling.bad.append(self.suspects.pop(suspect.item))",
        Trouble(outage_s=4.0),
    ),
    _in_outage(
        "any number of records in an outage counts as a few lone ones",
        "failure_policy",
        "LONE_RECORDS_MAX: Final = 5",
        "LONE_RECORDS_MAX: Final = 5000",
        Trouble(outage_s=30.0),
    ),
    _in_outage(
        "a rejected output counts as the success of its call",
        "output_check",
        "route.queue(each.partition)",
        "pass",
        Trouble(outage_s=4.0, kind="rejected output"),
    ),
    _in_outage(
        "a call that has exceeded its time limit counts as a call without outputs",
        "call_watch",
        "self.results.append(self.abandoned)",
        "self.results.append([])",
        Trouble(hangs=True),
        batch_size=None,
    ),
    Mutation(
        "a commit passes an unfinished call",
        "raftlog.client.processing.partition_source",
        "self._staged[place] = row[0].record.offset, UNKNOWN_TERM",
        "self._staged[place] = position",
        ("client crash",),
        _ALONE | {"processors": ProcessorsProfile(), "producers": 1},
    ),
    Mutation(
        "the batch that was taken ahead is polled a second time",
        "raftlog.client.processing.group_reader",
        "core.assignment.undo = None",
        "pass",
        ("client crash",),
        _ALONE | {"processors": ProcessorsProfile(batch_size=None, batch_records=2), "producers": 1},
    ),
    _in_state(
        "loading state looks up the end before it fetches the offsets",
        "state_topic",
        "committed = await member.committed(views)\n        end = await self._end_of(index)",
        "end = await self._end_of(index)\n        committed = await member.committed(views)",
        only_stalls_at="sent",
        stalls=0.3,
        batch_records=5,
        partitions=3,
    ),
    _in_state(
        "a transaction with only timers stages no offsets",
        "state_source",
        "producer._manager.stage(self._consumer.member, offsets)",
        'if any(each.kind != "timer" for each in done):\n'
        "            producer._manager.stage(self._consumer.member, offsets)",
        only_stalls_at="transformed",
        stalls=0.15,
        batch_records=1,
    ),
    _in_state(
        "loading state stops at the last stable offset",
        "state_topic",
        "OffsetFinder(self._cluster, READ_UNCOMMITTED)",
        "OffsetFinder(self._cluster)",
    ),
    _in_state(
        "state survives losing and regaining a partition",
        "state_source",
        "part = self._parts[index] = task.result()",
        'part = self._parts[index] = vars(self).setdefault(f"kept {index}", task.result())',
        only_stalls_at="transformed",
        stalls=0.15,
        batch_records=1,
    ),
    _in_state(
        "a rollback of state forgets fired timers",
        "partition_state",
        "self.put(key, entry, timer_of(entry))",
        "self.put(key, entry, None)",
        batch_records=20,
    ),
    _in_state(
        "a rollback of state forgets the watermark",
        "partition_state",
        "        self.watermark = self._saved.watermark\n",
        "",
        batch_records=20,
    ),
    _in_state(
        "a failed call keeps its change of state",
        "state_call",
        "made = self._calls.caller.function(self._converter.input_of(record), state)",
        "try:\n"
        "                made = self._calls.caller.function(record, state)\n"
        "            except ValueError:\n"
        '                entry = b"%d %s" % (state.timer_ms, config.serde.serialize(state.value))\n'
        "                part.put(key, entry, state.timer_ms)\n"
        "                raise",
    ),
    _in_state(
        "a rejected output keeps its change of state",
        "state_call",
        "return self._calls.check.checked(effect) if effect else effect",
        "effect[:] = [each for each in effect if each.topic is None]\n        return effect",
    ),
    _in_state(
        "a deleted key of the state gets no tombstone",
        "state_source",
        "for key in part.undo:",
        "for key in filter(part.entries.get, part.undo):",
    ),
    _in_state(
        "state whose offsets have expired restarts its source",
        "state_topic",
        "if committed is None or committed == stored.offset:",
        "if committed is None:\n"
        "            return msgspec.structs.replace(stored, offset=0)\n"
        "        if committed == stored.offset:",
    ),
    _in_state(
        "the watermark of the state advances once per batch",
        "state_step",
        "if self._lateness_ms is not None and at -",
        "if len(source.waiting) == 1 and self._lateness_ms is not None and at -",
        batch_records=20,
    ),
    _in_state(
        "the watermark of the state is not stored",
        "partition_state",
        "return Progress(FORMAT_VERSION, self._saved.partitions, watermark, inputs)",
        "inputs = {name: msgspec.structs.replace(each, watermark=NEVER) for name, each in inputs.items()}\n"
        "        watermark = watermark if watermark == FOREVER else NEVER\n"
        "        return Progress(FORMAT_VERSION, self._saved.partitions, watermark, inputs)",
        batch_records=20,
    ),
    _in_state(
        "a forwarded watermark overtakes an unfired timer of the state",
        "partition_state",
        "return self.watermark if due is None else due[0]",
        "return self.watermark",
        partitions=1,
        batch_records=1,
    ),
    _in_state(
        "a stage with state takes the maximum of its inputs' watermarks",
        "partition_state",
        "lowest = min([each.watermark",
        "lowest = max([each.watermark",
    ),
    _in_state(
        "an input of the state that is blocked by an open transaction counts as idle",
        "state_source",
        "OffsetFinder(self._cluster, READ_UNCOMMITTED)",
        "OffsetFinder(self._cluster)",
        idle="1s",
        partitions=1,
        workers=1,
        stalls=0.0,
        records=200,
    ),
)
