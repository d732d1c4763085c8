"""Restores one topic from a restore point, with its settings and the positions of its readers."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final

from raftlog.archive.cuts import Cut
from raftlog.archive.point import Point, PointName
from raftlog.archive.points import last_cuts_with, last_point_with, resolve_point
from raftlog.archive.topics import ArchivedPartition, ArchivedTopics
from raftlog.client.admin.descriptions import PartitionDescription
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.errors import ConfigError, DamagedData, DataNotFound, InvalidTopic, TopicExists
from raftlog.model.pipeline_layout import pipeline_of, pipeline_of_stage, state_topic_of
from raftlog.model.restores import Restore
from raftlog.model.state_records import REPLAY_EFFECTS
from raftlog.model.task_records import RESULTS_SUFFIX
from raftlog.restoring import omissions
from raftlog.restoring.copies import TopicCopy, copy_records
from raftlog.restoring.readers import Readers
from raftlog.restoring.results import OnProgress, RestoredTopic
from raftlog.restoring.target import Target
from raftlog.restoring.writers import missing_outputs
from raftlog.util.names import name_with_suffix, validate_topic_name
from raftlog.util.times import format_time
from raftlog.util.visible import shell_word

_COPY_HINT: Final = "to look at its records, restore a copy with --as (new_name=)"


class TopicRestore:
    """The plan for restoring a topic. Nothing changes until :meth:`run` is called."""

    def __init__(
        self, target: Target, point: Point, archived: ArchivedTopics, source: str, name: str
    ) -> None:
        self._target = target
        self._point = point
        self._archived = archived
        self._copy = TopicCopy(target.bucket, archived, source, name)
        self._readers = Readers(target, archived, self._copy)
        self._warnings: list[str] = []
        self._is_resumed = name in target.restores
        self._was_completed_earlier = self._is_resumed and target.unfinished(name) is None

    @classmethod
    async def plan(
        cls, cluster: ClusterClient, source: str, at: PointName | None, name: str | None
    ) -> TopicRestore:
        """Plan the restore of a topic. See :meth:`raftlog.Log.restore_topic` for the arguments and errors."""
        validate_topic_name(source)
        name = source if name is None else validate_topic_name(name)
        target = await Target.open(cluster)

        # An interrupted restore under this name is resumed, by default from the point that it used. It may
        # already be complete, with only its cleanup left.
        earlier_attempt = await _attempt_to_resume(target, name)
        point_name = earlier_attempt.cut if at is None and earlier_attempt else at
        point, cut = await _choose_point(target, source, point_name)
        archived = await ArchivedTopics.read(target.bucket, cut)
        self = cls(target, point, archived, source, name)

        # If the user has named a point and no copying is being resumed, the topic may still exist but have
        # lost records that the point has. Fail in that case, with the steps that bring them back.
        if (earlier_attempt is None or earlier_attempt.is_complete) and at is not None:
            await self._check_for_deleted_records()
        self._check_name(earlier_attempt)
        if at is None and earlier_attempt is None:
            await self._check_default_point()
        await self._copy.load()
        # If an earlier run has finished the restore, nothing will change for the readers.
        if not self._was_completed_earlier:
            await self._find_consequences()
        return self

    async def _find_consequences(self) -> None:
        """Work out what the restore means for the topic's readers, and collect warnings about what it does
        not bring back. Raise an error if the topic cannot be restored on its own.
        """
        target = self._target
        copy = self._copy
        point = self._point
        # For each topic that has had this name since the point, find the last cluster snapshot (cut) that
        # contains it.
        later: dict[bytes, Cut] = {}
        try:
            later = await last_cuts_with(target.bucket, copy.source.name, point.cut)
        except DamagedData as error:
            # Later restore points are read only to warn about missing records, so damage in them must not
            # prevent this restore.
            self._warnings.append(f"it is unknown which records came after this point: {error.message}")

        # Take the restored topic's own entry out, so that ``later`` keeps only the topics that were created
        # under its name afterwards.
        has_all_records = self._check_last_records(later.pop(copy.source.topic_id, None))
        # A copy under another name has no readers, so these checks concern only a restore under the original
        # name.
        if copy.name == copy.source.name:
            await self._check_stands_alone()
            await self._readers.find(is_abandoned=point.is_abandoned, has_all_records=has_all_records)
            self._check_is_not_only_queue()
            if later or not has_all_records:
                self._warnings += await missing_outputs(target, self._archived, copy.name)
            self._warnings += await omissions.later_topic_warnings(target, copy.name, later)
            self._warnings += await omissions.queue_and_schedule_warnings(target, copy)
        self._warnings += await omissions.retention_warnings(target, copy)

    def _check_last_records(self, last_cut: Cut | None) -> bool:
        """Return whether the restore point has every record that the deleted topic ever had.

        ``last_cut`` is the last cluster snapshot that contains the topic, if it is known. Add a warning if
        this point is that snapshot, but may lack the records written just before the deletion.
        """
        copy = self._copy
        cut = self._archived.cut
        exists = any(row.topic_id == copy.source.topic_id for row in self._target.topics.values())
        if exists or last_cut is None or last_cut.number != cut.number or self._point.is_abandoned:
            return False

        # ``closed`` lists the topics that already rejected writes when the snapshot was taken.
        if copy.source.topic_id not in cut.closed:
            self._warnings.append(
                "no complete restore point was taken when the topic was deleted, so it lacks any records "
                f"that were acknowledged after {format_time(self._point.time_ms)}"
            )
            return False
        if any(partition.source.undecided_from < partition.source.end for partition in copy.partitions):
            self._warnings.append(
                "a transaction was open when the topic was deleted; the topic lacks its records, even if it "
                "was committed afterwards"
            )
            return False
        return not copy.defects

    def _check_name(self, earlier_attempt: Restore | None) -> None:
        """Raise an error unless the topic can be restored under the chosen name.

        The name must be free, or belong to an earlier attempt at this same restore. ``earlier_attempt``
        describes an earlier restore under this name, if there is one to resume.
        """
        target = self._target
        name = self._copy.name
        source = self._copy.source
        if source.internal:
            raise InvalidTopic(f"topic {source.name!r} is internal, and is only restored with the cluster")
        # Resume an earlier attempt at this same restore. One that has an undo point belongs to a rewind.
        if (
            earlier_attempt is not None
            and not earlier_attempt.undo
            and (earlier_attempt.cut, earlier_attempt.source_id) == (self._point.cut, source.topic_id)
        ):
            return

        if earlier_attempt is not None and not earlier_attempt.is_complete:
            raise TopicExists(
                f"topic {name!r} is being restored from point {earlier_attempt.cut}",
                topic=name,
                hint=f"to finish that, run {earlier_attempt.command}; to start again, delete the topic first",
            )

        if name in target.topics:
            raise self._exists_error()

    def _exists_error(self) -> TopicExists:
        """Return the error for a restore under the name of an existing topic."""
        target = self._target
        name = self._copy.name
        source = self._copy.source
        origin = target.restores.get(name)
        if origin is None and name == source.name and target.topics[name].topic_id != source.topic_id:
            return self._recreated_error()

        again = self._restore_command()
        # The hint below suggests deleting the topic and restoring it. Make the suggested command name a
        # restore point, because the default would be the point just before the deletion, which would
        # bring back the same contents.
        if target.topics[name].topic_id == source.topic_id:
            again = target.command("raftlog topics restore", name, from_="POINT")
        return TopicExists(
            f"topic {name!r} already exists"
            + (f": its restore from point {origin.cut} is complete" if origin else ""),
            topic=name,
            hint=f"choose another name with --as (new_name=), or delete the topic and run {again}",
        )

    async def _check_for_deleted_records(self) -> None:
        """If the topic exists but has lost records that this point has, raise TopicExists with the steps that
        bring them back.
        """
        target = self._target
        copy = self._copy
        name = self._copy.name
        present = target.topics.get(name)
        if present is None or present.topic_id != copy.source.topic_id or present.internal:
            return

        await copy.load()
        now = (await target.admin.describe_topic(name)).partitions
        then = {partition.source.index: partition.source for partition in copy.partitions}
        # Records were lost only if some partition now starts later than it did at the point.
        if not any(
            then[partition.index].start < partition.start_offset
            for partition in now
            if partition.index in then
        ):
            return
        # The steps begin with a deletion, so reject now what the restore would reject after it.
        await self._check_stands_alone()

        problem = f"topic {name!r} already exists, but has lost records that point {self._point.cut} has"
        obstacles = self._obstacles_to_replacing()
        if obstacles:
            raise TopicExists(
                f"{problem}. It cannot be replaced safely, because {obstacles[0]}",
                topic=name,
                hint=_COPY_HINT,
            )

        steps = self._steps_to_replace_topic(then, now)
        raise TopicExists(
            problem,
            topic=name,
            hint="to get them back and keep the later ones, first stop the topic's producers and consumers. "
            f"Then run {', '.join(steps)}, and start them again. Readers that had read beyond the point get "
            f"those later records a second time. Or, {_COPY_HINT}",
        )

    def _obstacles_to_replacing(self) -> list[str]:
        """Return the reasons for which it is not safe to delete the present topic and restore it."""
        copy = self._copy
        obstacles = [f"group {group!r} would run its finished tasks again" for group in copy.queues]
        if self._point.is_abandoned:
            obstacles.append("a restore of the cluster has abandoned the point")
        obstacles += copy.defects
        return obstacles

    def _steps_to_replace_topic(
        self, then: Mapping[int, ArchivedPartition], now: Sequence[PartitionDescription]
    ) -> tuple[str, ...]:
        """Return the commands that save the topic's later records, restore it, and append them again."""
        target = self._target
        name = self._copy.name
        # The point lacks the records of transactions that were still open, so save those too.
        firsts = {index: source.undecided_from for index, source in then.items()}
        consume_words = ["raftlog", "consume", "--json"]
        for partition in now:
            first_offset = max(firsts.get(partition.index, 0), partition.start_offset)
            consume_words += ["-p", shell_word(f"{partition.index}:{first_offset}-")]

        # If partitions were added since the point, the restored topic has fewer, so the saved records must be
        # placed by key.
        by_key = len(now) > len(then)
        file = f"later-{name}.jsonl"
        # A formatted command ends with a backtick, and the redirection belongs before it.
        consume = target.command(" ".join(consume_words), name).removesuffix("`")
        produce = target.command("raftlog produce --json", name, by_key=by_key).removesuffix("`")
        return (
            f"{consume} > {file}`",
            target.command("raftlog topics delete", name),
            self._restore_command(),
            f"{produce} < {file}`",
        )

    def _recreated_error(self) -> TopicExists:
        """Return the error for a deleted topic whose name a new topic has taken. Its hint has the steps that
        restore both topics and append the new one's records.
        """
        target = self._target
        name = self._copy.name
        side = omissions.side_name(name, target.topics[name].topic_id)
        steps = (
            target.command("raftlog topics delete", name),
            target.command("raftlog topics restore", name, as_=side),
            self._restore_command(),
            omissions.append_command(target, side, name),
        )
        return TopicExists(
            f"topic {name!r} already exists: it was created again after its deletion, perhaps by a running "
            "Kafka producer or consumer",
            topic=name,
            hint="to end with the records of both topics, first stop the topic's producers and consumers. "
            f"Then run {', '.join(steps)}, and start them again",
        )

    async def _check_default_point(self) -> None:
        """Check that it is safe to use the default restore point, when the user has not chosen one.

        Raise ConfigError if the topic still exists, and warn if several deleted topics have had its name.
        """
        target = self._target
        source = self._copy.source
        listing = target.command("raftlog archive points", topic=source.name)
        if source.name in target.topics:
            hint = f"see {listing}"
            if target.topics[source.name].topic_id != source.topic_id:
                hint += f"; restore point {self._point.cut} has a deleted topic of that name"
            raise ConfigError(
                f"topic {source.name!r} exists, so choose the point to copy with --from (point=)", hint=hint
            )

        # Warn of an earlier topic with this name, unless this topic is only a restored copy of that one.
        origin = self._archived.origin_of(source.topic_id)
        with suppress(DataNotFound, DamagedData):
            earlier, _ = await last_point_with(target.bucket, source.name, other_than=source.topic_id)
            if origin is None or origin.cut != earlier.cut:
                self._warnings.append(
                    f"this is the topic that was deleted last; for the earlier topic named {source.name!r}, "
                    f"use --from {earlier.cut}, and see {listing}"
                )

    def _restore_command(self) -> str:
        source = self._copy.source.name
        name = self._copy.name
        return self._target.command(
            "raftlog topics restore", source, from_=self._point.cut, as_=None if name == source else name
        )

    async def _check_stands_alone(self) -> None:
        """Raise ConfigError for a pipeline's state topic or internal topic, which can only be restored
        together with that pipeline's offsets.
        """
        name = self._copy.name
        owner = pipeline_of(name)
        for group, archived_group in (await self._archived.coordinators.groups()).items():
            if archived_group.is_processor and state_topic_of(group) == name:
                owner = pipeline_of_stage(group) or group
        if owner is not None:
            rewind = self._target.command("raftlog groups rewind", owner, to_point=self._point.cut)
            raise ConfigError(
                f"topic {name!r} belongs to the pipeline {owner!r}, and must match its offsets",
                hint=f"run {rewind}; {REPLAY_EFFECTS}; {_COPY_HINT}",
            )

    def _check_is_not_only_queue(self) -> None:
        """Raise ConfigError if the topic is used only as a task queue. A restore would run its finished tasks
        again.
        """
        copy = self._copy
        readers = self._readers
        # Only a topic that holds tasks is rejected. Such a topic either has a results topic, or is configured
        # to discard results. Having a queue is not proof enough, because ``log.process(order="key")`` reads
        # ordinary topics through a queue too.
        has_results = name_with_suffix(copy.name, RESULTS_SUFFIX) in self._archived.topics
        has_tasks = has_results or any(partition.source.discards_results for partition in copy.partitions)
        if copy.queues and has_tasks and not (readers.offsets or readers.to_rewind):
            raise ConfigError(
                f"cannot restore topic {copy.name!r}, because group {copy.queues[0]!r} reads it as a task "
                "queue, and its finished tasks would run again",
                hint=_COPY_HINT,
            )

    def describe(self) -> RestoredTopic:
        """Return a description of the planned restore, for showing to the user."""
        copy = self._copy
        readers = self._readers
        brokers = self._target.brokers
        warnings = [*copy.defects, *self._warnings, *readers.warnings]
        if copy.source.replication > brokers:
            warnings.append(
                f"the topic had {copy.source.replication} replicas, but there are only {brokers} brokers"
            )
        if self._was_completed_earlier:
            warnings.append(
                f"topic {copy.name!r} has already been restored from this point, and stays as it is"
            )
        return RestoredTopic(
            name=copy.name,
            cut=self._point.cut,
            point=str(self._point),
            partitions=len(copy.partitions),
            config=copy.source.config,
            records=copy.records,
            groups=readers.offsets,
            to_rewind=sorted(readers.to_rewind),
            warnings=warnings,
            is_resumed=self._is_resumed,
        )

    async def run(self, on_progress: OnProgress | None) -> None:
        """Carry out the restore, or resume it if an earlier run was interrupted."""
        target = self._target
        copy = self._copy
        cut = self._point.cut
        if not self._was_completed_earlier:
            await target.hold(f"topic {copy.name}", cut)
            if not self._is_resumed:
                origin = Restore(cut, copy.source.topic_id, self._restore_command())
                await target.begin([(copy.creation(target.brokers), origin)])
            await copy_records(target.cluster, [copy], on_progress)
            await self._readers.attach()
            # The pipelines in ``to_rewind`` cannot continue until the user rewinds them to this restore
            # point. Protect the point from expiry until each of those rewinds has finished.
            for pipeline in sorted(self._readers.to_rewind):
                await target.hold(f"group {pipeline}", cut)
            await target.finish([copy.name])
        await target.release(f"topic {copy.name}")


async def _attempt_to_resume(target: Target, name: str) -> Restore | None:
    """Return the earlier restore of a topic with this name, if it still has steps to take."""
    begun = target.restores.get(name)
    # A restore protects its restore point from expiry while it runs (a hold), and removes the hold last. A
    # complete restore is therefore resumed only if its hold is still there.
    if begun is not None and begun.is_complete and not await target.holds(f"topic {name}"):
        return None
    return begun


async def _choose_point(target: Target, topic: str, at: PointName | None) -> tuple[Point, Cut]:
    if at is not None:
        return await resolve_point(target.bucket, at, target.cluster.runtime.wall_ms())
    # If a topic with this name exists, a program may have recreated it after the original was deleted. The
    # user most likely wants the deleted topic back, so prefer the last restore point in which the name had a
    # different topic id.
    if topic in target.topics:
        with suppress(DataNotFound):
            return await last_point_with(target.bucket, topic, other_than=target.topics[topic].topic_id)
    return await last_point_with(target.bucket, topic)
