"""Planted bugs in consumer groups and transactions. See ``catalogue``."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Final

from simulator.checks.shared_reads import SharedReadsProfile
from simulator.planted.mutation import Mutation
from simulator.workloads.bounded_reads import ReadsProfile
from simulator.workloads.late_calls import LateCallsProfile
from simulator.workloads.once_tasks import OnceProfile
from simulator.workloads.pipeline_profile import PipelineProfile

_FAULTS: Final = ("client crash", "client pause", "kill coordinator", "isolate", "leader transfer")
_BUSY: Final = PipelineProfile(
    partitions=2,
    feeders=3,
    shares_ids=False,
    transactions=16,
    workers=3,
    timeout_ms=(2_000,),
    session_timeout_ms=1_000,
    rebalance_timeout_ms=2_000,
    stall=0.1,
    late_duplicates=True,
    large_values=0.4,
)


_PROFILE: Final = {"pipeline": _BUSY, "values": 20, "liveness": False}
_AFTER_FAULTS: Final = {"pipeline": None, "compacted": None, "values": 5, "fault_count": 0, "liveness": False}
"""Settings for bugs that a check on the healed cluster finds."""
_SHARED_READS: Final = _AFTER_FAULTS | {"shared_reads": SharedReadsProfile(reads=12)}
_FAR_APART: Final = _PROFILE | {"latency": (0.005, 0.04), "values": 5, "compacted": None, "total_loss": False}
"""Settings with a high latency, for bugs that show only if another event occurs while a coordinator's
decision is being replicated.
"""
_ZOMBIES: Final = _FAR_APART | {
    "producers": 1,
    "queue": None,
    "life": None,
    "fault_count": 30,
    "gap_seconds": (0.1, 0.5),
    "pipeline": replace(
        _BUSY,
        timeout_ms=(10_000,),
        stall=0.0,
        feeders=1,
        transactions=80,
        large_values=0.0,
        late_duplicates=False,
    ),
}
"""Settings in which workers are often paused for longer than their session timeout, but not their transaction
timeout."""
_RETRIES: Final = _FAR_APART | {"pipeline": None, "once": OnceProfile(tasks=30, stall=0.0)}
"""Settings in which several attempts at the same id of ``log.once`` often run at the same time."""
_LATE_CALLS: Final = _FAR_APART | {"pipeline": None, "late_calls": LateCallsProfile()}
"""Settings in which transactions end while their calls wait for a topic or for room."""
_READS: Final = _FAR_APART | {"pipeline": None, "reads": ReadsProfile(timeout_ms=15_000)}
"""Settings in which bounded reads wait for some transactions, and warn about others."""
_CHECK_THEN_FENCE: Final = """
        def fence(has_committed, error):
            if error is not None or has_committed:
                return reply(None, error)
            try:
                self._decide(name, open_unless_committed, reply)
            except RaftlogError as error:
                done(None, error)

        staged = self.check_serving()
        is_decided = name in staged.once_attempts and staged.transactions[name].phase is Phase.PREPARE_COMMIT
        TransactionsState.has_committed_once = lambda state, name: False
        self.reply_when_confirmed(is_decided or staged.committed_once.find(name) is not None, None, fence)
"""
"""Reads an id's outcome, and then fences without checking again. The state machine's own check is turned off,
because it would stop the bug before the workload could see any repeated record.
"""


def _planted(name: str, module: str, old: str, new: str, profile: Mapping[str, Any] = _PROFILE) -> Mutation:
    return Mutation(name, module, old, new, _FAULTS, profile)


COORDINATION: Final = (
    _planted(
        "log.once checks the outcome and fences in two steps",
        "raftlog.broker.coordinators.transaction_replica",
        "        self._decide(name, open_unless_committed, reply)\n",
        _CHECK_THEN_FENCE,
        _RETRIES,
    ),
    _planted(
        "log.once forgets its committed ids when the leader changes",
        "raftlog.state.transactions",
        "        copied.committed_once = self.committed_once.copy()\n",
        "",
        _RETRIES,
    ),
    _planted(
        "log.once tells a fenced attempt that it has committed",
        "raftlog.broker.coordinators.once_coordinator",
        "committed is not None and (committed.producer_id, committed.epoch) == identity",
        "committed is not None",
        _RETRIES | {"once": OnceProfile(tasks=30, timeout_ms=10_000, stall=0.3)},
    ),
    _planted(
        "a waiting send joins the next transaction",
        "raftlog.client.producer.waiting_sends",
        "self._core.send_checked(self.gate, self.record)",
        "self._core.send_checked(self._core.accumulator.gate, self.record)",
        _LATE_CALLS,
    ),
    _planted(
        "a late finish joins the next transaction",
        "raftlog.client.producer.queue_tasks",
        "                await _send(core, gate, result)\n",
        "                await _send(core, gate := manager.gate, result)\n",
        _LATE_CALLS,
    ),
    _planted(
        "a commit does not wait for running calls",
        "raftlog.client.producer.transaction_manager",
        "                await self._wait_for_running_calls(thread)\n",
        "                pass\n",
        _LATE_CALLS,
    ),
    _planted(
        "a bounded read ends at the first open transaction",
        "raftlog.client.consumer.read_ends",
        "if self._isolation != READ_COMMITTED:",
        "if True:",
        _READS,
    ),
    _planted(
        "a bounded read stops waiting without an error",
        "raftlog.client.consumer.read_ends",
        "while blockers and not self._is_abandoned():",
        "while blockers and clock() < blockers[0].seen_at + 1:",
        _READS,
    ),
    _planted(
        "a bounded read with a share of its own ignores dead owners",
        "raftlog.broker.coordinators.group_coordinator",
        "if not request.roll_call:",
        "if not request.roll_call or member.assigned:",
        _SHARED_READS,
    ),
    Mutation(
        "a bounded read takes a delayed heartbeat for a sign of life",
        "raftlog.broker.coordinators.group_replica",
        "self._coordinator.begins_roll_call(request)",
        "False",
        _FAULTS,
        _SHARED_READS,
        also=(("raftlog.broker.coordinators.group_coordinator", "if not heartbeat.is_delayed:", "if True:"),),
    ),
    _planted(
        "a bounded read ends at its idle timeout without an error",
        "raftlog.client.consumer.iteration",
        "bounded_read.check_complete(self._idle_timeout)",
        "pass",
        _SHARED_READS,
    ),
    _planted(
        "a transaction commits after the deletion of its topic",
        "raftlog.broker.coordinators.transaction_replica",
        "self._check_topics_exist(known, request.partitions)",
        "pass",
        _AFTER_FAULTS | {"recreates_topic": True},
    ),
    _planted(
        "a commit behind an open transaction goes unnoticed",
        "raftlog.broker.partitions.held_back",
        "producer.outcome is Outcome.COMMITTED",
        "False",
        _READS,
    ),
    _planted(
        "a late marker ends the transaction of a later epoch",
        "raftlog.state.producers",
        "if marker.epoch < known.epoch:",
        "if False:",
    ),
    _planted(
        "readers of committed records read into open transactions",
        "raftlog.state.partition",
        "for first in self.open.values():",
        "for first in ():",
    ),
    _planted(
        "the last stable offset is ahead of what is applied",
        "raftlog.broker.requests.read_committed",
        "    stable = machine.last_stable_offset\n",
        "    stable = (replica.staged or machine).last_stable_offset\n",
        _FAR_APART,
    ),
    _planted(
        "the end offset for read_committed ignores open transactions",
        "raftlog.broker.requests.offsets",
        "        await host.outcomes.catch_up(replica)\n    return readable_end(replica, isolation)",
        "        pass\n    return readable_end(replica, isolation)",
    ),
    _planted(
        "readers are not told which transactions were aborted",
        "raftlog.broker.requests.read_committed",
        "return found, _name_producers(aborted, found)",
        "return found, []",
    ),
    _planted(
        "an aborted transaction hides all batches of its producer",
        "raftlog.record.control",
        "first <= batch.base_offset < end\n",
        "True\n",
    ),
    _planted(
        "duplicates are recognised without regard to epochs",
        "raftlog.state.producers",
        "    if header.producer_epoch != known.epoch:\n        _check_epoch",
        "    for each in known.batches:\n"
        "        if (each.first_sequence, each.last_sequence) == (first, header.last_sequence):\n"
        "            return Duplicate(each.base_offset, each.timestamp_ms)\n"
        "    if header.producer_epoch != known.epoch:\n        _check_epoch",
    ),
    _planted(
        "staged offsets are visible before the marker",
        "raftlog.state.groups",
        "        self.pending[command.producer_id] = Pending(command.epoch, offsets, number)",
        "        self.pending[command.producer_id] = Pending(command.epoch, offsets, number)\n"
        "        for (group_id, *key), each in offsets.items():\n"
        "            self.offsets.setdefault(group_id, {})[key[0], key[1]] = each",
    ),
    Mutation(
        "offsets are fetched while a transaction is about to commit others",
        "raftlog.broker.coordinators.group_offsets",
        "if pending and (request.partitions is None or not pending.isdisjoint(keys)):",
        "if False:",
        ("client pause",),
        _ZOMBIES,
    ),
    _planted(
        "offsets of an aborted transaction are committed",
        "raftlog.state.groups",
        "if pending is not None and command.commit:",
        "if pending is not None:",
    ),
    Mutation(
        "stale and unknown members commit offsets",
        "raftlog.broker.coordinators.group_offsets",
        "        raise stale_member_error(group_id, member_id, member)\n    for offset in offsets:",
        "        return\n    for offset in offsets:",
        _FAULTS,
        _PROFILE | {"pipeline": replace(_BUSY, stall=0.2, offset_committers=2)},
    ),
    Mutation(
        "a late commit moves offsets back",
        "raftlog.state.groups",
        "return 0 < order < self.order and",
        "return False and",
        _FAULTS,
        _FAR_APART | {"pipeline": replace(_BUSY, offset_committers=1, workers=1)},
    ),
    _planted(
        "any heartbeat of the current epoch releases partitions",
        "raftlog.broker.coordinators.heartbeat_steps",
        "if request.member_epoch == member.epoch and request.revision == member.revision:",
        "if request.member_epoch == member.epoch:",
        _FAR_APART | {"pipeline": replace(_BUSY, partitions=3, workers=4)},
    ),
    _planted(
        "partitions that are being revoked are assigned to others",
        "raftlog.broker.coordinators.group_update",
        "                held.update(keys_of(other.revoking))\n",
        "",
    ),
    _planted(
        "adding partitions to a transaction forgets earlier ones",
        "raftlog.broker.coordinators.transaction_coordinator",
        "all_partitions = tuple(dict.fromkeys((*old.partitions, *partitions)))",
        "all_partitions = tuple(partitions) or old.partitions",
    ),
    Mutation(
        "a coordinator answers before its decision is durable",
        "raftlog.broker.coordinators.transaction_replica",
        "        self.log_and_reply(staged, commands, answer, done)",
        "        self.log_and_reply(staged, commands, None, ignore_result)\n        done(answer, None)",
        ("kill coordinator", "stale leader"),
        _FAR_APART,
    ),
    _planted(
        "a late request to end a transaction ends the next one",
        "raftlog.broker.coordinators.transaction_coordinator",
        "        _find_current(state, transactional_id, identity)\n        if old.is_ending and not (markers",
        "        if old.is_ending and not (markers",
    ),
    _planted(
        "the end of a transaction does not increase the epoch",
        "raftlog.broker.coordinators.transaction_coordinator",
        "            return Identity(identity.producer_id, identity.epoch + 1)\n        if new_producer_id",
        "            return identity\n        if new_producer_id",
    ),
    _planted(
        "the next transaction's records are appended without the marker sent with them",
        "raftlog.broker.partitions.partition_replica",
        "            self.write_marker(marker, ignore_result)",
        "            self.check_leading().open.pop(producer.producer_id, None)",
    ),
    _planted(
        "a producer settles partitions to which it has not written",
        "raftlog.broker.coordinators.transaction_replica",
        "left.difference_update(self._targets(_all_partitions(request), request.groups))",
        "left.clear()",
    ),
    _planted(
        "a transaction loses partitions when the previous one completes",
        "raftlog.broker.coordinators.transaction_coordinator",
        "phase=phase, ended=_without_participants(ended)",
        "phase=phase, ended=_without_participants(ended), partitions=old.partitions[:1]",
    ),
    _planted(
        "a commit that begins the next transaction writes no markers",
        "raftlog.broker.coordinators.transaction_coordinator",
        "            ended=_outcome_of(old, commit=True, cause=Cause.PRODUCER),",
        "            ended=_without_participants(_outcome_of(old, commit=True, cause=Cause.PRODUCER)),",
    ),
    _planted(
        "a new producer does not abort its predecessor's transaction",
        "raftlog.broker.coordinators.transaction_coordinator",
        "        if old.phase is Phase.ONGOING:\n            cause",
        "        if False:\n            cause",
        _FAR_APART | {"pipeline": replace(_BUSY, shares_ids=True, stall=0.3)},
    ),
    _planted(
        "a client writes before adding the partition to its transaction",
        "raftlog.client.producer.enlistments",
        "        if view not in self._enlisted_partitions:\n            return False\n"
        "        self.written_partitions",
        "        self.written_partitions",
    ),
    _planted(
        "a fetch session forgets quiet partitions after an answer",
        "raftlog.broker.requests.fetch",
        "            self.forget(numbers)\n",
        "            self.forget(numbers and None)\n",
    ),
    _planted(
        "a fetch session misses what comes between two requests",
        "raftlog.broker.requests.fetch",
        "if self._partitions_by_number.get(wanted.number) is wanted and self._is_ready_or_wait(wanted):",
        "if self._pending_fetch is not None and self._is_ready_or_wait(wanted):",
    ),
    _planted(
        "an answer is applied to a newer request",
        "raftlog.client.consumer.fetcher",
        "            self._cancel_fetch(pending)\n\n        if not is_assigned",
        "            if is_assigned:\n"
        "                pending.buffer = buffer\n"
        "                return False\n"
        "            self._cancel_fetch(pending)\n"
        "\n"
        "        if not is_assigned",
    ),
)
