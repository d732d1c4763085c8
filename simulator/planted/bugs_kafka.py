"""Planted bugs in the Kafka listener. See ``catalogue``."""

from dataclasses import replace
from typing import Final

from raftlog.config import BrokerConfig
from simulator.kafka.profile import KafkaProfile
from simulator.planted.mutation import Mutation
from simulator.swarm import SMALL_UNCOMMITTED_LIMIT
from simulator.workloads.pipeline_profile import PipelineProfile

_FAULTS: Final = ("connection reset", "isolate", "kill", "leader transfer", "stale leader")
_PROFILE: Final = {"kafka": KafkaProfile(producers=2, idempotent=0.5), "values": 20, "liveness": False}
_BUSY: Final = KafkaProfile(producers=3, values=100, idempotent=1.0)
_TRANSACTIONS: Final = _PROFILE | {
    "kafka": KafkaProfile(feeders=3, transactions=16, classic=1.0, impatience=0.3),
    "pipeline": PipelineProfile(
        partitions=2, feeders=1, workers=1, transactions=4, offset_committers=0, late_duplicates=True
    ),
}
_GROUP_FAULTS: Final = ("client partition", "client pause", "kill coordinator")
_GROUPS: Final = _PROFILE | {
    "kafka": KafkaProfile(members=2),
    "pipeline": PipelineProfile(workers=1, transactions=16),
}

_CHANGES: Final = {"kafka": KafkaProfile(changes=10), "liveness": False, "pipeline": None}


def _planted(name: str, module: str, old: str, new: str) -> Mutation:
    return Mutation(name, f"raftlog.kafka.{module}", old, new, _FAULTS, _PROFILE)


KAFKA: Final = (
    Mutation(
        "answers to Kafka clients leave as they are ready",
        "raftlog.kafka.connection",
        "            self._session.begin_step()\n\n        for call in self._started_calls:\n",
        "            self._session.begin_step()\n"
        "\n"
        "        is_open = lambda call: call.produce is not None and not call.produce.is_finished\n"
        "        self._started_calls = deque(sorted(self._started_calls, key=is_open))\n"
        "        for call in self._started_calls:\n",
        ("disk stall", "slow link"),
        _PROFILE | {"partitions": 9, "kafka": _BUSY, "pipeline": None, "latency": (0.001, 0.04)},
    ),
    Mutation(
        "a Produce request overtakes one that waits for room",
        "raftlog.kafka.connection",
        "while waiting and not self._has_blocked_produce and not",
        "while waiting and not",
        ("disk stall", "slow link"),
        _PROFILE
        | {
            "config": BrokerConfig().model_copy(update=SMALL_UNCOMMITTED_LIMIT),
            "kafka": _BUSY,
            "large_values": 0.4,
            "partitions": 1,
            "pipeline": None,
            "values": 120,
        },
    ),
    Mutation(
        "a broker takes what others lead for its own",
        "raftlog.broker.replication.leader_table",
        "self.learn(topic_id, partition, term, broker_id)",
        "self.learn(topic_id, partition, term, self._broker_id)",
        _FAULTS,
        _PROFILE,
    ),
    Mutation(
        "Kafka clients fetch what is not committed",
        "raftlog.broker.requests.reading",
        "try_read(offset, replica.node.applied, ",
        "try_read(offset, replica.node.last_index, ",
        _FAULTS,
        _PROFILE,
    ),
    _planted(
        "fetched batches lose their leader epoch",
        "batches",
        "yield view[position + FRAME_HEADER_BYTES : position + size]",
        "batch = bytearray(view[position + FRAME_HEADER_BYTES : position + size])\n"
        "                batch[12:16] = bytes(4)\n"
        "                yield memoryview(bytes(batch))",
    ),
    Mutation(
        "Kafka clients are told that what a deposed leader appended was not written",
        "raftlog.kafka.errors",
        "errors.LeadershipLost: ErrorCode.not_enough_replicas_after_append",
        "errors.LeadershipLost: ErrorCode.not_leader_or_follower",
        ("inbound partition",),
        _PROFILE | {"kafka": replace(_BUSY, idempotent=0.0), "pipeline": None},
    ),
    _planted(
        "a new leader denies the end of the last term",
        "offsets",
        '"end_offset": max(end, replica.machine.log_start)',
        '"end_offset": replica.machine.log_start',
    ),
    _planted(
        "a deposed leader says where a partition ends",
        "offsets",
        "            await replica.confirm_leadership()\n",
        "",
    ),
    Mutation(
        "Kafka clients are not told which transactions were aborted",
        "raftlog.kafka.fetch",
        "batches.aborted() if",
        "[] if",
        ("client crash",),
        _PROFILE | {"pipeline": PipelineProfile()},
    ),
    Mutation(
        "a late marker ends the next transaction of a producer that keeps its epoch",
        "raftlog.state.partition",
        "elif marker.epoch == opened.epoch and ANY_TRANSACTION_NUMBER < marker.number < opened.number:",
        "elif False:",
        ("client pause",),
        _TRANSACTIONS,
    ),
    Mutation(
        "a coordinator's answer outlives the marker of its transaction",
        "raftlog.broker.partitions.producer_admissions",
        "waiting.is_invalidated = True",
        "pass",
        ("client crash",),
        _TRANSACTIONS,
    ),
    Mutation(
        "a classic group uses the number of a generation again",
        "raftlog.broker.coordinators.classic_group_coordinator",
        "group.generation = (known.epoch if known is not None else staged.epoch_floor) + 1",
        "group.generation = known.epoch if known is not None else staged.epoch_floor + 1",
        _GROUP_FAULTS,
        _GROUPS,
    ),
    Mutation(
        "a partition goes to another member before a Kafka client has given it up",
        "raftlog.broker.coordinators.heartbeat_steps",
        "return self.keys.issubset(keys_of(member.assigned))",
        "return True",
        _GROUP_FAULTS,
        _GROUPS | {"kafka": KafkaProfile(members=2, assigned=(0, 1))},
    ),
    Mutation(
        "DeleteRecords leaves one record",
        "raftlog.kafka.topics",
        "DeleteRecordsRequest(find_topic_id(session, topic), index, partition.offset)",
        "DeleteRecordsRequest(find_topic_id(session, topic), index, max(partition.offset - 1, 0))",
        (),
        _CHANGES,
    ),
    Mutation(
        "IncrementalAlterConfigs resets the other settings",
        "raftlog.kafka.settings",
        "return await _alter(session, request, changes, replace=False)",
        "return await _alter(session, request, changes, replace=True)",
        (),
        _CHANGES,
    ),
)
