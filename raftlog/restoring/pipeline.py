"""Rewinds a pipeline to a restore point, with the state, internal topics and offsets of all its stages."""

import re
from contextlib import suppress
from datetime import UTC, datetime
from itertools import count
from typing import Final

from raftlog.archive.point import Point, PointName
from raftlog.archive.points import resolve_point
from raftlog.archive.topics import ArchivedTopics
from raftlog.client.admin.methods import CALL_TIMEOUT_S
from raftlog.client.admin.queues import QueueAdmin
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.metadata_cache import PartitionView
from raftlog.client.consumer.offsets import OffsetFinder
from raftlog.client.work.retries import RETRY_TOPIC_PREFIX, retry_topic_for
from raftlog.errors import (
    ConfigError,
    DamagedData,
    DataNotFound,
    OffsetOutOfRange,
    StateMismatch,
    UnknownGroup,
)
from raftlog.model.pipeline_layout import PipelineLayout, state_topic_of
from raftlog.model.restores import Restore
from raftlog.model.state_records import REPLAY_EFFECTS
from raftlog.net.rpc_metadata import CreateTopicRequest
from raftlog.net.rpc_records import OFFSET_LATEST, READ_UNCOMMITTED
from raftlog.record.types import TopicPartition
from raftlog.restoring.copies import TopicCopy, copy_records, in_parallel
from raftlog.restoring.positions import Lineage
from raftlog.restoring.results import OnProgress, RewoundGroup
from raftlog.restoring.rewind import Rewind
from raftlog.restoring.stage import StageRewind
from raftlog.restoring.target import Target
from raftlog.restoring.writers import sinks_of
from raftlog.util.names import did_you_mean

_GROUP_CHARS_MAX: Final = 80
"""The maximum number of characters of a group's name that are used in the name of a restore point."""


class PipelineRewind(Rewind):
    """The plan for rewinding a group to a restore point. Nothing changes until :meth:`run` is called."""

    def __init__(self, target: Target, point: Point, archived: ArchivedTopics, group: str) -> None:
        super().__init__(target, group)
        self._point = point
        self._archived = archived

        layout_then = PipelineLayout.find(group, archived.topics)
        layout_now = self._layout
        # The pipeline's topics that the restore point has are restored from it. Those that it lacks are
        # deleted.
        self._copies = {name: TopicCopy(target.bucket, archived, name, name) for name in layout_then.topics}
        self._topics_to_delete = [name for name in layout_now.topics if name not in self._copies]
        # The pipeline's own group comes first, and other methods rely on that.
        names = (group, *sorted({*layout_then.stages, *layout_now.stages}))
        self._stages = [StageRewind(target, archived, self._copies, name) for name in names]

        self._undo_point, self._is_resumed = self._find_interrupted_rewind()
        self._undo_prefix = f"before-rewind-{re.sub('[^A-Za-z0-9._-]', '_', group)[:_GROUP_CHARS_MAX]}-"
        self._outputs_since_point: dict[TopicPartition, tuple[int, int]] = {}
        self._warnings: list[str] = []

    def _find_interrupted_rewind(self) -> tuple[str | None, bool]:
        """Return the name of the point that undoes an interrupted rewind, and whether this rewind resumes it.

        An interrupted rewind has left its topics incomplete, with that name. It is resumed only if all the
        topics are being restored from this same point.
        """
        unfinished = [self._target.unfinished(name) for name in (*self._copies, *self._topics_to_delete)]
        undo = next((restore.undo for restore in unfinished if restore and restore.undo), None)
        return undo, bool(undo) and all(restore and restore.cut == self._point.cut for restore in unfinished)

    @classmethod
    async def plan(cls, cluster: ClusterClient, group: str, at: PointName) -> PipelineRewind:
        """Plan the rewind of a group. See :meth:`raftlog.Log.rewind_group` for the arguments and errors."""
        target = await Target.open(cluster)
        point, cut = await resolve_point(target.bucket, at, cluster.runtime.wall_ms())
        self = cls(target, point, await ArchivedTopics.read(target.bucket, cut), group)
        await self._check_stages()
        await self._load()
        self._check_not_abandoned()
        await self._find_lasting_effects()
        await self._find_earlier_rewind()
        return self

    async def _check_stages(self) -> None:
        await self._check_stopped([stage.group for stage in self._stages])
        queues = await QueueAdmin(self._target.cluster).describe_available()
        for stage in self._stages:
            for queue in queues:
                if queue.group == stage.group and not queue.topic.startswith(RETRY_TOPIC_PREFIX):
                    raise _queue_error(queue.group, queue.topic)

    async def _load(self) -> None:
        """Load the pipeline's topics and offsets from the restore point, and raise an error if it cannot be
        rewound to them.
        """
        for copy in self._copies.values():
            await copy.load()
            # A restore does not bring back the state of task queues.
            if copy.queues:
                raise _queue_error(copy.queues[0], copy.name)
            if copy.defects:
                raise DataNotFound(
                    copy.defects[0],
                    hint=f"choose another point from {self._target.command('raftlog archive points')}",
                )

        groups = await self._archived.coordinators.groups()
        for stage in self._stages:
            await stage.plan(groups.get(stage.group))
        if not any(stage.offsets for stage in self._stages):
            raise UnknownGroup(
                f"group {self._group!r} had no offsets at {self._point}{did_you_mean(self._group, groups)}",
                hint="choose a point after the group's first commit and before any deletion of the group, "
                f"which {self._target.command('raftlog archive points')} shows; or start from the beginning "
                "with "
                + self._target.command("raftlog groups rewind", self._group, to="earliest")
                + f"; {REPLAY_EFFECTS}",
            )

        # Every pipeline stores its input positions (``progress``) with its state. Without them, the topic is
        # not a pipeline's. ``_stages[0]`` is the stage of ``self._group`` itself.
        state = self._copies.get(state_topic_of(self._group))
        if state is not None and state.records and not self._stages[0].progress:
            raise StateMismatch(
                f"topic {state.name!r} has the name of the group's state, but no pipeline has written it",
                hint=f"move the group's offsets with {self._target.command('raftlog groups reset')}",
            )

    def _check_not_abandoned(self) -> None:
        """Raise ConfigError if the whole cluster has since been restored to a time before this restore point.

        The pipeline's state at this point may then include records that its source topics no longer have. The
        rewind is still allowed if those topics have been restored from this same point.
        """
        sources = {place.topic for stage in self._stages for place in stage.offsets} - self._copies.keys()
        restored = {name for name, restore in self._target.restores.items() if restore.cut == self._point.cut}
        if self._point.is_abandoned and (others := sources - restored):
            raise ConfigError(
                f"cannot rewind to {self._point}: a restore of the cluster has abandoned that point, so its "
                f"state may include records that {min(others)!r} no longer has",
                hint="choose another point, or first restore that topic from the same point",
            )

    async def _find_earlier_rewind(self) -> None:
        """If an earlier rewind of the group was interrupted, tell the user which restore point undoes that
        rewind.

        Usually that point's name is stored with the incomplete topics, and no warning is needed.
        """
        if self._undo_point is None and await self._target.holds(f"group {self._group}"):
            marks = (await self._target.admin.describe_points()).marks
            pattern = re.compile(re.escape(self._undo_prefix) + r"\d{8}-[-\d]+")
            if earlier := max(filter(pattern.fullmatch, marks), default=None):
                self._warnings.append(f"the point {earlier} has the group as it was before an earlier rewind")

    async def _find_lasting_effects(self) -> None:
        """Find the effects that a rewind cannot undo: outputs written and dead letters retried since the
        restore point.
        """
        # ``_stages[0]`` is the pipeline's own group, which runs the last step and so writes to the sink.
        sinks = {progress.sink for progress in self._stages[0].progress.values() if progress.sink}
        # The pipeline may have switched to another sink since the restore point, so also look at the newest
        # cluster snapshot, if it is readable.
        with suppress(DamagedData):
            sinks |= await sinks_of(self._target, await ArchivedTopics.read(self._target.bucket), self._group)
        for sink in sorted(sinks):
            self._outputs_since_point |= await self._written_since(sink)
        if not sinks:
            self._warnings.append(
                "no sink of the group is known, so no outputs are listed; "
                f"{self._target.command('raftlog archive points --topic TOPIC')} shows where a topic ended "
                "at this point"
            )

        for stage in self._stages:
            for source in sorted({name for progress in stage.progress.values() for name in progress.inputs}):
                if await self._written_since(retry_topic_for(stage.group, source)):
                    self._warnings.append(
                        f"dead letters of {source!r} have been retried since this point; if their records "
                        "precede the point, the rewound state does not include them"
                    )

    async def _written_since(self, name: str) -> dict[TopicPartition, tuple[int, int]]:
        """Return the first and last offset that was written to each partition of a topic since the restore
        point.
        """
        if name not in self._target.topics:
            return {}

        cluster = self._target.cluster
        topic = self._archived.topics.get(name)
        lineage = Lineage(self._target)
        written: dict[TopicPartition, tuple[int, int]] = {}

        async def compare(view: PartitionView) -> None:
            place = TopicPartition(name, view.index)
            first = 0
            end = await OffsetFinder(cluster, READ_UNCOMMITTED).find(view, OFFSET_LATEST)
            if topic is not None and view.index < len(topic.partitions):
                partition_then = await self._archived.partition(topic, view.index, "read_committed")
                # Find the offset in the present topic that corresponds to the restore point. There is none if
                # the topic has been recreated since. ``first`` then stays 0, so all records count as new.
                with suppress(OffsetOutOfRange):
                    # Records from the oldest transaction that was open at the point onwards count as new.
                    old_offset = partition_then.undecided_from
                    translated = await lineage.translate(place, topic.topic_id, [old_offset])
                    first = translated[old_offset]
            if first < end:
                written[place] = first, end - 1

        present_topic = await cluster.topic(name, timeout=CALL_TIMEOUT_S)
        await in_parallel(compare, present_topic.partitions)
        return dict(sorted(written.items()))

    def describe(self) -> RewoundGroup:
        """Return a description of the planned rewind, for showing to the user."""
        offsets: dict[TopicPartition, int] = {}
        # If several stages read a partition, show the lowest of their offsets, which is sorted first.
        for place, offset in sorted(item for stage in self._stages for item in stage.offsets.items()):
            # Show only the offsets in the original sources, not those in the pipeline's own restored topics.
            if place.topic not in self._copies:
                offsets.setdefault(place, offset)

        return RewoundGroup(
            name=self._group,
            cut=self._point.cut,
            point=str(self._point),
            topics={name: copy.records for name, copy in self._copies.items()},
            deleted=self._topics_to_delete,
            offsets=offsets,
            outputs=self._outputs_since_point,
            undo=self._undo_point,
            warnings=[
                *self._warnings,
                *sorted(warning for stage in self._stages for warning in stage.warnings),
            ],
            is_resumed=self._is_resumed,
        )

    async def run(self, on_progress: OnProgress | None) -> None:
        """Carry out the rewind, or resume it if an earlier run was interrupted."""
        target = self._target
        await target.hold(f"group {self._group}", self._point.cut)
        if not self._is_resumed:
            self._undo_point = self._undo_point or await self._take_undo_point()
            # Check again, because a worker may have started since the rewind was planned.
            await self._check_stages()
            await self._begin(self._undo_point)

        # Commit each stage's rewound offsets before any records are copied. The commit fails if a worker is
        # still running, and a worker that starts later gets the rewound offsets. No worker can therefore read
        # the restored topics from an outdated offset.
        for stage in self._stages:
            await stage.run()

        await copy_records(target.cluster, list(self._copies.values()), on_progress)
        for name in self._topics_to_delete:
            await target.admin.delete_topic(name)
        await target.finish(self._copies)
        await target.release(f"group {self._group}")

    async def _take_undo_point(self) -> str:
        marks = (await self._target.admin.describe_points()).marks
        now = datetime.fromtimestamp(self._target.cluster.runtime.wall_ms() / 1000, UTC)
        first = f"{self._undo_prefix}{now:%Y%m%d-%H%M%S}"
        names = (first if number == 1 else f"{first}-{number}" for number in count(1))
        unused_name = next(name for name in names if name not in marks)
        mark = await self._target.admin.mark_point(unused_name)
        return mark.name

    async def _begin(self, undo: str) -> None:
        target = self._target
        cut = self._point.cut
        command = target.command("raftlog groups rewind", self._group, to_point=cut)
        topics = [(copy.creation(target.brokers), copy.source.topic_id) for copy in self._copies.values()]
        # These topics did not exist at the restore point, and are deleted at the end of the rewind. Until
        # then, replace them with empty topics that clients cannot use. If they were deleted now, a worker
        # could recreate them and start running before its offsets are rewound.
        for row in (target.topics[name] for name in self._topics_to_delete):
            topics.append((CreateTopicRequest(row.name, len(row.partitions), 0, row.config), b""))

        restores = [(creation, Restore(cut, source_id, command, undo)) for creation, source_id in topics]
        await target.begin(restores)


def _queue_error(group: str, topic: str) -> ConfigError:
    return ConfigError(
        f"cannot rewind group {group!r} to a point, because it reads topic {topic!r} as a task queue",
        hint="the states of tasks are only restored with the whole cluster",
    )
