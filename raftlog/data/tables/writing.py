"""Writes a Dataset to a table of any format, and advances the pipeline's offsets.

The offsets stored in the table determine where the next rows must start. A Dataset that was read for the
pipeline's consumer group starts at the group's committed offsets instead. The two can differ if the program
died between the table's commit and the group's, or if the table was rolled back. The Dataset's start is then
moved to the table's offsets. The move lasts only for this write, because the next table may have different
offsets again.

A new table has no offsets, and starts where the Dataset does. This matters when one Dataset is written to
several tables:

- In a stream, the group must not advance past a batch that another table may still need. The stream therefore
  advances the group itself, when the next batch is requested.
- With ``read_topic``, there is no such signal that all writes are done. A new table therefore starts at the
  same offsets as the tables that received the same Dataset before it.
"""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

from raftlog.api.extension import (
    LOOKUP_TIMEOUT_S,
    GroupOffset,
    MissedTombstones,
    client_of,
    connect,
    keep_group,
    no_deadline,
)
from raftlog.client.admin.groups import GroupAdmin
from raftlog.data.group_tables import (
    GroupProgress,
    TableRange,
    digest_of,
    open_batches,
    read_group_tables,
    store_findings,
    tables_written_from_read,
)
from raftlog.data.missed_tombstones import TombstoneCheck
from raftlog.data.naming import ERROR
from raftlog.data.planning import find_spans
from raftlog.data.read_note import ReadNote, note_of
from raftlog.data.schema_trial import try_schema
from raftlog.data.sink import check_commit
from raftlog.data.source import TopicDatasource, sources_of
from raftlog.data.spans import Offsets, offsets_of_spans
from raftlog.data.tables.positions import Place, Positions, Step
from raftlog.data.tables.restores import RestoreCheck
from raftlog.data.unfit import dead_letter_rewound_records
from raftlog.data.write_result import WriteResult
from raftlog.errors import ConfigError, OffsetOutOfRange, RaftlogError, StaleOffsets
from raftlog.model.losses import recovery_advice
from raftlog.record.types import TopicPartition
from raftlog.util.commands import shell_command

if TYPE_CHECKING:
    import ray.data

    from raftlog.api.extension import Log
    from raftlog.data.sink import Commit
    from raftlog.data.tables.accepting import Risk

logger = logging.getLogger("raftlog.data")

W = TypeVar("W")


@dataclass(frozen=True, slots=True)
class Unmade:
    """The result of a write that could not create its table, because the Dataset had no values from which to
    derive a schema.
    """

    has_rows: bool
    """True if the Dataset had rows, all of which were entirely null."""


class Target(Protocol[W]):
    """A table that a Dataset can be written to. Its ``str()`` names it in messages and in the groups' offset
    metadata.
    """

    result: WriteResult
    """What :meth:`write` has found in the rows."""
    upserts: bool
    accepted: frozenset[Risk]

    def positions(self, step: Step) -> Positions:
        """Return the offsets up to which the table already contains a consumer group's input. ``step``
        describes the pending write, and names the group.
        """

    def write(self, ds: ray.data.Dataset, step: Step | None) -> W:
        """Run a Dataset, and write its rows to files that are not committed yet. ``step`` is the one that
        :meth:`append` will get.
        """

    def append(self, written: W, step: Step | None) -> None:
        """Commit the written files together with the offsets at which their rows end.

        ``step`` holds the rows' offset ranges, which must start at the table's stored offsets.

        Raises:
            StaleOffsets: The table's offsets differ from where the rows start.
        """


@no_deadline()
def write_table(
    ds: ray.data.Dataset, target: Target[Any], commit: Commit | None, log: Log | None
) -> WriteResult:
    """Write a Dataset to a table, and advance the offsets of the group in ``commit``.

    Raises:
        StaleOffsets: The Dataset does not start at the table's offsets. Nothing was written.
        OffsetOutOfRange: The topic no longer has the records or tombstones that the table needs next.
        ConfigError: The table is new, and would lack records that the group has passed.
        Also the errors of :meth:`Target.append` and of the Dataset.
    """
    sources = sources_of(ds)
    # The write changes the sources' start offsets and types to suit this table. They are reset afterwards.
    with _restoring_sources(sources):
        if commit is None:
            target.append(target.write(ds, None), None)
            result = replace(target.result, uncommitted_group=note_of(ds).group)
        else:
            log = log or connect.connect()
            group, offsets = check_commit(commit, ds)
            write = _Write(log, target, group, offsets, sources=sources, note=note_of(ds))
            write.run(ds)
            result = replace(target.result, skipped=write.skipped, already_written=write.already_written)

    if count := result.unfit_records:
        logger.warning(
            "%d records do not fit the schema, and went to %s with null fields. Column %s has the reason",
            count,
            target,
            ERROR,
        )
    # The result also counts the unfit records that a stream has left out of this batch as dead letters. They
    # never reached the table, so the warning above omits them.
    return replace(result, unfit_records=count + note_of(ds).dead_letters)


@contextlib.contextmanager
def _restoring_sources(sources: Sequence[TopicDatasource]) -> Iterator[None]:
    """Restore the sources' start offsets and column types when the ``with`` block ends.

    A write changes both to suit its table, and the next write may go to a different table.
    """
    states = [dict(vars(source)) for source in sources]
    try:
        yield
    finally:
        for source, state in zip(sources, states, strict=True):
            vars(source).update(state)


class _Write:
    """One write of a Dataset to a table, on behalf of a pipeline's consumer group.

    Args:
        offsets: The offsets that the Dataset was created with, before its start is adjusted to the table's
            offsets.
        sources: The topic sources that the Dataset reads.
        note: The description of the Dataset's read.

    Attributes:
        skipped, already_written: As in :class:`~raftlog.data.write_result.WriteResult`.
    """

    def __init__(
        self,
        log: Log,
        target: Target[Any],
        group: str,
        offsets: Offsets,
        sources: Sequence[TopicDatasource],
        note: ReadNote,
    ) -> None:
        """Read the offsets of the table and of the group, and work out where this write must begin.

        Three sets of offsets meet here: those that the Dataset reads (``_dataset_offsets``), those that the
        group has committed (``_group_progress``), and those that the table stores (``_table_offsets``). They
        can differ, for example after a crash between the two commits. The table's offsets take precedence,
        and ``_required_starts`` is the outcome.
        """
        # ``offsets`` maps each partition to its end. Ignore the starts of partitions that have no end.
        offsets.starts = {name: start for name, start in offsets.starts.items() if name in offsets}
        self._log = log
        self._target = target
        self._group = group
        self._dataset_offsets = offsets
        self._table_digest = digest_of(str(target))
        # A source that was read for this group can be moved to start at the table's offsets instead.
        self._movable_sources = [
            source
            for source in sources
            if source.group == group and source.offsets.items() <= offsets.items()
        ]
        _add_missing_topic_ids(log, offsets)

        # If the Dataset is a stream's current micro-batch, the stream must learn how far this table has got.
        self._stream_batches = open_batches(group, offsets)
        self._starts_at_group_offsets = bool(
            self._movable_sources or self._stream_batches or note.group == group
        )
        """True if the Dataset starts at the group's committed offsets, rather than at an explicit
        ``start``.
        """
        # Outside a stream, these are the start offsets of the other tables that have received the same
        # Dataset.
        self._sibling_table_starts = (
            tables_written_from_read(group, note.id)
            if self._starts_at_group_offsets and not self._stream_batches
            else {}
        )

        self._group_progress = read_group_tables(log, group, list(offsets))
        # This call sets ``_table_offsets`` and ``_required_starts``, which the steps below use.
        self._find_required_starts()

        self._tombstones = TombstoneCheck(log)
        self._watch_needed_tombstones()

        self._findings: dict[str, bool] = {}
        self.skipped: dict[TopicPartition, range] = {}
        self._offsets_before_skip = self._skip_removed_records()
        self.already_written = {
            name: range(offsets.starts[name], position)
            for name, position in self._table_offsets.items()
            if offsets.starts.get(name, position) < position
        }

    def _watch_needed_tombstones(self) -> None:
        """Tell the tombstone check from which offsets the group's progress says that this table needs
        them.
        """
        for name, progress in self._group_progress.items():
            if (known := progress.tables.get(self._table_digest)) is not None and known.needs_tombstones_from:
                self._tombstones.watch.set_needed_from(*self._key(name), known.needs_tombstones_from)

    def _find_required_starts(self) -> None:
        """Read the table's offsets, correct them for restores, and decide where this write must begin."""
        offsets = self._dataset_offsets
        target = self._target
        written = self._written_positions()
        stored = target.positions(
            replace(self._step_of(offsets), written=frozenset(map(self._place, written)))
        )
        stored_offsets = stored.offsets
        self._is_renewal_due = stored.is_renewal_due
        self._table_offsets = {
            name: stored_offsets[place] for name in offsets if (place := self._place(name)) in stored_offsets
        }

        # A restore of the cluster or of a topic may have invalidated the offsets stored in the table. Check
        # the offsets before committing anything, or an invalid offset would be copied to the consumer group.
        restores = RestoreCheck(self._log, str(target), self._group, self._group_progress)
        replacements = restores.replace_abandoned(self._table_offsets)
        self._abandoned_offsets = {self._place(name): self._table_offsets[name] for name in replacements}
        # A restored topic has a new id, so the table has no offset for it yet. For such partitions, translate
        # the offsets that the table stores under the topic's former ids.
        lacking = offsets.keys() - self._table_offsets.keys()
        self._translated_offsets = restores.translate_former(lacking, target.positions)
        self._table_offsets |= replacements | self._translated_offsets
        if stored.may_have_expired and (lost := written.keys() - self._table_offsets.keys()):
            raise self._expired_offsets_error({name: written[name] for name in sorted(lost)})

        # Where the table has no offset, it starts where the group's metadata says that its first write
        # started. If neither is known for any partition, it follows the other tables.
        known_starts = self._first_write_offsets() | self._table_offsets
        self._is_new_table = not known_starts
        self._required_starts = known_starts or self._starts_from_siblings()
        """For each partition, the offset of the next record that the table needs. Partitions for which it is
        unknown are omitted.
        """

    def _written_positions(self) -> dict[TopicPartition, int]:
        """Return how far the group has written this table, for each partition of which it has written
        records.
        """
        extents = {name: known.tables.get(self._table_digest) for name, known in self._group_progress.items()}
        return {
            name: extent.position
            for name, extent in extents.items()
            if extent and extent.position > extent.origin
        }

    def _expired_offsets_error(self, positions: Mapping[TopicPartition, int]) -> ConfigError:
        name, position = next(iter(positions.items()))
        reset = shell_command(
            "raftlog groups reset",
            self._group,
            name.topic,
            partition=name.partition,
            to=position,
            create=True,
            cluster=self._log.name,
        )
        known = ", ".join(f"{place.topic}[{place.partition}] {at}" for place, at in positions.items())
        return ConfigError(
            f"cannot determine where to resume: group {self._group!r} has written to {self._target}, but the "
            "table's offsets have expired, because of its property delta.setTransactionRetentionDuration. "
            f"The group has last noted these offsets for the table: {known}",
            hint="if the program died during a write, the table may have one batch more than that. Check its "
            f"newest rows, and then reset the group in each of these partitions, as in {reset}",
        )

    def run(self, ds: ray.data.Dataset) -> None:
        """Write the Dataset from the offsets that the table needs, and then update the consumer group's
        offsets. See :func:`write_table`.
        """

        dataset_offsets = self._dataset_offsets
        required_starts = self._required_starts
        self._warn_of_ignored_reset()
        self._check_late_start()
        # ``_stream_batches`` is not empty if the Dataset is a stream's micro-batch. The table may be past
        # that batch already.
        if self._stream_batches and self._has_nothing_for_table():
            self._report_to_streams(required_starts)
            return

        offsets = self._move_start_to_table_offsets()
        step = self._step_of(offsets)
        self._check_starts_at_table_offsets(step)

        # Where the write skips deleted records, or replaces offsets that a restore has invalidated, the table
        # still stores the old offsets. The commit compares the starts with those, so it must expect them.
        step = replace(step, starts={**step.starts, **self._offsets_before_skip, **self._abandoned_offsets})
        if step.starts != step.ends or self._is_renewal_due:
            self._write_rows(ds, step, offsets)

        self._report_to_streams(offsets)
        # This dict is shared by this process's writes of the same Dataset. Record where this table started,
        # so that a new table that gets the Dataset next starts there too.
        self._sibling_table_starts[self._table_digest] = dataset_offsets.starts | self._first_write_offsets()

        # In a stream, another table may still need this batch. The stream then advances the group itself.
        may_need_batch_again = bool(self._stream_batches) and not self._is_only_table()
        self._commit_group(dataset_offsets.starts if may_need_batch_again else offsets, offsets)

    def _check_starts_at_table_offsets(self, step: Step) -> None:
        """Raise StaleOffsets, after correcting the group's offsets, unless the rows start where the table
        needs.
        """
        dataset_offsets = self._dataset_offsets
        required = self._required_starts
        try:
            step.check(Positions({self._place(name): at for name, at in required.items()}), str(self._target))
        except StaleOffsets as stale:
            # The consumer group's offsets differ from those stored in the table. Correct the group's offsets,
            # or the pipeline would fail in the same way when it is run again.
            # In a stream (``_stream_batches``), another table may still need this batch, so the group is
            # never moved forward.
            behind = {name: min(at, dataset_offsets.starts.get(name, at)) for name, at in required.items()}
            self._report_to_streams(required)
            self._commit_group(behind if self._stream_batches else required, required)

            # A Dataset that was read for the group, but has no source that could be moved, was materialized.
            # If the group has other tables too, add a hint that says how to recover.
            is_materialized = self._starts_at_group_offsets and not (
                self._movable_sources or self._stream_batches
            )
            if not (is_materialized and self._other_tables()):
                raise
            raise StaleOffsets(
                stale.message,
                hint="the tables of this group are at different offsets, and a materialized Dataset "
                "cannot be moved: run the pipeline once without materialize(), so that each table "
                "resumes from its own offsets",
            ) from None

    def _write_rows(self, ds: ray.data.Dataset, step: Step, offsets: Offsets) -> None:
        """Run the Dataset, and commit its rows to the table together with their offsets."""
        given = self._dataset_offsets
        missed = self._tombstones.before_read(offsets, resumed=self._table_offsets)
        self._check_missed_tombstones(missed)
        written = self._target.write(ds, step)
        missed += self._tombstones.after_read()
        self._check_missed_tombstones(missed)
        self._report_missed_tombstones(missed)

        # Store any warnings about the written rows before committing the rows to the table. If the
        # process crashed right after the commit, the rows would not be processed again, and unstored
        # warnings would be lost.
        self._findings = store_findings(self._log, self._group, self._result_for_health())
        if self._stream_batches and given.starts.keys() - self._group_progress.keys():
            # Commit the start offsets first. Otherwise, after a crash, the next run might resolve
            # "latest" to a later offset.
            self._commit_group(given.starts, offsets.starts)

        self._target.append(written, step)
        self._translated_offsets = {}
        self._abandoned_offsets = {}
        # The Dataset had no rows, so no table was created. A table that is created later can start after
        # these offsets without missing anything.
        if written == Unmade(has_rows=False):
            self._required_starts = dict(offsets)

    def _result_for_health(self) -> WriteResult:
        """Return the write's result without the accepted findings that may recur in every batch."""
        result = replace(self._target.result, unmatched_keys=0, possibly_erased={})
        return replace(result, sibling_values={}) if "siblings" in self._target.accepted else result

    # -- where to begin --------------------------------------------------------------------------------------

    def _first_write_offsets(self) -> dict[TopicPartition, int]:
        """Return the offsets at which the first write to this table started, as recorded in the group's
        offset metadata.

        A partition is omitted if the user gave an explicit start that differs from the group's committed
        offset.
        """
        return {
            name: progress.tables[self._table_digest].origin
            for name, progress in self._group_progress.items()
            if self._table_digest in progress.tables
            and (self._starts_at_group_offsets or self._dataset_offsets.starts.get(name) == progress.offset)
        }

    def _starts_from_siblings(self) -> dict[TopicPartition, int]:
        """Return the start offsets for a new table, when the same Dataset has just been written to other
        tables.

        The new table starts where those sibling tables started, because the program may have died after their
        commits but before this one.

        The group may also have written to older tables that did not receive this Dataset, as with one table
        per day. The new table may be their successor, so it starts after the records that they contain.
        """
        if not self._sibling_table_starts:
            return {}

        starts = {}
        for name, start in self._dataset_offsets.starts.items():
            tables = self._group_progress.get(name, GroupProgress(start)).tables
            others = [
                extent.position for table, extent in tables.items() if table not in self._sibling_table_starts
            ]
            origins = [sibling.get(name, start) for sibling in self._sibling_table_starts.values()]
            starts[name] = min(start, max(origins + others))
        return {} if starts == self._dataset_offsets.starts else starts

    def _skip_removed_records(self) -> dict[Place, int]:
        """Skip the records that the table needs next but the topic has already deleted.

        This is allowed only after the user has reset the consumer group. Return the table's stored offset for
        each partition in which records were skipped.

        Raises:
            OffsetOutOfRange: Records are missing, and the group was not reset to the earliest remaining
                offset.
        """
        starts = self._dataset_offsets.starts
        # The table needs older records than the Dataset has in these partitions. That is a problem only if
        # they are gone.
        behind = {name: at for name, at in self._required_starts.items() if at < starts.get(name, at)}
        if not behind:
            return {}
        firsts = self._log_starts(behind)

        offsets_before_skip = {}
        for name, at in behind.items():
            first = firsts[name]
            progress = self._group_progress.get(name)
            if at >= first:
                continue

            gone = f"{self._target} lacks records {at} to {first - 1} of {name.topic}[{name.partition}]"
            # A reset of the group erases the list of its tables.
            was_reset_to_first = (
                progress is not None and self._table_digest not in progress.tables and starts[name] == first
            )
            if not was_reset_to_first:
                raise self._records_gone_error(name, gone, firsts)

            logger.warning(
                "%s, which are gone. Resuming from the offsets to which group %r was reset", gone, self._group
            )
            self._required_starts[name] = first
            offsets_before_skip[self._place(name)] = at
            self.skipped[name] = range(at, first)
        return offsets_before_skip

    def _records_gone_error(
        self, name: TopicPartition, problem: str, log_starts: Mapping[TopicPartition, int]
    ) -> OffsetOutOfRange:
        reset = shell_command(
            "raftlog groups reset",
            self._group,
            name.topic,
            to="earliest",
            create=True,
            cluster=self._log.name,
        )
        return OffsetOutOfRange(
            f"cannot resume writing: {problem}, which the topic no longer has",
            start=log_starts[name],
            hint=f"{self._recovery_advice(name, log_starts)}. To skip them without "
            f"writing any record twice, run {reset} and keep using the same group",
        )

    def _recovery_advice(self, name: TopicPartition, firsts: Mapping[TopicPartition, int]) -> str:
        """Return how the table can get the deleted records of a topic, which now begins at ``firsts``."""
        if name in self._group_progress and self._table_digest in self._group_progress[name].tables:
            return recovery_advice(name.topic, self._log.name)
        # A restore of the topic finds a table's offsets through its group, whose reset has erased that link.
        # The table could then continue only if its writer may translate offsets in the archive.
        end = {place: first for place, first in firsts.items() if place.topic == name.topic}
        start = {place: min(self._required_starts.get(place, first), first) for place, first in end.items()}
        # The hint shows code to copy, so the keys must print as plain tuples.
        since = {tuple(place): offset for place, offset in start.items()}
        until = {tuple(place): offset for place, offset in end.items()}
        points = shell_command("raftlog archive points", topic=name.topic, cluster=self._log.name)
        return (
            "if the cluster has an archive, you can get the records back: find the last point before their "
            f"deletion with {points}, read them with raftlog.read_topic({name.topic!r}, archive=URL, "
            f"at=POINT, start={since}, end={until}) and your schema, write them to the table without "
            "commit=, and then skip them"
        )

    def _has_nothing_for_table(self) -> bool:
        """Return whether a stream's current micro-batch need not be written to this table.

        A batch can be skipped if it starts at different offsets than the table needs, and contains no record
        that the table lacks.
        """
        given = self._dataset_offsets
        required = self._required_starts
        if all(given.starts.get(name) == at for name, at in required.items()):
            return False
        return all(
            given.starts.get(name) == end or required.get(name, -1) >= end for name, end in given.items()
        )

    def _move_start_to_table_offsets(self) -> Offsets:
        """Move the Dataset's start to the table's stored offsets, and return the offsets that the Dataset now
        reads.

        Only a Dataset that was read for the consumer group is moved. A warning is logged if the table
        contains records that the topic has since lost.
        """
        offsets = self._dataset_offsets
        for source in self._movable_sources:
            dataset_starts = source.offsets.starts
            if starts := {
                name: at for name, at in self._required_starts.items() if dataset_starts.get(name, at) != at
            }:
                logger.info(
                    "group %r resumes from the offsets of %s instead of its own: %s",
                    self._group,
                    self._target,
                    starts,
                )
                source.begin_at(self._log, starts)

            # If the read has a schema (``declared``), fail if it fits none of the records, so that a wrong
            # schema does not consume the input. A stream has checked its own batch already, so a batch is
            # checked only if its start has moved.
            if source.declared is not None and (starts or not source.is_batch):
                _, spans, isolation = source.place
                try_schema(self._log, spans, isolation, source.declared, self._group)
            if starts:
                dead_letter_rewound_records(self._log, source, dataset_starts)
                offsets = offsets | source.offsets

            self._warn_of_lost_records(source)
        return offsets

    def _warn_of_lost_records(self, source: TopicDatasource) -> None:
        """Warn if the table has records that the source's topic has since lost."""
        for name, lost in source.lost.items():
            logger.warning(
                "%s has records %d to %d of %s[%d], which the topic no longer has after a restore or "
                "the loss of disks. The table continues after them and misses nothing. If they must not "
                "be visible, delete them from the table too",
                self._target,
                lost.start,
                lost.stop - 1,
                name.topic,
                name.partition,
            )

    def _warn_of_ignored_reset(self) -> None:
        """Warn if the group was reset to records that the table already has."""
        # Only a commit from outside the pipeline leaves the group's offset without a list of tables.
        progress = [self._group_progress.get(name) for name in self.already_written]
        if self._starts_at_group_offsets and any(
            committed is not None and not committed.tables for committed in progress
        ):
            logger.warning(
                "group %r was reset to records that %s already has, so they are not written again. To load "
                "them again, roll the table back or drop it",
                self._group,
                self._target,
            )

    def _check_late_start(self) -> None:
        """Note the records that a new table lacks: those that the topic still has before the table's start,
        and those that the group has written to other tables.

        Raises:
            ConfigError: The program has neither chosen that start nor accepted it.
        """
        starts = self._dataset_offsets.starts | self._required_starts
        if not self._is_new_table or not any(starts.values()):
            return

        firsts = self._log_starts(starts)
        passed = 0
        for name, start in starts.items():
            progress = self._group_progress.get(name)
            origins = [] if progress is None else [extent.origin for extent in progress.tables.values()]
            first = min([firsts.get(name, start), *origins])
            if first < start:
                self.skipped[name] = range(first, start)
            # The program has chosen the start if the group has no offset, if a reset has moved it away from
            # its tables, or if its other tables began there too.
            if self._starts_at_group_offsets and progress is not None and not progress.had_tables:
                passed += max(start - min(origins, default=first), 0)

        if passed and "late-start" not in self._target.accepted:
            raise ConfigError(
                f"cannot start writing to {self._target}: it would lack up to {passed} earlier records, "
                f"which group {self._group!r} has passed",
                hint="if the table already has them, or needs only later records, as with one table for each "
                "day, pass accept='late-start'. Otherwise write to it with a new group",
            )

    def _log_starts(self, partitions: Iterable[TopicPartition]) -> Mapping[TopicPartition, int]:
        """Return the earliest offsets that the topics of these partitions still have."""
        topics = sorted({name.topic for name in partitions})
        spans = find_spans(
            self._log, topics, start="earliest", end="earliest", group=None, isolation="read_uncommitted"
        )
        return offsets_of_spans(spans).starts

    def _check_missed_tombstones(self, found: Sequence[MissedTombstones]) -> None:
        if not found or "missed-tombstones" in self._target.accepted:
            return
        missed = min(found, key=lambda each: each.place)
        raise OffsetOutOfRange(
            f"{missed}, so deleted rows would stay in {self._target}",
            topic=missed.place.topic,
            partition=missed.place.partition,
            hint="load the topic into a new table with a new group, or pass accept='missed-tombstones' to "
            "keep those rows. To prevent this, raise the topic's delete_retention_ms",
        )

    def _report_missed_tombstones(self, found: Sequence[MissedTombstones]) -> None:
        ranges: dict[TopicPartition, range] = {}
        for missed in found:
            earlier = ranges.get(missed.place, missed.offsets)
            ranges[missed.place] = range(earlier.start, missed.offsets.stop)
        self._target.result = replace(self._target.result, missed_tombstones=ranges)

    # -- group offsets ---------------------------------------------------------------------------------------

    def _other_tables(self) -> set[str]:
        """Return the name hashes of the other tables that the consumer group's pipeline has written to."""
        tables = {table for progress in self._group_progress.values() for table in progress.tables}
        return tables - {self._table_digest}

    def _is_only_table(self) -> bool:
        """Return whether the stream's previous micro-batch was written only to this table."""
        known = [self._group_progress.get(name) for name in self._dataset_offsets]
        return self._required_starts == self._dataset_offsets.starts and all(
            progress is not None and progress.tables.keys() == {self._table_digest} for progress in known
        )

    def _report_to_streams(self, positions: Mapping[TopicPartition, int]) -> None:
        for batch in self._stream_batches:
            batch.offsets_by_table[self._table_digest] = {**self._dataset_offsets.starts, **positions}

    def _commit_group(
        self, offsets: Mapping[TopicPartition, int], positions: Mapping[TopicPartition, int]
    ) -> None:
        """Commit ``offsets`` for the group, and record the table's ``positions`` in the offset metadata."""
        rows = {}
        for name, offset in offsets.items():
            if self._place(name) in self._abandoned_offsets:
                # Do not commit for this partition yet. A restore has invalidated the offset stored in the
                # table, and the user has reset the group to say where to continue. A commit would overwrite
                # that choice before the table has stored a valid offset.
                continue

            progress = self._group_progress.get(name, GroupProgress(offset))
            # The origin is the offset at which the first write to this table started.
            if name not in self._table_offsets:
                origin = self._required_starts.get(name, self._dataset_offsets.starts.get(name, 0))
            else:
                origin = progress.tables.get(self._table_digest, TableRange(0, 0)).origin

            progress = progress.with_findings(self._findings, int(time.time()))
            progress = progress.with_history(
                self._table_digest, self._target.result.long_history, int(time.time())
            )
            progress = replace(progress, has_upserts=progress.has_upserts or self._target.upserts)

            extent = TableRange(origin, positions[name], self._tombstones.watch.needed_from(*self._key(name)))
            known = progress.tables.get(self._table_digest)
            if name in self._translated_offsets and known is not None and known.position == extent.position:
                # A restore of the topic has renumbered its records, but the table still stores an offset from
                # before the restore. Keep ``before_restore``, which the next run needs to translate that
                # offset.
                extent = extent._replace(before_restore=known.before_restore)
            rows[name] = progress.with_table(offset, self._table_digest, extent).to_commit()
        _try_commit_offsets(self._log, self._group, rows, self._dataset_offsets.topic_ids)

    def _step_of(self, offsets: Offsets) -> Step:
        """Describe the offset ranges of one write as a :class:`Step`, which the table checks and stores when
        it commits.
        """
        return Step(
            self._group,
            {topic_id.hex(): name for name, topic_id in offsets.topic_ids.items()},
            {self._place(name): start for name, start in offsets.starts.items() if name in offsets},
            {self._place(name): end for name, end in offsets.items()},
        )

    def _key(self, name: TopicPartition) -> tuple[bytes, int]:
        return self._dataset_offsets.topic_ids[name.topic], name.partition

    def _place(self, name: TopicPartition) -> Place:
        return Place(self._dataset_offsets.topic_ids[name.topic].hex(), name.partition)


def _add_missing_topic_ids(log: Log, offsets: Offsets) -> None:
    for name in offsets:
        if name.topic not in offsets.topic_ids:
            offsets.topic_ids[name.topic] = _topic_id(log, name.topic)


def _topic_id(log: Log, topic: str) -> bytes:
    runtime = client_of(log)
    return runtime.io.call(runtime.cluster.topic(topic, timeout=LOOKUP_TIMEOUT_S)).topic_id


def _try_commit_offsets(
    log: Log, group: str, offsets: Mapping[Any, tuple[int, str]], topic_ids: Mapping[str, bytes]
) -> None:
    """Commit the group's offsets, so that its lag is visible. A failure is only logged."""
    # Commit by topic id instead of by name, because a topic may have been deleted during the batch. The
    # offsets then apply to the deleted topic if it is restored, and never to a new topic with the same name.
    client = client_of(log)
    rows = [
        GroupOffset(topic_ids[topic], index, offset, metadata=metadata)
        for (topic, index), (offset, metadata) in offsets.items()
    ]
    try:
        client.io.call(GroupAdmin(client.cluster).commit_rows(group, rows))
        keep_group(log, group)
    except RaftlogError as error:
        logger.warning(
            "cannot commit the offsets of group %r, which lags behind its table for now: %s", group, error
        )
