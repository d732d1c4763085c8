"""Checks that nothing expires early, measured by the simulation's true time, which brokers cannot read.

The brokers' clocks jump, drift and are corrected, whole clusters stay down for a while, and leaders change.
Even so, anything that a leader removes because of its age must really be that old. This applies to records,
idle producers, groups and their offsets, transactional ids, tombstones in compacted topics, and recent
records that compaction must not remove yet. Time during which no broker runs does not count towards an age.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Final

from raftlog.broker.metadata.internal_topics import GROUPS_TOPIC, TRANSACTIONS_TOPIC
from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.config import BrokerConfig
from raftlog.raft.types import Role
from raftlog.record.frame import FrameKind
from raftlog.state import groups, partition, transactions
from raftlog.storage.segments.segment import Segment
from raftlog.util.names import ONCE_PREFIX
from simulator.checks.observed_state import Group, LoggedEntry, View, Violation

if TYPE_CHECKING:
    from raftlog.broker.replication.replica import Replica

SLACK_MS: Final = 2
"""The tolerance for rounding, because brokers measure time in whole milliseconds."""


class Expiry:
    """Checks every committed command that expires something.

    Args:
        now: returns the total time for which any broker has been running, in seconds.
        fail: records a Violation that is found during a call from the code under test.
        counts: counters of what has expired, for reports.

    Attributes:
        deleted_groups: groups that users delete, wholly or in part, whatever their age.
    """

    def __init__(
        self, now: Callable[[], float], fail: Callable[[Violation], None], counts: Counter[str]
    ) -> None:
        self.deleted_groups: set[str] = set()
        self._counts = counts
        self._now = now
        self._fail = fail
        self._used: defaultdict[str, dict[Any, float]] = defaultdict(dict)
        """For each partition of an internal topic, the time at which each of its items was last used."""
        self._staged: defaultdict[int, set[str]] = defaultdict(set)
        """For each producer id, the groups for which its open transaction has staged offsets."""

    def proposed(self, view: View) -> None:
        """Record the current time as the creation time of a leader's new entries."""
        core = view.replica.node
        if core.role is Role.LEADER:
            for index in range(view.proposed + 1, core.last_index + 1):
                view.group.created.setdefault((index, core.term), self._now())
        view.proposed = core.last_index

    def committed(self, group: Group, row: LoggedEntry, config: BrokerConfig) -> None:
        """Check an entry that has been committed for the first time.

        Raises:
            Violation: the entry removes something that is not old enough.
        """
        if row.kind != FrameKind.COMMAND or row.content is None:
            return
        topic = group.name.rpartition("/")[0]
        if topic == GROUPS_TOPIC:
            self._group_changed(group, row, config)
        elif topic == TRANSACTIONS_TOPIC:
            self._transaction_changed(group, row, config)
        elif isinstance(row.content, partition.ExpireProducers):
            self._counts["removed for their age: producers"] += 1
            _check_before(group, row, row.content.before_ms, "producers", config.producer_expiry_ms)
        elif isinstance(row.content, partition.VolumesOnly):
            span_ms = group.policy.delete_retention_ms
            _check_before(group, row, row.content.expired_ms, "offsets of volumes only", span_ms)

    def _group_changed(self, group: Group, row: LoggedEntry, config: BrokerConfig) -> None:
        command, used = row.content, self._used[group.name]
        is_removal = isinstance(command, groups.DeleteGroup | groups.RemoveOffsets)
        if is_removal and command.group_id in self.deleted_groups:
            return
        if isinstance(command, groups.DeleteGroup):
            self._counts["removed for their age: groups"] += 1
            since = used.pop(command.group_id, None)
            _check_age(group, row, since, f"group {command.group_id!r}", config.offsets_retention_ms)
        elif isinstance(command, groups.RemoveOffsets):
            for key in command.keys:
                since = used.pop((command.group_id, key), None)
                _check_age(group, row, since, f"offset of {command.group_id!r}", config.offsets_retention_ms)
        elif isinstance(command, groups.ExpireProducers):
            _check_before(group, row, command.before_ms, "ended transactions", config.producer_expiry_ms)
        elif isinstance(command, groups.EndOffsets):
            for group_id in self._staged.pop(command.producer_id, ()):
                used[group_id] = row.created
        elif isinstance(command, groups.KeepOffsets):
            # KeepOffsets sets the last-use time of a new group, but does not refresh that of an existing
            # group.
            used.setdefault(command.group_id, row.created)
        else:
            used[command.group_id] = row.created
            if isinstance(command, groups.StageOffsets):
                self._staged[command.producer_id].add(command.group_id)
            if isinstance(command, groups.PutOffsets | groups.StageOffsets):
                for offset in command.offsets:
                    used[command.group_id, (offset.topic_id, offset.partition)] = row.created

    def _transaction_changed(self, group: Group, row: LoggedEntry, config: BrokerConfig) -> None:
        command, used = row.content, self._used[group.name]
        if isinstance(command, transactions.RemoveTransaction):
            self._counts["removed for their age: transactional ids"] += 1
            name = command.transactional_id
            span_ms = config.transactional_id_expiry_ms
            if name.startswith(ONCE_PREFIX):
                span_ms = min(span_ms, config.once_id_expiry_ms)
            _check_age(group, row, used.pop(name, None), f"transactional id {name!r}", span_ms)
        elif isinstance(command, transactions.ExpireOnceIds):
            self._counts["removed for their age: ids of log.once"] += 1
            _check_before(group, row, command.before_ms, "ids of log.once", config.once_id_expiry_ms)
        elif isinstance(command, transactions.PackOnceIds):
            self._counts["packed: ids of log.once"] += command.count
        elif isinstance(command, transactions.CloseOnceId):
            used.pop(command.transactional_id, None)
        else:
            used[command.transaction.transactional_id] = row.created

    def watch_compaction(self, replica: Replica[Any], group: Group) -> None:
        """Wrap the replica's compaction to check it, because compaction leaves no entry in the log."""
        if not isinstance(replica, PartitionReplica):
            return
        volumes = replica.log.volumes
        compact = volumes.compact

        async def checked(segments: Sequence[Segment], **options: Any) -> Any:
            try:
                end = segments[-1].end_offset if segments else 0
                self._check_compaction(group, end, options["tombstones_below"])
            except Violation as violation:
                self._fail(violation)
            return await compact(segments, **options)

        setattr(volumes, "compact", checked)  # noqa: B010 - mypy rejects assignment to a method

    def _check_compaction(self, group: Group, end: int, tombstones_below: int) -> None:
        newest, settled = 0.0, None
        for row in group.committed.values():
            if row.kind == FrameKind.BATCH and row.content < end:
                newest = max(newest, row.created)
            elif isinstance(row.content, partition.VolumesOnly) and row.content.offset >= tombstones_below:
                settled = row.created if settled is None else min(settled, row.created)
        policy, now = group.policy, self._now()
        if (now - newest) * 1000 < policy.min_compaction_lag_ms - SLACK_MS:
            raise Violation(
                f"expiry: records of {group.name} were compacted at an age of {now - newest:.3f} s, before "
                "min_compaction_lag_ms had passed"
            )
        if not tombstones_below:
            return
        if settled is None:
            # Report this only if the log was observed from its first entry. A group that was restored from an
            # archive may rely on a VolumesOnly command from before the restore.
            if 1 in group.committed:
                raise Violation(
                    f"expiry: {group.name} removed tombstones below offset {tombstones_below}, although "
                    "replicas may still serve the values that they delete"
                )
        elif (now - settled) * 1000 < policy.delete_retention_ms - SLACK_MS:
            raise Violation(
                f"expiry: {group.name} removed tombstones after {now - settled:.3f} s, before "
                "delete_retention_ms had passed"
            )


def _check_age(group: Group, row: LoggedEntry, since: float | None, what: str, span_ms: int) -> None:
    if since is not None and (row.created - since) * 1000 < span_ms - SLACK_MS:
        raise Violation(
            f"expiry: {group.name} expired {what} after {row.created - since:.3f} s, expected at least "
            f"{span_ms / 1000:g} s"
        )


def _check_before(group: Group, row: LoggedEntry, before_ms: int, what: str, span_ms: int) -> None:
    """Check a command that expires everything whose leader timestamp is below ``before_ms``.

    The newest entry that it expires must be at least ``span_ms`` old. A ``before_ms`` in the future is not
    checked, because tests use such a value to expire everything.
    """
    if before_ms > row.leader_time_ms:
        return
    for known in group.log_below(row.index - 1, row.prev_crc):
        if known.leader_time_ms < before_ms and known.kind in (FrameKind.BATCH, FrameKind.COMMAND):
            _check_age(group, row, known.created, what, span_ms)
            return
