"""The planted bugs: the simulator must find every one of them (:mod:`simulator.planted.planting`).

Each mutation replaces one fragment of source code, which must occur exactly once in its module. If the source
changes so that it does not, update the mutation.
"""

import importlib.util
from dataclasses import replace
from pathlib import Path
from typing import Final

from raftlog.config import BrokerConfig
from simulator.planted.bugs_archive import ARCHIVING
from simulator.planted.bugs_clocks import CLOCKS
from simulator.planted.bugs_compaction import COMPACTION
from simulator.planted.bugs_controller import CONTROLLER
from simulator.planted.bugs_coordination import COORDINATION
from simulator.planted.bugs_cuts import CUTS
from simulator.planted.bugs_half_working import HALF_WORKING_BUGS
from simulator.planted.bugs_kafka import KAFKA
from simulator.planted.bugs_life import LIFE
from simulator.planted.bugs_losses import LOSSES
from simulator.planted.bugs_permissions import PERMISSIONS
from simulator.planted.bugs_processing import PROCESSING
from simulator.planted.bugs_queues import QUEUES
from simulator.planted.bugs_small_disks import SMALL_DISKS
from simulator.planted.bugs_year import YEAR
from simulator.planted.mutation import Mutation
from simulator.swarm import PASSING_READ_ERRORS, SEGMENT_BYTES_MIN, SMALL_UNCOMMITTED_LIMIT, Profile

_MOVES: Final = {"brokers": 5, "replication": 3}
_RECORDS_ALONE: Final = {"partitions": 3, "pipeline": None, "compacted": None, "total_loss": False}
"""Settings that keep runs short, so that many seeds can be tried for a rare bug."""
_FREQUENT_FLUSHES: Final = replace(Profile(0).storage, direct_bytes=2 << 10, flush_bytes=8 << 10)
_INTERVAL: Final = {
    "topic": {"segment_bytes": SEGMENT_BYTES_MIN, "flush": "interval", "flush_interval_ms": 5_000}
}
_RETENTION: Final = {
    "topic": {"segment_bytes": SEGMENT_BYTES_MIN, "retention_ms": 3_000},
    "large_values": 0.4,
}

MUTATIONS: Final = (
    Mutation(
        "votes are sent before term and vote are synced",
        "raftlog.raft.durability",
        "if self.confirmed == self.last_sequence:",
        "if True:",
    ),
    Mutation(
        "a late sync confirms entries that were truncated",
        "raftlog.raft.durability",
        "if flight_index > last:",
        "if False:",
        ("depose leader",),
    ),
    Mutation(
        "entries of older terms are committed by counting",
        "raftlog.raft.leader",
        "if index > log.commit and index >= node.term_start:",
        "if index > log.commit:",
    ),
    Mutation(
        "a leader counts itself before its own disk has synced",
        "raftlog.raft.leader",
        "match[node.id] = node.durability.index",
        "match[node.id] = node.log.last_index",
    ),
    Mutation(
        "messages in flight do not count towards the follower's window",
        "raftlog.raft.progress",
        """        self._inflight.append((last_index, size))
        self.inflight_bytes += size
""",
        "",
    ),
    Mutation(
        "a leader accepts any number of uncommitted bytes",
        "raftlog.raft.proposals",
        "if node.uncommitted_bytes and node.uncommitted_bytes + size > limit:",
        "if False:",
        ("isolate", "disk stall"),
        {"config": BrokerConfig().model_copy(update=SMALL_UNCOMMITTED_LIMIT), "large_values": 0.4},
    ),
    Mutation(
        "a follower acknowledges what is not synced",
        "raftlog.raft.follower",
        "index = min(node.matched_index, durability.index)",
        "index = node.matched_index",
    ),
    Mutation(
        "a follower truncates its log without a conflict",
        "raftlog.raft.follower",
        "if log.term(entry.index) != entry.term:",
        "if True:",
    ),
    Mutation(
        "a follower commits entries that it has not compared",
        "raftlog.raft.follower",
        "commit = min(message.commit, last)",
        "commit = min(message.commit, log.last_index)",
    ),
    Mutation(
        "a follower does not check the previous entry",
        "raftlog.raft.follower",
        "elif log.term(prev_index) != prev_term:",
        "elif prev_index > log.last_index:",
        ("depose leader",),
    ),
    Mutation(
        "heartbeats do not reset the election timeout",
        "raftlog.raft.follower",
        '''acknowledged to the leader."""
    node.heard_leader(message.sender)''',
        '''acknowledged to the leader."""
    node.leader = message.sender''',
    ),
    Mutation(
        "a busy broker is taken for a silent one",
        "raftlog.broker.replication.liveness",
        "return peer.until_ms(self._now_ms()) if peer.pause_ms else peer.last_heartbeat_ms",
        "return 0",
        ("kill",),
        {"work_seconds": 0.0025},
    ),
    Mutation(
        "nobody waits for the answer of a busy broker",
        "raftlog.broker.replication.liveness",
        "return 0 if peer is None else peer.answered_ms",
        "return 1 << 50",
        ("kill",),
        {"work_seconds": 0.0025},
    ),
    Mutation(
        "votes for candidates with shorter logs",
        "raftlog.raft.log",
        "return (last_term, last_index) >= (self.last_term, self.last_index)",
        "return True",
        ("depose leader", "partition"),
    ),
    Mutation(
        "votes go by length of the log, not by term",
        "raftlog.raft.log",
        "return (last_term, last_index) >= (self.last_term, self.last_index)",
        "return last_index >= self.last_index",
        ("depose leader",),
    ),
    Mutation(
        "two votes in one term",
        "raftlog.raft.election",
        "may_vote_for_candidate = node.vote == candidate or (node.vote == 0 and node.leader == 0)",
        "may_vote_for_candidate = True",
    ),
    Mutation(
        "a majority is one too few",
        "raftlog.raft.quorum",
        "return count // 2 + 1",
        "return count // 2",
    ),
    Mutation(
        "an entry is committed when one replica has it",
        "raftlog.raft.quorum",
        "return indexes[(len(indexes) - 1) // 2]",
        "return indexes[-1]",
    ),
    Mutation(
        "a leader serves before its no-op is applied",
        "raftlog.raft.raw_node",
        "return node.role is LEADER and node.log.applied >= node.term_start",
        "return node.role is LEADER",
    ),
    Mutation(
        "a leader without a quorum does not step down",
        "raftlog.raft.heartbeats",
        "return vote_result(node.confs.current, active) is VoteResult.WON",
        "return True",
        ("isolate", "partition"),
    ),
    Mutation(
        "the journal confirms a sync before it happens",
        "raftlog.storage.journal.journal",
        "self._disk.begin_commit(parts, partial(self._on_write_done, file, parts, write, now), write.sync)",
        "self._disk.begin_commit(parts, bool, write.sync); "
        "self._on_write_done(file, parts, write, now, None)",
    ),
    Mutation(
        "a large entry's segment is not synced with the journal",
        "raftlog.storage.journal.journal",
        "self._disk.begin_commit(parts, ",
        "parts[1:] and self._loop.create_task(self._disk.write(parts[1:], sync=False)); "
        "self._disk.begin_commit(parts[:1], ",
        ("blackout", "power cut"),
        {"large_values": 0.4},
    ),
    Mutation(
        "term and vote are not recovered",
        "raftlog.storage.journal.replay",
        "self._hard_state = decode_hard_state(record.body)",
        "decode_hard_state(record.body)",
    ),
    Mutation(
        "recovery trusts bytes that were never synced",
        "raftlog.storage.store",
        "await rewrite_unsynced(\n"
        "                self._disk, scan, replicas=directory.intact, "
        "unrecovered=unrecovered, source=directory.frames\n"
        "            )",
        "pass",
        ("power cut", "crash twice"),
    ),
    Mutation(
        "a failed sync is taken for a full device",
        "simulator.environment.disk",
        """                if lane is Lane.LAZY:
                    file._node.evict()
                raise""",
        """                raise StorageFull(f"{path}: no room") from None""",
        ("failed sync", "kill", "power cut"),
        _INTERVAL,
    ),
    Mutation(
        "the journal and the lazy flush write through one open file",
        "simulator.environment.disk",
        "missed = self._heard[lane] < node.errors",
        "missed = not node.is_error_seen",
        ("failed sync",),
        # The journal and the flusher must often sync the same segment at the same time. With only one
        # replica, no peer can repair the lost entry.
        {
            **_RECORDS_ALONE,
            "brokers": 1,
            "replication": 1,
            "partitions": 1,
            "producers": 3,
            "values": 300,
            "large_values": 0.9,
            "sync_seconds": (0.005, 0.02),
            "topic": {"segment_bytes": SEGMENT_BYTES_MIN},
            "storage": _FREQUENT_FLUSHES,
        },
    ),
    Mutation(
        "recovery truncates synced bytes",
        "raftlog.storage.journal.scan",
        "if not scan.damage and scan.end < scan.synced_position:",
        "if False:",
        ("power cut", "journal corruption"),
    ),
    Mutation(
        "uncommitted entries are flushed to segments",
        "raftlog.storage.replica_log",
        "return min(self.committed, self.durable_index)",
        "return self.durable_index",
    ),
    Mutation(
        "duplicate batches are not recognised",
        "raftlog.state.producers",
        "if batch.first_sequence == first and batch.last_sequence == last:",
        "if False:",
    ),
    Mutation(
        "a snapshot loses the producers",
        "raftlog.state.partition",
        "list(self.producers.items()),",
        "[],",
    ),
    Mutation(
        "a batch is acknowledged when it is appended",
        "raftlog.broker.partitions.partition_replica",
        "self._unapplied_batch_indexes[base_offset] = entry.index",
        "done(Produced(base_offset, entry.leader_time_ms, self.machine.log_start), None)",
    ),
    Mutation(
        "in a joint configuration one majority commits",
        "raftlog.raft.quorum",
        "index = min(index, _half_index(conf.outgoing, match))",
        "pass",
        ("move", "isolate", "disk stall"),
        _MOVES,
    ),
    Mutation(
        "voters change in one step",
        "raftlog.raft.confchange",
        "        outgoing=current.voters,\n"
        "        learners_next=tuple(learner for learner in new_learners if learner in still_voting),\n"
        "        auto_leave=True,",
        "        outgoing=(),\n        learners_next=(),",
        ("move",),
        _MOVES,
    ),
    Mutation(
        "a learner counts like a voter",
        "raftlog.raft.quorum",
        "index = _half_index(conf.voters, match)",
        "index = _half_index(conf.learners or conf.voters, match)",
        ("move", "isolate", "disk stall"),
        _MOVES,
    ),
    Mutation(
        "an amnesiac replica votes",
        "raftlog.raft.amnesia",
        "return recovered.amnesiac and any(",
        "return False and any(",
        ("power cut", "depose leader", "inbound partition"),
        _INTERVAL | _RECORDS_ALONE,
    ),
    Mutation(
        "acknowledgements count although the follower lost the entries",
        "raftlog.broker.replication.replica",
        "forgot=restarted",
        "forgot=False",
        ("power cut", "depose leader", "isolate", "disk stall"),
        _INTERVAL | _RECORDS_ALONE,
    ),
    Mutation(
        "replicas drop records above the log start",
        "raftlog.broker.partitions.partition_replica",
        "last_index_below(self.log.segments, self.machine.log_start)",
        "last_index_below(self.log.segments, self.machine.next_offset)",
        ("fall behind", "kill"),
        _RETENTION,
    ),
    Mutation(
        "retention removes records too early",
        "raftlog.broker.partitions.retention",
        "count_older(segments, expired_before_ms)",
        "count_older(segments, expired_before_ms + self.ms)",
        ("fall behind", "kill"),
        _RETENTION,
    ),
    Mutation(
        "checksums of segments are not verified",
        "raftlog.storage.segments.reader",
        "or crc32c(view[at + 8 : end]) != crc",
        "or False",
        ("bit rot",),
        {"large_values": 0.4},
    ),
    Mutation(
        "the chain of checksums is not verified",
        "raftlog.storage.segments.reader",
        "or prev_crc != expected_prev_crc",
        "or False",
        ("misdirected write",),
        _RECORDS_ALONE | {"partitions": 2, "large_values": 0.4},
    ),
    Mutation(
        "repair accepts bytes without proof",
        "raftlog.storage.repair.log_repair",
        "        if self._proven_size:\n            return True\n",
        "        return True\n",
        ("bit rot", "misdirected write"),
        {"large_values": 0.4},
    ),
    Mutation(
        "a consumer skips a record between two fetches",
        "raftlog.client.consumer.fetcher",
        "buffer.fetch_offset = end_offset\n",
        "buffer.fetch_offset = end_offset + 1\n",
    ),
    Mutation(
        "voters wait for the one that has their vote",
        "raftlog.raft.election",
        """        return False
    if node.now_ms > node.deadline_ms""",
        """        return node.role is Role.FOLLOWER and node.expected_winner not in (0, message.sender)
    if node.now_ms > node.deadline_ms""",
        ("leader transfer",),
        {
            "brokers": 4,
            "last_voters": True,
            "values": 5,
            "pipeline": None,
            "compacted": None,
            "config": BrokerConfig(),
        },
    ),
    *COORDINATION,
    *COMPACTION,
    *ARCHIVING,
    *CUTS,
    *CONTROLLER,
    *KAFKA,
    *LOSSES,
    *HALF_WORKING_BUGS,
    *CLOCKS,
    *PERMISSIONS,
    *QUEUES,
    *LIFE,
    *PROCESSING,
    *SMALL_DISKS,
    *YEAR,
)


class PatchFailed(Exception):
    """The source fragment of a planted bug is missing, or occurs more than once."""


def patched_source(mutation: Mutation, source: str) -> str:
    """Return the module's source with the bug in it.

    Raises:
        PatchFailed: the mutation does not apply any more.
    """
    count = source.count(mutation.old)
    if count != 1:
        raise PatchFailed(f"{mutation.name!r}: found {count} times in {mutation.module}: {mutation.old!r}")
    return source.replace(mutation.old, mutation.new)


def check_applies(mutation: Mutation) -> None:
    """Check that the fragment is in the module's source, and that the patched source compiles.

    Raises:
        PatchFailed, SyntaxError: the mutation does not apply any more.
    """
    for change in mutation.changes:
        spec = importlib.util.find_spec(change.module)
        assert spec is not None, change.module
        assert spec.origin is not None, change.module
        source = patched_source(change, Path(spec.origin).read_text(encoding="utf-8"))
        compile(source, spec.origin, "exec")


def shaped(mutation: Mutation, profile: Profile) -> Profile:
    """Give a profile the faults and settings that reveal a rare bug.

    Kafka clients, queues, lifecycle runs, ``log.process``, ``log.once``, late calls, bounded reads,
    deletions, small disks and the ``last_voters`` scenario are included only if the bug's own profile
    requests them, and so are passing read errors. A simulated year replaces the whole run.
    """
    kafka, queue = mutation.profile.get("kafka"), mutation.profile.get("queue")
    profile = replace(profile, kafka=kafka, queue=queue, life=None, last_voters=False, unflushed_bytes_max=0)
    profile = replace(
        profile,
        processors=mutation.profile.get("processors"),
        once=mutation.profile.get("once"),
        late_calls=mutation.profile.get("late_calls"),
        reads=mutation.profile.get("reads"),
        shared_reads=mutation.profile.get("shared_reads"),
        deleted_damage=mutation.profile.get("deleted_damage"),
        recreates_topic=mutation.profile.get("recreates_topic", False),
        small_disks=mutation.profile.get("small_disks"),
        year=mutation.profile.get("year"),
    )
    if not mutation.faults:
        weights = {name: each for name, each in profile.weights.items() if name not in PASSING_READ_ERRORS}
        return replace(profile, weights=weights)
    usual = {"brokers": 3, "replication": 3, "fault_count": 14, "gap_seconds": (0.02, 0.5)}
    changes = {**usual, **mutation.profile}
    if "work_seconds" in changes:
        # The cost is given for an election timeout of one second. With a shorter timeout, the same cost would
        # silence a broker for so long that its leaders are replaced even without a bug.
        changes["work_seconds"] *= profile.config.election_timeout_ms / 1000
    policy = replace(profile.policy, brokers=changes["brokers"])
    return replace(profile, weights=dict.fromkeys(mutation.faults, 1.0), policy=policy, **changes)
