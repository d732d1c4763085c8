"""Creates the topics of a pipeline with state, loads a partition's state, and checks that it fits the group.

A stalled former owner may still have a transaction open, so the order in :meth:`StateTopic.load` matters.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Mapping
from contextlib import aclosing, suppress
from itertools import islice
from typing import Any, Final

import msgspec

from raftlog.client.admin.methods import CALL_TIMEOUT_S
from raftlog.client.admin.topics import Admin
from raftlog.client.cluster.cluster_client import OVERDUE_RESPONSE_S, ClusterClient
from raftlog.client.cluster.metadata_cache import PartitionView, TopicView
from raftlog.client.consumer.aio_consumer import Consumer
from raftlog.client.consumer.group_membership import Membership
from raftlog.client.consumer.missed_tombstones import MissedTombstones, raise_missed
from raftlog.client.consumer.offsets import LOOKUP_TIMEOUT_S, RESETS, OffsetFinder
from raftlog.client.producer.routes import DEFAULT_MESSAGE_BYTES_MAX
from raftlog.client.work.dead_letters import EXTRA_BYTES, exists, replication_factor_like
from raftlog.client.work.retries import is_listed
from raftlog.client.work.work import Work
from raftlog.config import ConsumerConfig
from raftlog.errors import OffsetOutOfRange, StateMismatch
from raftlog.model.pipeline_layout import late_topic_of, pipeline_of, state_topic_of
from raftlog.model.state_records import REPLAY_EFFECTS
from raftlog.model.stateful import FOREVER, NEVER
from raftlog.net.rpc import OFFSET_EARLIEST, OFFSET_LATEST, READ_COMMITTED, READ_UNCOMMITTED, GroupOffset
from raftlog.processing.engine.function import FUNCTION, NO_STATE
from raftlog.processing.engine.operator import Operator
from raftlog.processing.event_time.partition import PartitionState
from raftlog.processing.stateful_stage.advice import Advice
from raftlog.processing.stored_state.layout import (
    BLOCKS_FORMAT,
    KEY_PREFIX,
    PROGRESS_KEY,
    InputProgress,
    Progress,
    value_of,
)
from raftlog.processing.stored_state.rewind_marker import check_rewind_finished
from raftlog.processing.stored_state.store import Store
from raftlog.processing.windows.named_windows import window_in
from raftlog.record.batch import BATCH_BYTES_LIMIT
from raftlog.record.types import Record, TopicPartition
from raftlog.util.commands import shell_command

log = logging.getLogger("raftlog.client")

SEGMENT_BYTES: Final = 16 << 20
"""Only closed segments are compacted, so small segments keep the time to load the state short."""
STATE_CONFIG: Final = {"cleanup_policy": "compact", "segment_bytes": SEGMENT_BYTES}
_LOAD_RECORDS: Final = 10_000
_LOAD_POLL_S: Final = 0.05
_TAIL_OFFSETS: Final = 16
"""How far before the end the search for the last progress record begins."""
_SAMPLED_ENTRIES: Final = 100
_OVERDUE_MS: Final = 60_000


class _Versioned(msgspec.Struct):
    version: int


class StateTopic:
    """The topic ``<group>.state``, which has one partition for each partition of the sources."""

    def __init__(self, cluster: ClusterClient, work: Work, operator: Operator) -> None:
        self.name: Final = state_topic_of(work.group)
        self.advice: Final = Advice(work, self.name, cluster.name)
        self.sources: list[TopicView] = []
        self.first_offsets: dict[TopicPartition, int] = {}
        """The start of each input in which this worker has begun at the first record, without progress."""
        self._cluster = cluster
        self._work = work
        self.operator: Final = operator
        self._identity = operator.identity_for(work.source)
        self._view: TopicView
        self._has_warned_of_no_state = False
        self._has_checked_all_timers = False
        self._logged_changes: set[str] = set()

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
        return _bytes_max(self._view)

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
        self._view = await self._cluster.topic(self.name, timeout=LOOKUP_TIMEOUT_S)
        if self._view.config.get("cleanup_policy") != "compact":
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
            ConfigError, StateMismatch: as in :meth:`open` and :meth:`load`.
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
            changes += self._changes_since(written)
        return list(dict.fromkeys(changes))

    def _check_progress_fits(self, written: Progress, *, is_moving: bool) -> None:
        """Raise unless this version of the pipeline can continue from one partition's progress record."""
        self._check_version(written.version)
        # An empty store stands in for the entries, which are not loaded.
        stored = self._adapt_to_pipeline(written, Store())
        if stored.has_timers and (error := self._changed_setting_error(stored)):
            raise error

        for source in (topic for topic in self.sources if topic.name in stored.inputs):
            if not is_moving:
                self._check_partitions(stored)
            if stored.inputs[source.name].topic_id != source.topic_id.hex():
                raise self.advice.recreated(source.name)

    def _changes_since(self, written: Progress) -> list[str]:
        """Return warnings about changes to the program that are compatible with the stored state, but affect
        the results.
        """
        changes = self.operator.changes_since(written.identity or "")
        for topic, name in self._key_functions.items():
            if (former := written.key_functions.get(topic, name)) != name:
                changes.append(self.advice.other_key_function(former, name))
        return [f"group {self._work.group}: {change}" for change in changes]

    @property
    def _key_functions(self) -> dict[str, str]:
        keyed = () if self._work.config.state is None else self._work.source
        return {topic: name for topic, name in self._work.key_functions if topic in keyed}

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
        for view in (self._view, *self.sources):
            if view.partitions[0].deleted:
                problem = f"topic {view.name!r} was deleted while the pipeline was running"
                raise self.advice.deleted(problem, view.name, is_state=view is self._view)

        # ``self._view`` is the state topic, whereas ``self.partitions`` counts the partitions of the sources.
        state_partitions = len(self._view.partitions)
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

    # -- loading ---------------------------------------------------------------------------------------------

    async def load(self, index: int, member: Membership) -> PartitionState:
        """Load the state of a partition that the group has just assigned to this member.

        Raises:
            StateMismatch: the state does not fit the source or the group's offsets.
            CorruptBatch: the state topic is damaged.
        """
        views = [topic.partitions[index] for topic in self.sources]
        # This waits for every transaction that can still commit, so the end must be looked up afterwards.
        committed = await member.committed(views)
        end = await self._end_of(index)
        check_rewind_finished(committed.values(), self._work.pipeline, self._cluster.name)

        store, record = await self._read(index, end)
        has_progress = record is not None and record.value is not None
        written = self._progress_in(record, store)

        # ``written`` is the progress record as it was read. ``stored`` is that record adapted to this
        # pipeline.
        stored = self._adapt_to_pipeline(written, store)
        await self._check_timers(stored, store)
        self._log_changes(written)

        inputs = await self._resume_inputs(views, committed, stored)
        if not has_progress:
            # If the group has already read records, their state may have been deleted.
            self._warn_of_no_state(self._offsets_read_in_streams(committed))

        saved = self._with_current_settings(stored, inputs)
        # Shared entries replace those of an earlier format only in the partition's first step. Until then,
        # the state keeps its format, and the *identity* of the operator that wrote it.
        needs_upgrade = bool(store.entries) and stored.version < BLOCKS_FORMAT <= self.operator.newest_format
        identity = stored.identity if needs_upgrade else self._identity
        if not needs_upgrade:
            saved.version = max(stored.version, self.operator.newest_format)
        # If the pipeline has changed, remember the previous owner of the state, so that it can return after a
        # failed deploy.
        self._remember_previous_version(saved, stored, identity, has_record=has_progress)

        state = PartitionState(index, self._work, self.operator, store=store, saved=saved)
        state.is_new = not has_progress
        # The next transaction must write the partition if the progress in the state topic is out of date, if
        # the group has no offset for one of the inputs, or if the progress is wrong about whether a drain has
        # fired all timers.
        is_recorded = written == saved and stored.identity == identity
        state.is_changed = (
            not is_recorded or len(committed) < len(views) or stored.is_drained != state.is_drained
        )
        return state

    def _offsets_read_in_streams(
        self, committed: Mapping[PartitionView, GroupOffset]
    ) -> list[tuple[PartitionView, int]]:
        """Return the group's offsets that are above 0, in the sources that are not a join's table."""
        streams = [view for view in committed if not self.is_table(view.topic)]
        return [(view, at) for view in streams if (at := committed[view].offset) > 0]

    def _progress_in(self, record: Record | None, store: Store) -> Progress:
        """Decode a partition's last progress record, and raise if its state was left half moved."""
        written = self._decode_progress(None if record is None else record.value)
        if written.growth is not msgspec.UNSET and not written.growth.is_finished:
            # The marker from which a worker would finish the move was stored with the group's offsets.
            raise self.advice.start_over("the group's offsets were changed while its state was being moved")
        # Release 1.1 stored neither the operator's identity nor whether the timers follow event time.
        if record is not None and written.identity is None and self._identity == FUNCTION:
            written.has_event_time = _guess_event_time(written, store, record.timestamp_ms, self._work)
        return written

    def _log_changes(self, written: Progress) -> None:
        """Warn of each change to the program once, although many partitions may show it."""
        for change in self._changes_since(written):
            if change not in self._logged_changes:
                self._logged_changes.add(change)
                log.warning("%s", change)

    async def _resume_inputs(
        self, views: list[PartitionView], committed: Mapping[PartitionView, GroupOffset], stored: Progress
    ) -> dict[str, InputProgress]:
        """Return where to continue in each source partition, by topic."""
        inputs = {}
        for view in views:
            offset = committed[view].offset if view in committed else None
            if offset is not None and stored.inputs and view.topic not in stored.inputs:
                # This topic is a new source for the stage, but the group already has an offset in it, for
                # example from a failed deploy. If retention has since deleted the records at that offset,
                # start at the first remaining record instead of reporting data loss.
                offset = max(offset, await OffsetFinder(self._cluster).find(view, OFFSET_EARLIEST))
            inputs[view.topic] = await self._resume(view, offset, stored.inputs.get(view.topic))
        return inputs

    def _with_current_settings(self, stored: Progress, inputs: dict[str, InputProgress]) -> Progress:
        """Return a copy of the stored progress with these inputs, and with this pipeline's settings."""
        saved = msgspec.structs.replace(
            stored,
            partitions=self.partitions,
            inputs=inputs,
            feeds_table=self._work.feeds_table,
            sink=self._work.sink,
            key_functions=self._key_functions,
        )
        if self._work.config.state is not None:
            if self._work.regrouped:
                saved.partitioner = self._work.producer_config().partitioner
            saved.has_event_time = self._work.config.event_time is not None
            saved.has_window_serde = self.operator.has_window_serde
        return saved

    def _remember_previous_version(
        self, saved: Progress, stored: Progress, identity: str | None, *, has_record: bool
    ) -> None:
        """Set ``saved.former`` if the pipeline's settings have changed, or clear it if they have changed
        back.

        Args:
            identity: the identity of the operator that the state now belongs to.
            has_record: whether the partition has a progress record.
        """
        owner = msgspec.structs.replace(saved.owner, identity=identity)

        # State from release 1.1 does not record which operator (function, window or join) wrote it. Assume
        # that it was the current one, so that a later change of operator can be detected.
        before = stored.owner
        if has_record and before.identity is None:
            before = msgspec.structs.replace(before, identity=self._identity)

        if owner == saved.former:
            saved.former = msgspec.UNSET
        elif saved.former is msgspec.UNSET and owner != before:
            saved.former = before

    def _adapt_to_pipeline(self, written: Progress, store: Store) -> Progress:
        """Check a stored progress record against this pipeline, and return the progress to resume from. Raise
        StateMismatch if they are incompatible.
        """
        stored = self._after_reshaping(written)
        try:
            self._check_owner(stored, store)
        except StateMismatch:
            if stored.former is msgspec.UNSET:
                raise
            stored = stored.returned_to(stored.former)
            self._check_owner(stored, store)
        return stored

    def _after_reshaping(self, stored: Progress) -> Progress:
        """Adapt stored progress to a pipeline in which a ``regroup`` has been added or removed.

        The positions in source topics that the stage no longer reads are dropped. If keyed state was built
        from the old sources, the positions are kept.
        """
        gone = self._inputs_gone(stored)
        if gone and stored.former is not msgspec.UNSET:
            stored = stored.returned_to(stored.former)
        if not gone or (stored.inputs and stored.identity != NO_STATE):
            return stored

        # The stage's sources have changed. Reset its watermark, or the records of the new sources would count
        # as late.
        inputs = {name: progress for name, progress in stored.inputs.items() if name not in gone}
        return msgspec.structs.replace(
            stored,
            inputs=inputs,
            watermark=FOREVER if stored.is_drained else NEVER,
            promised=msgspec.UNSET,
            first_partitions=msgspec.UNSET,
        )

    def _inputs_gone(self, stored: Progress) -> set[str]:
        """Return the topics in which ``stored`` has a position, but which the stage no longer reads."""
        ids = {topic.name: topic.topic_id.hex() for topic in self.sources}

        def is_gone(name: str, progress: InputProgress) -> bool:
            if pipeline_of(name):  # An internal topic may also have been recreated under the same name.
                return progress.topic_id != ids.get(name)
            return bool(self._work.stages) and name not in ids

        return {name for name, progress in stored.inputs.items() if is_gone(name, progress)}

    def _check_owner(self, stored: Progress, store: Store) -> None:
        """Raise StateMismatch if the state belongs to other sources, or to another window or join."""
        identity = self._identity
        if not stored.inputs.keys() <= set(self._work.source) and stored.identity != NO_STATE:
            raise self.advice.foreign(f"the sources {list(stored.inputs)}", f"{list(self._work.source)}")

        if stored.identity is None:  # release 1.1 has written the state
            sample = map(value_of, islice(store.entries.values(), _SAMPLED_ENTRIES))
            if not all(self.operator.adopts(value or b"") for value in sample):
                raise self.advice.foreign("another function", identity)
        elif (old := window_in(stored.identity)) and (new := window_in(identity)):
            if old != new:
                raise self.advice.foreign(old, new)
        elif stored.identity not in (identity, NO_STATE):
            # A function that no longer has state may ignore the state that it had.
            has_dropped_state = stored.identity == FUNCTION and identity == NO_STATE
            if not has_dropped_state:
                raise self.advice.foreign(_with_article(stored.identity), _with_article(identity))

    async def _check_timers(self, stored: Progress, store: Store) -> None:
        """Raise StateMismatch if a setting has changed that may only change while the group has no timers."""
        if (error := self._changed_setting_error(stored)) is None:
            return
        if store.first_timer(FOREVER) is not None:
            raise error
        # If this partition adopted the new setting while another one rejects it, the group could end up with
        # timers of both kinds, and then run with neither setting.
        if not self._has_checked_all_timers:
            for index in range(self.partitions):
                other = await self.last_progress(index)
                if other is not None and other.has_timers and (error := self._changed_setting_error(other)):
                    raise error
            self._has_checked_all_timers = True

    def _changed_setting_error(self, stored: Progress) -> StateMismatch | None:
        """Return the error to raise if this state has timers, or None if they would keep their meaning."""
        config = self._work.config
        if config.state is None:  # the function ignores timers
            return None
        if stored.has_event_time not in (None, config.event_time is not None):
            return self.advice.other_clock(had_event_time=bool(stored.has_event_time))
        if stored.has_window_serde not in (None, self.operator.has_window_serde):
            return self.advice.other_serde(had_serde=bool(stored.has_window_serde))
        return None

    def _warn_of_no_state(self, offsets: list[tuple[PartitionView, int]]) -> None:
        """Warn once that the state is empty although the group has already read up to these offsets."""
        if offsets and self._work.config.state is not None and not self._has_warned_of_no_state:
            self._has_warned_of_no_state = True
            view, offset = offsets[0]
            log.warning(
                "group %s: %s holds no state, but the group is at offset %d of %s[%d], so the results will "
                "not include earlier records. Unless you have rewound the pipeline on purpose, its state was "
                "deleted: to rebuild it, stop all workers and run %s; %s",
                self._work.group,
                self.name,
                offset,
                view.topic,
                view.index,
                shell_command(
                    "raftlog groups rewind", self._work.pipeline, to="earliest", cluster=self._cluster.name
                ),
                REPLAY_EFFECTS,
            )

    async def _end_of(self, index: int) -> int:
        """Return the high watermark. The last stable offset would stop at a stalled transaction."""
        finder = OffsetFinder(self._cluster, READ_UNCOMMITTED)
        return await finder.find(self._view.partitions[index], OFFSET_LATEST)

    async def _read(self, index: int, end: int) -> tuple[Store, Record | None]:
        """Return the entries and the progress record that were committed below ``end``."""
        while True:
            try:
                return await self._read_once(index, end)
            except MissedTombstones as missed:
                # Compaction removed tombstones while the state topic was being read. Read it again from the
                # start, or state entries that were deleted would come back, along with their timers.
                log.warning("group %s: loading the state again, because %s", self._work.group, missed)

    async def _read_once(self, index: int, end: int) -> tuple[Store, Record | None]:
        """Read a state partition up to ``end``, and return its entries and its last progress record."""
        place = TopicPartition(self.name, index)
        store = Store(is_ordered=self.operator.is_ordered)
        progress = None
        load = store.load
        repaired = self.operator.repaired

        async with aclosing(read_batches(self._cluster, place, None, end, needs_tombstones=True)) as batches:
            async for records in batches:
                for record in records:
                    key = record.key or b""
                    entry = record.value
                    if key == PROGRESS_KEY:
                        progress = record
                    elif key[:1] != KEY_PREFIX:
                        raise self.advice.start_over(
                            f"{self.name!r} holds a record with the foreign key {key!r}"
                        )
                    elif entry and entry[:1] == b" ":  # The entry has no timer.
                        # Release 1.1 could leave a window without its timer, which the operator restores
                        # here.
                        load(key, repaired(entry))
                    else:
                        load(key, entry or None)
                await asyncio.sleep(0)  # buffered records need no wait, and heartbeats must still be sent
        return store, progress

    async def last_progress(self, index: int) -> Progress | None:
        """Return the newest readable progress of a partition, without loading its state."""
        record = await last_progress_record(self._cluster, READ_COMMITTED, self._view.partitions[index])
        return None if record is None else self._decode_progress(record.value)

    def _decode_progress(self, data: bytes | None) -> Progress:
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

    async def _resume(
        self, view: PartitionView, committed: int | None, stored: InputProgress | None
    ) -> InputProgress:
        """Choose where to continue in a source partition, so that the state receives no record twice.

        ``committed`` is the group's offset, and ``stored`` is the position that the state has recorded.
        Either is None if it does not exist.
        """
        group = self._work.group
        if stored is None and self.is_table(view.topic):
            return await self._start_of_table(view)
        if stored is None:
            start = await self._start_of(view) if committed is None else committed
            return InputProgress(view.topic_id.hex(), start)

        if stored.topic_id != view.topic_id.hex():
            raise self.advice.recreated(view.topic)
        if committed is None or committed == stored.offset:
            return stored

        where = f"{view.topic}[{view.index}]"
        if committed < stored.offset:
            raise self.advice.offsets_behind(TopicPartition(view.topic, view.index), committed, stored.offset)
        log.warning(
            "group %s: the offset of %s was moved from %d to %d, so the state misses the records in between",
            group,
            where,
            stored.offset,
            committed,
        )
        return msgspec.structs.replace(stored, offset=committed)

    def is_table(self, topic: str) -> bool:
        """Return whether a source is the table of a join, in this stage or in a later one."""
        index = self.operator.table_input
        return self._work.feeds_table or (index is not None and topic == self._work.source[index])

    async def _start_of_table(self, view: PartitionView) -> InputProgress:
        """Return the position at which to start reading a join's table when there is no stored state.

        This is always the partition's first record, even if the group has committed a later offset.
        """
        finder = OffsetFinder(self._cluster, READ_UNCOMMITTED)
        start = await finder.find(view, OFFSET_EARLIEST)
        self.first_offsets[TopicPartition(view.topic, view.index)] = start
        progress = InputProgress(view.topic_id.hex(), start)
        if view.topic in self._work.regrouped:
            # The table is read from the internal topic of a ``regroup`` stage. If that topic no longer starts
            # at offset 0, some rows have been deleted from it, and the table cannot be loaded in full.
            if start > 0:
                raise self.advice.start_over(f"it lacks the rows that {view.topic!r} has already delivered")
        elif self.operator.table_input is not None or self._work.config.state is None:
            end = await finder.find(view, OFFSET_LATEST)
            progress.load_until = end if end > start else 0
        return progress

    async def _start_of(self, view: PartitionView) -> int:
        if view.topic in self._work.regrouped:
            return await OffsetFinder(self._cluster).find(view, OFFSET_EARLIEST)
        settings = {**self._work.config.consumer, "group": self._work.group}
        reset = RESETS[ConsumerConfig(**settings).auto_offset_reset]
        if reset is None:
            raise OffsetOutOfRange(f"the group has no offset for {view}, and auto_offset_reset is 'none'")
        start = await OffsetFinder(self._cluster).find(view, reset)
        if reset == OFFSET_EARLIEST:
            self.first_offsets[TopicPartition(view.topic, view.index)] = start
        return start


async def last_progress_record(cluster: ClusterClient, isolation: int, view: PartitionView) -> Record | None:
    """Return the last progress record of a partition, or None if it has none.

    With READ_UNCOMMITTED as ``isolation``, wait for the open transactions. Otherwise search only below them.
    """
    finder = OffsetFinder(cluster, isolation)
    place = TopicPartition(view.topic, view.index)
    first = await finder.find(view, OFFSET_EARLIEST)
    end = await finder.find(view, OFFSET_LATEST)
    progress_record = None
    count = _TAIL_OFFSETS

    # Search backwards in growing ranges, because aborted transactions may follow the record.
    while progress_record is None and end > first:
        start = max(first, end - count)
        async with aclosing(read_batches(cluster, place, start, end)) as batches:
            async for records in batches:
                for record in records:
                    if record.key == PROGRESS_KEY:
                        progress_record = record
        end = start
        count = count * _TAIL_OFFSETS
    return progress_record


async def progress_by_partition(
    cluster: ClusterClient, group: str, isolation: int = READ_UNCOMMITTED
) -> dict[int, Progress]:
    """Return the progress of each partition of a group's state. See :func:`last_progress_record`."""
    name = state_topic_of(group)
    by_partition = {}
    if await is_listed(cluster, name):
        for view in (await cluster.topic(name, timeout=LOOKUP_TIMEOUT_S)).partitions:
            record = await last_progress_record(cluster, isolation, view)
            # Skip a partition without a valid progress record. It is either unused, or damaged, which the
            # worker reports when it loads the state.
            with suppress(msgspec.DecodeError):
                by_partition[view.index] = msgspec.json.decode(
                    (record and record.value) or b"", type=Progress
                )
    return by_partition


async def stored_progress(
    cluster: ClusterClient, group: str, isolation: int = READ_UNCOMMITTED
) -> list[Progress]:
    """Return the progress records of :func:`progress_by_partition`, without their partitions."""
    return list((await progress_by_partition(cluster, group, isolation)).values())


async def stored_watermarks(cluster: ClusterClient, group: str) -> dict[int, int]:
    """Return the watermark that each partition of a group's state has committed."""
    progress = await progress_by_partition(cluster, group)
    return {index: stored.watermark for index, stored in progress.items()}


async def stored_partitioner(cluster: ClusterClient, group: str) -> str | None:
    """Return the partitioner that a group's state names, without waiting for open transactions."""
    stored = await stored_progress(cluster, group, READ_COMMITTED)
    return next((progress.partitioner for progress in stored if progress.partitioner), None)


async def sources_of_state(cluster: ClusterClient, group: str) -> set[str]:
    """Return the topics that a group's keyed state was built from, ignoring any version of the program that
    never processed a record successfully.
    """
    owners = [
        progress.owner if progress.former is msgspec.UNSET else progress.former
        for progress in await stored_progress(cluster, group)
    ]
    return {name for owner in owners if owner.identity != NO_STATE for name in owner.sources}


async def read_batches(
    cluster: ClusterClient,
    place: TopicPartition,
    start: int | None,
    end: int,
    *,
    needs_tombstones: bool = False,
) -> AsyncGenerator[list[Record]]:
    """Yield the committed records of a partition from ``start``, or from its beginning, up to ``end``.

    Raises:
        MissedTombstones: ``needs_tombstones`` is set, and compaction has removed tombstones before they were
            read.
    """
    config = ConsumerConfig(assign=(place,), auto_offset_reset="earliest")
    async with Consumer[bytes](cluster, (), config) as consumer:
        consumer._core.poll_stop_offsets = {place: end}
        consumer._core.tombstones.is_enabled = needs_tombstones
        consumer._core.on_missed_tombstones = raise_missed
        if start is not None:
            await consumer.seek(place, start)
        while await consumer.position(place) < end:
            yield await consumer.poll(_LOAD_POLL_S, _LOAD_RECORDS)


def _guess_event_time(stored: Progress, store: Store, written_ms: int, work: Work) -> bool | None:
    """Return whether the timers of release 1.1, which did not record it, follow event time, or None."""
    if store.first_timer(FOREVER) is None:
        return None
    if all(progress.watermark == NEVER and progress.upstream is None for progress in stored.inputs.values()):
        time = work.config.event_time
        # A later stage has no watermarks either, until the previous stage has sent some.
        return None if time is not None and time.lateness_ms is None else False
    # The watermarks may be from an earlier deployment, but the wall clock would have fired overdue timers.
    return True if store.first_timer(written_ms - _OVERDUE_MS) else None


def _with_article(identity: str) -> str:
    """Return an operator's identity for a message. An identity with arguments needs no article."""
    return identity if "(" in identity else f"a {identity}"


def _bytes_max(topic: TopicView) -> int:
    return int(topic.config.get("max_message_bytes", DEFAULT_MESSAGE_BYTES_MAX))
