"""Creates the topics of a pipeline with state, and checks that they fit each other and the group."""

import asyncio
from typing import Any, Final

import msgspec

from raftlog.client.admin.methods import CALL_TIMEOUT_S
from raftlog.client.admin.topics import Admin
from raftlog.client.cluster.cluster_client import OVERDUE_RESPONSE_S, ClusterClient
from raftlog.client.cluster.metadata_cache import TopicView
from raftlog.client.consumer.offsets import LOOKUP_TIMEOUT_S
from raftlog.client.producer.routes import DEFAULT_MESSAGE_BYTES_MAX
from raftlog.client.work.dead_letters import EXTRA_BYTES, exists, replication_factor_like
from raftlog.client.work.work import Work
from raftlog.errors import StateMismatch
from raftlog.model.pipeline_layout import late_topic_of, state_topic_of
from raftlog.model.stateful import NEVER
from raftlog.net.rpc_records import READ_COMMITTED
from raftlog.processing.engine.operator import Operator
from raftlog.processing.stateful_stage.advice import Advice
from raftlog.processing.stateful_stage.migration import StateMigration
from raftlog.processing.stateful_stage.progress_records import last_progress_record, stored_progress
from raftlog.processing.stored_state.layout import BLOCKS_FORMAT, Progress
from raftlog.processing.stored_state.store import Store
from raftlog.record.batch import BATCH_BYTES_LIMIT
from raftlog.util.commands import shell_command

SEGMENT_BYTES: Final = 16 << 20
"""Only closed segments are compacted, so small segments keep the time to load the state short."""
STATE_CONFIG: Final = {"cleanup_policy": "compact", "segment_bytes": SEGMENT_BYTES}


class _Versioned(msgspec.Struct):
    version: int


class StateTopic:
    """The topic ``<group>.state``, which has one partition for each partition of the sources."""

    def __init__(self, cluster: ClusterClient, work: Work, operator: Operator) -> None:
        self.name: Final = state_topic_of(work.group)
        self.advice: Final = Advice(work, self.name, cluster.name)
        self.sources: list[TopicView] = []
        self._cluster = cluster
        self._work = work
        self.operator: Final = operator
        self.tables: Final = operator.tables_of(work)
        self.migration: Final = StateMigration(work, operator, self.advice, lambda: self.sources)
        self.view: TopicView

    @property
    def _partition_counts(self) -> dict[str, int]:
        return {topic.name: len(topic.partitions) for topic in self.sources}

    @property
    def partitions(self) -> int:
        """The current number of partitions of the sources."""
        return max(len(topic.partitions) for topic in self.sources)

    @property
    def record_bytes_max(self) -> int:
        """The size limit of the state topic's records."""
        return _bytes_max(self.view)

    async def open(self) -> None:
        """Create the state topic and the topic for late records, unless they exist.

        Raises:
            ConfigError: the sources of a join have different numbers of partitions.
            StateMismatch: the existing state topic does not fit.
        """
        cluster = self._cluster
        work = self._work
        await self.refresh()
        self.sources = [await cluster.topic(name, timeout=LOOKUP_TIMEOUT_S) for name in work.source]
        self._check_sources()

        await self._create(self.name, STATE_CONFIG)
        if work.config.event_time is not None and (work.config.state or work.group == work.pipeline):
            bytes_max = min(max(map(_bytes_max, self.sources)) + EXTRA_BYTES, BATCH_BYTES_LIMIT)
            await self._create(late_topic_of(work.pipeline), {"max_message_bytes": bytes_max})
        await self._open_view()
        await self.check()

    async def _open_view(self) -> None:
        self.view = await self._cluster.topic(self.name, timeout=LOOKUP_TIMEOUT_S)
        if self.view.config.get("cleanup_policy") != "compact":
            raise StateMismatch(
                f"the state topic {self.name!r} must have cleanup_policy=compact, or retention would "
                "delete state",
                hint="run "
                + shell_command(
                    "raftlog topics alter",
                    self.name,
                    config="cleanup_policy=compact",
                    cluster=self._cluster.name,
                ),
            )

    async def preview(self, *, is_moving: bool) -> list[str]:
        """Check that this version can use the stored state, and return any warnings for the user.

        This reads only the progress records, and changes nothing, so another version may still be running.

        Args:
            is_moving: Whether the stage is growing, so that its topics may have different sizes for now.

        Raises:
            ConfigError, StateMismatch: as in :meth:`open` and ``StateLoader.load``.
        """
        cluster = self._cluster
        work = self._work
        await self.refresh()
        # Skip sources that do not exist yet, such as the internal topic of a stage that the new version adds.
        names = [name for name in work.source if await exists(cluster, name)]
        self.sources = [await cluster.topic(name, timeout=LOOKUP_TIMEOUT_S) for name in names]
        if not is_moving:
            self._check_sources()

        if progress_records := await stored_progress(cluster, work.group):
            await self._open_view()

        changes: list[str] = []
        for written in progress_records:
            self._check_progress_fits(written, is_moving=is_moving)
            changes += self.migration.changes_since(written)
        return list(dict.fromkeys(changes))

    def _check_progress_fits(self, written: Progress, *, is_moving: bool) -> None:
        """Raise unless this version of the pipeline can continue from one partition's progress record."""
        self._check_version(written.version)
        # An empty store stands in for the entries, which are not loaded.
        stored = self.migration.adapt_to_pipeline(written, Store())
        if stored.has_timers and (error := self.migration.changed_setting_error(stored)):
            raise error

        for source in (topic for topic in self.sources if topic.name in stored.inputs):
            if not is_moving:
                self._check_partitions(stored)
            if stored.inputs[source.name].topic_id != source.topic_id.hex():
                raise self.advice.recreated(source.name)

    async def refresh(self) -> None:
        """Update the cached metadata of the topics."""
        watch = asyncio.create_task(self._ask_others_while_overdue())
        try:
            await self._cluster.metadata([*self._work.source, self.name], timeout=LOOKUP_TIMEOUT_S)
        finally:
            watch.cancel()

    async def _ask_others_while_overdue(self) -> None:
        """Keep asking other brokers for the source topics' leaders, while a metadata request is unanswered.

        The caller cancels this task when its request returns. That request may have gone to a leader that has
        stopped responding. Without this task, the worker would learn of the new leader only when its fetch
        becomes overdue, which takes several seconds.
        """
        while True:
            await asyncio.sleep(OVERDUE_RESPONSE_S)
            self._cluster.refresh_soon(self._work.source)

    async def _create(self, name: str, config: dict[str, Any]) -> None:
        if not await exists(self._cluster, name):
            replicas = await replication_factor_like(self._cluster, self._work.source)
            await Admin(self._cluster).create_topic(
                name,
                partitions=self.partitions,
                replication_factor=replicas,
                config=config,
                exist_ok=True,
                timeout=CALL_TIMEOUT_S,
            )

    async def check(self) -> None:
        """Check that the topics still fit each other, according to the cached metadata.

        Raises:
            StateMismatch: a topic was deleted, or the sources have gained partitions although there is state.
        """
        for view in (self.view, *self.sources):
            if view.partitions[0].deleted:
                problem = f"topic {view.name!r} was deleted while the pipeline was running"
                raise self.advice.deleted(problem, view.name, is_state=view is self.view)

        # ``self.view`` is the state topic, whereas ``self.partitions`` counts the partitions of the sources.
        state_partitions = len(self.view.partitions)
        has_keyed_state = self._work.config.state is not None
        if state_partitions < self.partitions and not has_keyed_state:  # no key depends on its partition
            self._check_sources()
            await Admin(self._cluster).add_partitions(
                self.name, self.partitions - state_partitions, allow_key_reorder=True, force=True
            )
            await self._cluster.metadata([self.name], timeout=LOOKUP_TIMEOUT_S)
        elif state_partitions < self.partitions:
            raise self.advice.repartitioned(self._partition_counts, state_partitions)
        elif state_partitions > self.partitions and has_keyed_state:
            raise self.advice.too_many_partitions(state_partitions, self.partitions)

    def _check_sources(self) -> None:
        if len(set(self._partition_counts.values())) > 1:
            raise self.advice.unequal_sources(self._partition_counts)

    async def last_progress(self, index: int) -> Progress | None:
        """Return the newest readable progress of a partition, without loading its state."""
        record = await last_progress_record(self._cluster, READ_COMMITTED, self.view.partitions[index])
        return None if record is None else self.decode_progress(record.value)

    def decode_progress(self, data: bytes | None) -> Progress:
        if data is None:
            return Progress(self.operator.newest_format, self.partitions, NEVER, {})
        try:
            self._check_version(msgspec.json.decode(data, type=_Versioned).version)
            progress = msgspec.json.decode(data, type=Progress)
        except msgspec.DecodeError as error:
            raise self.advice.start_over(
                f"{self.name!r} holds an invalid progress record: {error}"
            ) from error
        self._check_partitions(progress)
        return progress

    def _check_version(self, version: int) -> None:
        if version > BLOCKS_FORMAT:
            raise StateMismatch(
                f"{self.name!r} has format version {version}, but this release reads {BLOCKS_FORMAT}",
                hint="install the newer release of raftlog where the workers run",
            )

    def _check_partitions(self, progress: Progress) -> None:
        if progress.partitions != self.partitions and self._work.config.state is not None:
            raise self.advice.repartitioned(self._partition_counts, progress.partitions)


def _bytes_max(topic: TopicView) -> int:
    return int(topic.config.get("max_message_bytes", DEFAULT_MESSAGE_BYTES_MAX))
