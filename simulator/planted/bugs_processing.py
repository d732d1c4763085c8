"""Planted bugs in the loop of ``log.process``."""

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
    return Mutation(name, f"raftlog.processing.{module}", old, new, ("client crash",), profile)


def _in_growth(name: str, module: str, old: str, new: str) -> Mutation:
    return _in_state(name, module, old, new, is_stateful=False, grows=True, records=60, batch_records=50)


def _in_outage(name: str, module: str, old: str, new: str, trouble: Trouble, **changes: Any) -> Mutation:
    profile = _ALONE | {"processors": ProcessorsProfile(trouble=trouble, **changes), "producers": 1}
    return Mutation(name, f"raftlog.processing.{module}", old, new, ("client crash",), profile)


PROCESSING: Final = (
    _in_outage(
        "a record is skipped although the program has not named its error",
        "calling.call_outcomes",
        "if policy.rule.gives_up(error, call.attempts) or not self._may_repeat_calls:",
        "if call.attempts > 3 or policy.rule.gives_up(error, call.attempts):",
        Trouble(outage_s=4.0),
    ),
    _in_outage(
        "a call that has exceeded its time limit counts as a call without outputs",
        "calling.call_watch",
        "self.results.append(self.abandon_reason)",
        "self.results.append([])",
        Trouble(hangs=True),
        batch_size=None,
    ),
    Mutation(
        "a commit passes an unfinished call",
        "raftlog.processing.sources.partition_source",
        "self._offsets_in_commit[place] = pending[0].record.offset, UNKNOWN_TERM",
        "self._offsets_in_commit[place] = position",
        ("client crash",),
        _ALONE | {"processors": ProcessorsProfile(), "producers": 1},
    ),
    Mutation(
        "the batch that was taken ahead is polled a second time",
        "raftlog.processing.group_reader",
        "self._consumer._core.assignment.positions_before_take = None",
        "pass",
        ("client crash",),
        _ALONE | {"processors": ProcessorsProfile(batch_size=None, batch_records=2), "producers": 1},
    ),
    _in_state(
        "loading state looks up the end before it fetches the offsets",
        "stateful_stage.loading",
        "committed = await member.committed(views)\n        end = await self._end_of(index)",
        "end = await self._end_of(index)\n        committed = await member.committed(views)",
        only_stalls_at="sent",
        stalls=0.3,
        batch_records=5,
        partitions=3,
    ),
    _in_state(
        "a transaction with only timers stages no offsets",
        "stateful_stage.source",
        "producer._manager.stage(self._commit.member, self._commit.offsets)",
        'if any(each.kind != "timer" for each in done):\n'
        "            producer._manager.stage(self._commit.member, self._commit.offsets)",
        only_stalls_at="transformed",
        stalls=0.15,
        batch_records=1,
    ),
    _in_state(
        "a commit of state takes the member's identity after sending",
        "stateful_stage.source",
        "stage(self._commit.member,",
        "stage(self._owned._consumer._member,",
        only_stalls_at="sending",
        stalls=0.3,
        workers=1,
        batch_records=5,
    ),
    _in_state(
        "loading state stops at the last stable offset",
        "stateful_stage.loading",
        "OffsetFinder(self._cluster, READ_UNCOMMITTED)\n        return await",
        "OffsetFinder(self._cluster)\n        return await",
    ),
    _in_state(
        "state survives losing and regaining a partition",
        "stateful_stage.ownership",
        "part = self._parts[index] = task.result()",
        'part = self._parts[index] = vars(self).setdefault(f"kept {index}", task.result())',
        only_stalls_at="transformed",
        stalls=0.15,
        batch_records=1,
    ),
    _in_state(
        "a rollback of state forgets fired timers",
        "stored_state.store",
        "self._replace(address, old, entry)\n        self.clear_undo()",
        "self.entries.update({address: entry}) if entry else self._replace(address, old, entry)\n"
        "        self.clear_undo()",
        batch_records=20,
    ),
    _in_state(
        "a rollback of state forgets the watermark",
        "event_time.partition",
        "        self.watermark = self.saved.watermark\n",
        "",
        batch_records=20,
    ),
    _in_state(
        "a failed call keeps its change of state",
        "engine.function",
        "        # A generator changes the state only while its outputs are collected.\n",
        "        try:\n"
        "            self._function(record, copy := KeyState(value and self._decode(data), old_timer))\n"
        "        except ValueError:\n"
        "            self._store(scope, copy.value, copy.timer_ms)\n"
        "            scope.part.store.put(*scope.changes.popitem())\n",
    ),
    _in_state(
        "a rejected output keeps its change of state",
        "engine.call",
        "return self._check(effect) if effect else effect",
        "effect[:] = [each for each in effect if each.topic is None]\n        return effect",
    ),
    _in_state(
        "a deleted key of the state gets no tombstone",
        "stateful_stage.commit",
        "if entries.get(address) != old]",
        "if entries.get(address, old) != old]",
    ),
    _in_state(
        "state whose offsets have expired restarts its source",
        "stateful_stage.loading",
        "if committed is None or committed == stored.offset:",
        "if committed is None:\n"
        "            return msgspec.structs.replace(stored, offset=0)\n"
        "        if committed == stored.offset:",
    ),
    _in_state(
        "the watermark of the state advances once per batch",
        "event_time.partition",
        "if clock.note_record(",
        "if len(source.waiting) == 1 and clock.note_record(",
        batch_records=20,
    ),
    _in_state(
        "the watermark of the state is not stored",
        "event_time.clock",
        "self.watermark = saved.watermark",
        "self.watermark = saved.watermark if saved.watermark == FOREVER else NEVER",
        batch_records=20,
    ),
    _in_state(
        "a forwarded watermark overtakes an unfired timer of the state",
        "event_time.partition",
        "min(self.position, first_timer_ms)",
        "self.position",
        partitions=1,
        batch_records=1,
    ),
    _in_state(
        "a stage with state takes the maximum of its inputs' watermarks",
        "event_time.clock",
        "return min(*limits, max(",
        "return max(*limits, max(",
    ),
    _in_state(
        "an input of the state that is blocked by an open transaction counts as idle",
        "stateful_stage.ownership",
        "OffsetFinder(self._cluster, READ_UNCOMMITTED)",
        "OffsetFinder(self._cluster)",
        idle="1s",
        partitions=1,
        workers=1,
        stalls=0.0,
        records=200,
    ),
    _in_growth(
        "a move leaves its entries in the old partition too",
        "growth.mover",
        "await self._send_rows(topic, parent, [(None, address, now_ms, headers) for address in addresses])",
        "pass",
    ),
    _in_growth(
        "the total of a hopping window forgets the later half of a group of panes",
        "windows.pane_store",
        "for at in (step, step + length // 2))",
        "for at in (step,))",
    ),
    _in_growth(
        "a summary of watermarks lets the next stage pass its slowest partition",
        "event_time.forwarding",
        "index = min(promises, key=",
        "index = max(promises, key=",
    ),
)
