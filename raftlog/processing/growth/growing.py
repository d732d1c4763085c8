"""Decides which stages must grow, and lets a worker either carry out a move or wait for it."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping
from math import inf
from typing import Final

from raftlog.client.admin.groups import GroupAdmin
from raftlog.client.admin.methods import CALL_TIMEOUT_S
from raftlog.client.admin.topics import Admin
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.metadata_cache import TopicView
from raftlog.client.consumer.missed_tombstones import MissedTombstones
from raftlog.client.producer.aio_producer import Producer
from raftlog.client.work.dead_letters import replication_factor_like
from raftlog.client.work.retries import is_listed
from raftlog.client.work.work import ProcessStats, Stage, Work
from raftlog.config import ProducerConfig
from raftlog.errors import ConfigError, DeliveryFailed, GroupNotEmpty, ProducerFenced, TransactionAborted
from raftlog.model.pipeline_layout import pipeline_of, stage_of, state_topic_of
from raftlog.model.state_records import REPLAY_EFFECTS
from raftlog.net.rpc_groups import GroupRow
from raftlog.net.rpc_metadata import TopicRow
from raftlog.processing.growth.marker import CHECK_S, PATIENCE_S, Move, describe, move_in, phase_in
from raftlog.processing.growth.mover import Mover, Stopped
from raftlog.processing.stateful_stage.progress_records import sources_of_state
from raftlog.processing.stateful_stage.topic import STATE_CONFIG
from raftlog.processing.stored_state.rewind_marker import check_rewind_finished
from raftlog.record.partitioner import DefaultPartitioner
from raftlog.util.commands import shell_command

log = logging.getLogger("raftlog.client")

_WARNING_S: Final = 15.0


async def needed_move(cluster: ClusterClient, stage: Stage, topics: Mapping[str, TopicRow]) -> Move | None:
    """Return the move that gives a stage the partitions that it asks for, or None if it has enough.

    A *move* adds partitions to the stage's topics, and transfers its state and its waiting records to them.

    Raises:
        ConfigError: The stage cannot grow.
    """
    counts = {name: len(topics[name].partitions) for name in stage.source if name in topics}
    # A missing internal topic will get the size of the state topic, or else exactly the wanted size.
    state_topic = state_topic_of(stage.group)
    size_if_missing = len(topics[state_topic].partitions) if state_topic in topics else stage.partitions
    former = min(counts.values(), default=size_if_missing)
    if former >= stage.partitions:
        return None

    problem = f"group {stage.group} cannot have partitions={stage.partitions}"
    pipeline = next(filter(None, map(pipeline_of, stage.source)))
    rewind = shell_command("raftlog groups rewind", pipeline, to="earliest", cluster=cluster.name)
    _check_all_internal(counts, pipeline, problem=problem, rewind=rewind)

    # The state topic must have the same size as the sources only if it holds keyed state.
    if state_topic in topics and await sources_of_state(cluster, stage.group):
        counts[state_topic] = len(topics[state_topic].partitions)
    if len(set(counts.values())) > 1:
        raise ConfigError(
            f"{problem}, because its topics have different numbers of partitions: {counts}",
            hint=f"stop all workers and run {rewind}; {REPLAY_EFFECTS}",
        )

    return Move(stage.group, former, stage.grown(former))


def _check_all_internal(counts: Mapping[str, int], pipeline: str, *, problem: str, rewind: str) -> None:
    """Raise ConfigError if a source is a plain topic, because only a pipeline's internal topics can grow.

    ``counts`` has the sources' partition counts, and ``rewind`` is the command to suggest.
    """
    if plain := [name for name in counts if pipeline_of(name) != pipeline]:
        raise ConfigError(
            f"{problem}, because all its sources must grow together, and {plain[0]!r} is a plain topic with "
            f"{counts[plain[0]]} partitions",
            hint=f'regroup that topic too: pass raftlog.regroup("{plain[0]}") in its place. If the group '
            f"has built state from that topic, also stop all workers and run {rewind}; {REPLAY_EFFECTS}",
        )


class Grower:
    """Takes part in the moves of a pipeline, for one of its workers.

    Args:
        stats: Receives a description of the move for which the worker waits.
    """

    def __init__(
        self, cluster: ClusterClient, work: Work, stats: ProcessStats, is_stopped: Callable[[], bool]
    ) -> None:
        self._cluster = cluster
        self._work = work
        self._stats = stats
        self._is_stopped = is_stopped

    async def grow(self) -> None:
        """Give each stage the partitions that the program asks for, unless the worker is stopped first."""
        for stage in self._work.stages:
            if stage.partitions:
                await self.finish(stage.group, stage)

    async def check_after_joining(self, leave: Callable[[], Awaitable[None]]) -> None:
        """Keep a worker that has just joined its group from working during a move, or as if before one.

        A move concerns the worker if it changes the worker's sources or its sink.

        Args:
            leave: Leaves the group, which the worker joins again when this method has returned.

        Raises:
            StateMismatch: A rewind has begun since the worker prepared the pipeline, and has not finished.
        """
        work = self._work
        if (row := await describe(self._cluster, work.group)) is not None:
            check_rewind_finished(row.offsets, work.pipeline, self._cluster.name)

        for stage in work.stages:
            topics = [name for name in stage.source if name in work.internal_topics]
            if topics and (stage.group == work.group or work.sink in topics):
                # Wait for the open transaction of a mover that found this group empty a moment ago.
                await GroupAdmin(self._cluster).committed(stage.group, [(topics[0], 0)], CALL_TIMEOUT_S)
                if await self._find_move(stage.group) is not None:
                    await leave()
                    await self.finish(stage.group)
                    return await asyncio.sleep(CHECK_S)  # a worker that is stopping must not rejoin at once
        return None

    async def finish(self, group: str, stage_in_program: Stage | None = None) -> None:
        """Return once a stage has no unfinished move and needs none, or the worker is stopped.

        A *move* transfers the state of the stage ``group`` to more partitions. One worker, the *mover*,
        carries it out. The others wait, and take over if it shows no progress. ``stage_in_program`` is the
        stage as the program defines it, or None to finish only a move that has already begun.
        """
        clock = asyncio.get_running_loop().time
        last_seen = None
        # A move that has not begun is taken over at once.
        other_mover_progressed_at = -inf
        warn_at = clock() + _WARNING_S

        try:
            while (
                not self._is_stopped()
                and (move := await self._find_move(group, stage_in_program)) is not None
            ):
                if move != last_seen:
                    self._stats.moving = str(move)
                    last_seen = move
                    has_begun = move.records is not None
                    if has_begun:
                        other_mover_progressed_at = clock()

                try:
                    if clock() - other_mover_progressed_at >= PATIENCE_S:
                        await self._take_over(move, stage_in_program)
                        continue
                except ProducerFenced:  # Another worker has taken the move over.
                    other_mover_progressed_at = clock()
                except (GroupNotEmpty, TransactionAborted, DeliveryFailed, MissedTombstones) as error:
                    warn_at = self._report_obstacle(group, error, warn_at)
                await asyncio.sleep(CHECK_S)
        except Stopped:
            log.warning("a worker has stopped while %s; the next one will continue", self._stats.moving)
        finally:
            self._stats.moving = ""

    def _report_obstacle(self, group: str, error: Exception, warn_at: float) -> float:
        """Show why a move has to wait, and warn once ``warn_at`` has come. Return when to warn next."""
        # A move cannot begin while the stage, or a stage that feeds it, still has running workers.
        is_blocked = isinstance(error, GroupNotEmpty)
        if is_blocked:
            self._stats.moving = f"waiting for the previous workers of group {group} to stop"
        if asyncio.get_running_loop().time() < warn_at:
            return warn_at

        cause = "stop the program that still runs this pipeline" if is_blocked else error
        log.warning("group %s: waiting to add partitions: %s", group, cause)
        return inf

    async def _find_move(self, group: str, stage_in_program: Stage | None = None) -> Move | None:
        """Return a stage's unfinished move, or else the move that it needs, or else None.

        A *move* transfers a stage's state to more partitions. An unfinished one is recorded in the metadata
        of the group's offsets. ``stage_in_program`` is the stage as the program defines it, or None to look
        only for an unfinished move.
        """
        cluster = self._cluster
        state = state_topic_of(group)
        row = await describe(cluster, group)
        while (move := move_in(row)) is None:
            await self._wait_for_new_partitions(row)
            if stage_in_program is None:
                return None

            topics = await cluster.list_topics([*stage_in_program.source, state], timeout=CALL_TIMEOUT_S)
            # Another worker may have begun a move during the listing, which then shows only some topics as
            # grown. If that move has even finished, its only trace is that the group has offsets in
            # partitions that the listing lacks. The next iteration returns the unfinished move, or waits for
            # the new partitions and lists the topics again.
            row = await describe(cluster, group)
            is_outdated = any(
                _partition_count_by_offsets(row, listed) > len(listed.partitions) for listed in topics
            )
            if move_in(row) is None and not is_outdated:
                return await needed_move(
                    cluster, stage_in_program, {listed.name: listed for listed in topics}
                )
        return move

    async def _wait_for_new_partitions(self, row: GroupRow | None) -> None:
        """Wait until this client knows all partitions of the internal topics in which a group has offsets.

        A finished move leaves offsets in all new partitions. Without knowing those, the client would send
        moved keys to their old partitions, and take the move for one that is still needed.
        """
        cluster = self._cluster
        for name in self._work.internal_topics:
            topic = cluster.cache.topics.get(name)
            if topic is None:
                continue
            count = _partition_count_by_offsets(row, topic)
            if count > len(topic.partitions):
                await Admin(cluster)._wait_for_partitions(name, count, CALL_TIMEOUT_S)

    async def _take_over(self, move: Move, stage_in_program: Stage | None) -> None:
        """Carry out the rest of a move, which transfers a stage's state to more partitions.

        All workers use the same transactional id for moves, so this fences the worker that was moving before.
        ``stage_in_program`` is the stage as this program defines it, if that is known.
        """
        cluster = self._cluster
        state_topic = state_topic_of(move.group)

        has_begun = move.records is not None
        if stage_in_program is not None and not has_begun:
            sources = list(stage_in_program.source)
        else:
            # The program that began the move may have had other stages than this one.
            sources = await self._marked_sources(move.group)
        await Mover.check_stopped(cluster, [move.group, *map(stage_of, sources)])

        has_state = await is_listed(cluster, state_topic)
        if stage_in_program is not None and stage_in_program.is_stateful and not has_state:
            # The stage has never run, but needs a place for its positions behind the moved records.
            replicas = await replication_factor_like(cluster, sources)
            has_state = True
            await Admin(cluster).create_topic(state_topic, move.former, replicas, STATE_CONFIG, exist_ok=True)

        views = [await cluster.topic(name, timeout=CALL_TIMEOUT_S) for name in sources]
        state_view = await cluster.topic(state_topic, timeout=CALL_TIMEOUT_S) if has_state else None
        partitioner = DefaultPartitioner(cluster.runtime.random, self._work.producer_config().partitioner)
        config = self._mover_config()

        log.info("%s", move)
        async with Producer(cluster, config) as producer:
            mover = Mover(
                cluster,
                producer,
                partitioner=partitioner,
                move=move,
                sources=views,
                state=state_view,
                on_progress=self._note_progress,
            )
            await mover.run()
        log.warning("group %s has grown from %d to %d partitions", move.group, move.former, move.target)

    async def _marked_sources(self, group: str) -> list[str]:
        """Return the topics in which the metadata of a group's offsets has the marker of a move."""
        row = await describe(self._cluster, group)
        marked = {offset.topic_id for offset in (row.offsets if row else ()) if phase_in(offset.metadata)}
        topics = await self._cluster.list_topics(timeout=CALL_TIMEOUT_S)
        return [topic.name for topic in topics if topic.topic_id in marked]

    def _mover_config(self) -> ProducerConfig:
        """Return the settings of the mover's producer, which are the same in all workers."""
        return ProducerConfig(
            # The id begins like those of the pipeline's workers, so that their permission covers it.
            transactional_id=f"{self._work.pipeline[:200]}-raftlog.mover",
            # If this mover is killed, workers that join wait until its open transaction has timed out.
            transaction_timeout_ms=max(self._work.config.transaction_timeout_ms, round(PATIENCE_S * 1000)),
        )

    def _note_progress(self, move: Move) -> None:
        self._stats.moving = str(move)
        if self._is_stopped():
            raise Stopped


def _partition_count_by_offsets(row: GroupRow | None, topic: TopicView | TopicRow) -> int:
    """Return how many partitions a topic must have, according to a group's offsets in it."""
    offsets = () if row is None else row.offsets
    return max((offset.partition + 1 for offset in offsets if offset.topic_id == topic.topic_id), default=0)
