"""Loads the state of a partition, and chooses where to continue in its sources.

A stalled former owner may still have a transaction open, so the order in :meth:`StateLoader.load` matters.
"""

import asyncio
import logging
from collections.abc import Mapping
from contextlib import aclosing
from typing import Final

import msgspec

from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.metadata_cache import PartitionView
from raftlog.client.consumer.group_membership import Membership
from raftlog.client.consumer.missed_tombstones import MissedTombstones
from raftlog.client.consumer.offsets import RESETS, OffsetFinder
from raftlog.client.work.work import Work
from raftlog.config import ConsumerConfig
from raftlog.errors import OffsetOutOfRange
from raftlog.model.state_records import REPLAY_EFFECTS
from raftlog.model.stateful import FOREVER, NEVER
from raftlog.net.rpc_groups import GroupOffset
from raftlog.net.rpc_records import OFFSET_EARLIEST, OFFSET_LATEST, READ_UNCOMMITTED
from raftlog.processing.engine.function import FUNCTION
from raftlog.processing.event_time.partition import PartitionState
from raftlog.processing.stateful_stage.progress_records import read_batches
from raftlog.processing.stateful_stage.topic import StateTopic
from raftlog.processing.stored_state.layout import (
    BLOCKS_FORMAT,
    KEY_PREFIX,
    PROGRESS_KEY,
    InputProgress,
    Progress,
)
from raftlog.processing.stored_state.rewind_marker import check_rewind_finished
from raftlog.processing.stored_state.store import Store
from raftlog.record.types import Record, TopicPartition
from raftlog.util.commands import shell_command

log = logging.getLogger("raftlog.client")

_OVERDUE_MS: Final = 60_000


class StateLoader:
    """Loads partitions of a state topic that is open."""

    def __init__(self, cluster: ClusterClient, work: Work, topic: StateTopic) -> None:
        self._cluster = cluster
        self._work = work
        self._topic = topic
        self._migration = topic.migration
        self.first_offsets: dict[TopicPartition, int] = {}
        """The start of each input in which this worker has begun at the first record, without progress."""
        self._has_warned_of_no_state = False
        self._has_checked_all_timers = False
        self._logged_changes: set[str] = set()

    async def load(self, index: int, member: Membership) -> PartitionState:
        """Load the state of a partition that the group has just assigned to this member.

        Raises:
            StateMismatch: the state does not fit the source or the group's offsets.
            CorruptBatch: the state topic is damaged.
        """
        views = [topic.partitions[index] for topic in self._topic.sources]
        # This waits for every transaction that can still commit, so the end must be looked up afterwards.
        committed = await member.committed(views)
        end = await self._end_of(index)
        check_rewind_finished(committed.values(), self._work.pipeline, self._cluster.name)

        store, record = await self._read(index, end)
        has_progress = record is not None and record.value is not None
        written = self._progress_in(record, store)

        # ``written`` is the progress record as it was read. ``stored`` is that record adapted to this
        # pipeline.
        stored = self._migration.adapt_to_pipeline(written, store)
        await self._check_timers(stored, store)
        self._log_changes(written)

        inputs = await self._resume_inputs(views, committed, stored)
        if not has_progress:
            # If the group has already read records, their state may have been deleted.
            self._warn_of_no_state(self._offsets_read_in_streams(committed))

        saved = self._migration.with_current_settings(stored, inputs, self._topic.partitions)
        # Shared entries replace those of an earlier format only in the partition's first step. Until then,
        # the state keeps its format, and the *identity* of the operator that wrote it.
        needs_upgrade = (
            bool(store.entries) and stored.version < BLOCKS_FORMAT <= self._topic.operator.newest_format
        )
        identity = stored.identity if needs_upgrade else self._migration.identity
        if not needs_upgrade:
            saved.version = max(stored.version, self._topic.operator.newest_format)
        # If the pipeline has changed, remember the previous owner of the state, so that it can return after a
        # failed deploy.
        self._migration.remember_previous_version(saved, stored, identity, has_record=has_progress)

        state = PartitionState(index, self._work, self._topic.operator, store=store, saved=saved)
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
        streams = [view for view in committed if view.topic not in self._topic.tables]
        return [(view, at) for view in streams if (at := committed[view].offset) > 0]

    def _progress_in(self, record: Record | None, store: Store) -> Progress:
        """Decode a partition's last progress record, and raise if its state was left half moved."""
        written = self._topic.decode_progress(None if record is None else record.value)
        if written.growth is not msgspec.UNSET and not written.growth.is_finished:
            # The marker from which a worker would finish the move was stored with the group's offsets.
            raise self._topic.advice.start_over(
                "the group's offsets were changed while its state was being moved"
            )
        # Release 1.1 stored neither the operator's identity nor whether the timers follow event time.
        if record is not None and written.identity is None and self._migration.identity == FUNCTION:
            written.has_event_time = _guess_event_time(written, store, record.timestamp_ms, self._work)
        return written

    def _log_changes(self, written: Progress) -> None:
        """Warn of each change to the program once, although many partitions may show it."""
        for change in self._migration.changes_since(written):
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

    async def _check_timers(self, stored: Progress, store: Store) -> None:
        """Raise StateMismatch if a setting has changed that may only change while the group has no timers."""
        if (error := self._migration.changed_setting_error(stored)) is None:
            return
        if store.first_timer(FOREVER) is not None:
            raise error
        # If this partition adopted the new setting while another one rejects it, the group could end up with
        # timers of both kinds, and then run with neither setting.
        if not self._has_checked_all_timers:
            for index in range(self._topic.partitions):
                other = await self._topic.last_progress(index)
                if (
                    other is not None
                    and other.has_timers
                    and (error := self._migration.changed_setting_error(other))
                ):
                    raise error
            self._has_checked_all_timers = True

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
                self._topic.name,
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
        return await finder.find(self._topic.view.partitions[index], OFFSET_LATEST)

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
        place = TopicPartition(self._topic.name, index)
        store = Store(is_ordered=self._topic.operator.is_ordered)
        progress = None
        load = store.load
        repaired = self._topic.operator.repaired

        async with aclosing(read_batches(self._cluster, place, None, end, needs_tombstones=True)) as batches:
            async for records in batches:
                for record in records:
                    key = record.key or b""
                    entry = record.value
                    if key == PROGRESS_KEY:
                        progress = record
                    elif key[:1] != KEY_PREFIX:
                        raise self._topic.advice.start_over(
                            f"{self._topic.name!r} holds a record with the foreign key {key!r}"
                        )
                    elif entry and entry[:1] == b" ":  # The entry has no timer.
                        # Release 1.1 could leave a window without its timer, which the operator restores
                        # here.
                        load(key, repaired(entry))
                    else:
                        load(key, entry or None)
                await asyncio.sleep(0)  # buffered records need no wait, and heartbeats must still be sent
        return store, progress

    async def _resume(
        self, view: PartitionView, committed: int | None, stored: InputProgress | None
    ) -> InputProgress:
        """Choose where to continue in a source partition, so that the state receives no record twice.

        ``committed`` is the group's offset, and ``stored`` is the position that the state has recorded.
        Either is None if it does not exist.
        """
        group = self._work.group
        if stored is None and view.topic in self._topic.tables:
            return await self._start_of_table(view)
        if stored is None:
            start = await self._start_of(view) if committed is None else committed
            return InputProgress(view.topic_id.hex(), start)

        if stored.topic_id != view.topic_id.hex():
            raise self._topic.advice.recreated(view.topic)
        if committed is None or committed == stored.offset:
            return stored

        where = f"{view.topic}[{view.index}]"
        if committed < stored.offset:
            raise self._topic.advice.offsets_behind(
                TopicPartition(view.topic, view.index), committed, stored.offset
            )
        log.warning(
            "group %s: the offset of %s was moved from %d to %d, so the state misses the records in between",
            group,
            where,
            stored.offset,
            committed,
        )
        return msgspec.structs.replace(stored, offset=committed)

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
                raise self._topic.advice.start_over(
                    f"it lacks the rows that {view.topic!r} has already delivered"
                )
        elif self._topic.operator.table_input is not None or self._work.config.state is None:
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
