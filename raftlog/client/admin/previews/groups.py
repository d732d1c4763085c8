"""Previews of resetting and deleting consumer groups."""

from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from raftlog.client.admin.groups import GroupMethods, ResetTo
from raftlog.client.admin.methods import CALL_TIMEOUT_S, OfCluster
from raftlog.client.admin.previews.preview import Preview, Tolerant, format_count, topic_identity
from raftlog.client.admin.previews.topics import unit_of
from raftlog.client.admin.state_progress import stored_offsets
from raftlog.client.admin.topics import Admin
from raftlog.model.pipeline_layout import PipelineLayout
from raftlog.net.rpc_groups import NOT_COMMITTED, GroupRow
from raftlog.net.rpc_records import OFFSET_EARLIEST
from raftlog.record.gap import offsets_between
from raftlog.record.types import TopicPartition
from raftlog.util.names import validate_topic_name


class Move(NamedTuple):
    """The effect of a reset on one partition."""

    partition: int
    committed: int | None
    resumes: int
    """The offset at which the group would continue without the reset. This is the partition's first offset if
    the group has committed none, or one whose record was deleted.
    """
    offset: int

    @property
    def skips(self) -> int:
        """The number of offsets that the group will not read."""
        return offsets_between(self.resumes, self.offset)

    @property
    def repeats(self) -> int:
        """The number of offsets that the group will read again."""
        return offsets_between(self.offset, self.resumes)


@dataclass(frozen=True, kw_only=True)
class ResetPreview(Preview[dict[TopicPartition, int]]):
    """The preview of a reset. Its ``apply`` returns the new offsets."""

    moves: list[Move]


class GroupPreviews(GroupMethods, OfCluster):
    """Previews changes of consumer groups."""

    async def reset(self, group: str, topic: str, to: ResetTo, *, create: bool = False) -> ResetPreview:
        """Preview :meth:`reset_offsets`, and raise the same errors."""
        cluster = self._cluster
        view = await cluster.current_topic(validate_topic_name(topic), timeout=CALL_TIMEOUT_S)
        offsets = await self._checked_reset(group, topic, to, CALL_TIMEOUT_S, create=create)
        rows = sorted(await self._reset_rows(group, offsets, CALL_TIMEOUT_S), key=lambda row: row.partition)
        starts = await self._find_offsets([view.partitions[row.partition] for row in rows], OFFSET_EARLIEST)

        found = await self._visible_row(group, CALL_TIMEOUT_S)
        commits = [] if found is None else found.offsets
        committed = {row.partition: row.offset for row in commits if row.topic_id == view.topic_id}
        expected = [committed.get(row.partition, NOT_COMMITTED) for row in rows]
        moves = [
            Move(row.partition, committed.get(row.partition), max(old, start), row.offset)
            for row, old, start in zip(rows, expected, starts, strict=True)
        ]

        async def apply(is_required: bool) -> dict[TopicPartition, int]:
            # The coordinator compares the offsets once more, because a consumer may come and go while the
            # restore point is taken.
            commit = partial(self._commit_rows, group, rows, CALL_TIMEOUT_S, expected=expected)
            await self._with_point(commit, CALL_TIMEOUT_S, is_required=is_required)
            return {TopicPartition(topic, row.partition): row.offset for row in rows}

        def has_new_offsets(later_starts: list[int]) -> bool:
            return all(start <= row.offset for start, row in zip(later_starts, rows, strict=True))

        described = (await Admin(cluster).describe_topic(topic)).partitions
        unit = unit_of(described[move.partition] for move in moves if move.offset != move.resumes)
        has_state = bool(await stored_offsets(cluster, group, view, CALL_TIMEOUT_S))
        misses_records = has_state and any(move.skips for move in moves)
        return ResetPreview(
            basis={
                **topic_identity(topic, view.topic_id),
                "the number of partitions": len(rows),
                f"the position of group {group!r}": (found is not None, expected),
                f"the first record of topic {topic!r}": Tolerant(starts, has_new_offsets),
            },
            apply=apply,
            says=_effect_of(moves, unit),
            warnings=["the group's state will lack the skipped records"] if misses_records else [],
            moves=moves,
            obstacle=_stop_members(found),
        )

    async def deletion(self, group: str) -> Preview[None]:
        """Preview :meth:`delete_group`."""
        topics = await self._cluster.list_topics(timeout=CALL_TIMEOUT_S)
        stages = PipelineLayout.find(group, {row.name for row in topics}).stages
        basis: dict[str, object] = {}
        for name in (group, *stages):
            row = await self._visible_row(name, CALL_TIMEOUT_S)
            offsets = [] if row is None else row.offsets
            basis[f"the position of group {name!r}"] = {
                (offset.topic_id, offset.partition): offset.offset for offset in offsets
            }
        return Preview(
            basis=basis, apply=lambda is_required: self.delete_group(group, require_point=is_required)
        )


def _stop_members(group: GroupRow | None) -> str:
    if group is None or not group.members:
        return ""
    members = format_count(len(group.members), "active member")
    return f"The group {group.group_id!r} has {members}: stop its consumers, or it cannot be reset."


def _effect_of(moves: list[Move], unit: str) -> str:
    effects = []
    if skips := sum(move.skips for move in moves):
        effects.append(f"skips {format_count(skips, unit)}")
    if repeats := sum(move.repeats for move in moves):
        effects.append(f"reads {format_count(repeats, unit)} again")
    if effects:
        return f"The group {' and '.join(effects)}."
    if any(move.committed != move.offset for move in moves):
        return "This commits the offsets at which the group would continue anyway."
    return "The group already has these offsets."
