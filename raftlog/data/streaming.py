"""Implements ``raftlog.stream``: an unbounded topic as a sequence of Datasets.

The only state of a stream is the committed offsets of its group. If the output of a batch was written with
``commit=(group, offsets_of(batch))``, the batch is committed exactly once. Otherwise the stream commits it
when the loop requests the next batch, provided that it has run (``batch_use.py``). That gives at-least-once
delivery to other sinks. If the loop exits, its last batch is not committed.

Tables store their own offsets, which take precedence over the group's (see ``tables/writing.py``). A table's
offsets are only checked when a batch is written to it. An idle stream whose group writes to tables therefore
yields an empty batch from time to time.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import CancelledError, Future
from dataclasses import replace
from functools import partial
from math import inf
from time import monotonic
from typing import TYPE_CHECKING, Any, Final, Literal

import ray.data

from raftlog.api.extension import ISOLATIONS, LOOKUP_TIMEOUT_S, client_of, connect, is_outage, no_deadline
from raftlog.client.work.gate import is_deployed
from raftlog.data.archive_spans import attach_archived_volumes
from raftlog.data.batch_use import BatchUse
from raftlog.data.group_tables import GroupProgress, OpenBatch, nearest_table_ahead, read_group_tables
from raftlog.data.groups import commit_offsets, committed_offsets
from raftlog.data.missed_tombstones import GroupTombstoneCheck
from raftlog.data.planning import estimate_sizes, find_spans
from raftlog.data.read_note import note_of
from raftlog.data.reading import read_span, wait_for_records
from raftlog.data.schema_trial import try_schema
from raftlog.data.sink import check_group_position
from raftlog.data.source import (
    Isolation,
    TopicDatasource,
    check_columns,
    check_isolation,
    check_ray,
    dataset_of,
)
from raftlog.data.spans import Span, Where, offsets_of_spans
from raftlog.data.stream_gate import StreamGate
from raftlog.data.stream_logs import prepare_batch, streams_in_batch
from raftlog.data.stream_runs import mark_as_batch
from raftlog.data.unfit import write_dead_letters
from raftlog.data.value_types import SchemaResolver, make_schema_resolver
from raftlog.errors import ConfigError, OffsetOutOfRange, RaftlogError, UnknownTopic

if TYPE_CHECKING:
    from raftlog.api.extension import Log
    from raftlog.data.typed import OnError, TypedValues
    from raftlog.schemas.schema_arguments import KeySchema, Schema

IDLE_S: Final = 5.0
"""How long an idle stream waits for a record before it checks for new partitions."""
POLL_S: Final = 0.25
"""The longest interval at which a stream checks whether its next batch is full."""
FIRST_BATCH_S: Final = 5.0
"""In a deployed program, the longest time that a stream waits for its first batch to fill."""
TABLE_CHECK_INTERVAL_S: Final = 60.0
"""The interval at which an idle stream yields an empty batch, so that writing it reveals any table
rollback.
"""


class DatasetStream(Iterator[ray.data.Dataset]):
    """An iterator of micro-batches, created by :func:`raftlog.stream`. Only :meth:`stop` is thread-safe."""

    def __init__(
        self,
        log: Log,
        topics: Sequence[str],
        group: str,
        start: Where,
        columns: list[str],
        isolation: Isolation,
        limits: tuple[int, int, float],
        until: Literal["end"] | None,
        options: dict[str, Any],
        typing: SchemaResolver | None = None,
    ) -> None:
        self._log = log
        self._runtime = client_of(log)
        self._topics = list(topics)
        self._group = group
        self._columns = columns
        self._isolation = isolation
        self._rows_max, self._bytes_max, self._seconds_max = limits
        self._options = options
        self._resolver = typing

        self._has_fitted = False
        """Whether the schema has fitted any record since the stream was opened."""
        self._stopped = threading.Event()
        self._waiting: Future[None] | None = None
        """While the stream is idle, a future that completes when a record arrives. :meth:`stop` cancels
        it.
        """
        self._returned: OpenBatch | None = None
        """The most recently returned batch, which is kept until the next call commits it."""
        self._use: BatchUse | None = None
        """Observes whether the program runs the most recently returned batch."""
        self._returned_at = -inf

        self._start = start
        self._until = until
        # In a program that runs under `raftlog deploy`, the gate holds the stream back until it may take over
        # from the previous version, and reports its progress.
        self._gate = StreamGate(group, topics, self.stop) if is_deployed() else None
        with no_deadline(self._stopped.is_set):
            self._find_positions()

    def _find_positions(self) -> None:
        """Find the offsets at which the stream starts, and set up the state that depends on them."""
        is_bounded = self._until == "end"
        spans = find_spans(
            self._log,
            self._topics,
            start=self._start,
            end="latest",
            group=self._group,
            isolation=self._isolation,
            is_bounded=is_bounded,
        )

        self._positions: dict[Any, int] = offsets_of_spans(spans).starts
        self._topic_ids = offsets_of_spans(spans).topic_ids
        # For each partition, this has the group's committed offset and the output tables that its metadata
        # lists.
        self._followed = read_group_tables(self._log, self._group, list(self._positions))
        self._tombstones = GroupTombstoneCheck(self._log, self._group, self._positions)
        self._ends = {span.name: span.end for span in spans} if is_bounded else None
        """The offsets at which the stream stops if ``until="end"`` was given, and otherwise None."""
        self._active_readers = self._runtime.cluster.activity.readers
        """While the stream is in this set, it prevents ``raftlog shutdown``, however long a batch takes."""

    def stop(self) -> None:
        """Stop the stream, and interrupt any wait for the next batch. The current batch is not affected.

        This method may be called from any thread. During an outage, the stream may take 30 s to stop.
        """
        self._stopped.set()
        self._active_readers.discard(self)
        waiting = self._waiting
        if waiting is not None:
            waiting.cancel()

    def __next__(self) -> ray.data.Dataset:
        with no_deadline(self._stopped.is_set):
            return self._next_past_gate()

    def _next_past_gate(self) -> ray.data.Dataset:
        if self._gate is None:
            return self._next_batch()
        try:
            if self._gate.wait(self._stopped.is_set) and self._returned_at == -inf:
                self._find_positions()  # the old version has kept committing since the stream was created
            return self._next_batch()
        except BaseException as error:  # if the program continues to iterate, the stream joins the gate again
            self._gate.end(error, is_bounded=self._until is not None)
            raise

    def _next_batch(self) -> ray.data.Dataset:
        """Commit the previous batch, wait for the next one, and return it as a Dataset. Raise StopIteration
        at the end of the stream.
        """
        # ``streams_in_batch`` has the streams whose batch is being processed. While there are any, Ray Data's
        # log messages below the warning level are suppressed.
        streams_in_batch.discard(self)
        # An active reader prevents `raftlog shutdown`.
        self._active_readers.add(self)
        self._commit_previous()

        try:
            unread = self._wait_for_batch()
        except RaftlogError as error:
            # An outage is not an error if the stream was stopped anyway.
            if not (self._stopped.is_set() and is_outage(error)):
                raise
            unread = None
        if unread is None:
            self._active_readers.discard(self)
            raise StopIteration

        typed = self._resolve_schema(unread)
        # If one of the group's output tables is ahead of the group, end the batch there, so that each table
        # has either all of the batch or none of it.
        spans = limit_spans(self._truncate_at_nearest_table(unread), self._rows_max, self._bytes_max)
        self._tombstones.before_read(offsets_of_spans(spans))
        # Until the schema has fitted a record, try it first, so that a wrong schema does not consume the
        # input.
        if typed is not None and not self._has_fitted:
            self._has_fitted = try_schema(self._log, spans, self._isolation, typed, self._group)

        streams_in_batch.add(self)
        dead_letters = 0
        if typed is not None and typed.on_error == "dead-letters":
            dead_letters = write_dead_letters(self._log, spans, self._isolation, typed, self._group)
        if self._gate is not None:
            self._report_batch(self._gate, spans, dead_letters)

        source = TopicDatasource(
            self._log.bootstrap,
            spans,
            self._columns,
            isolation=self._isolation,
            typed=typed,
            group=self._group,
        )
        # Writes of this batch report their progress to this object, and the next call commits it.
        self._returned = OpenBatch(self._group, source.offsets, self._tombstones.watch)
        self._returned_at = monotonic()

        ds = dataset_of(source, self._options)
        replace(note_of(ds), dead_letters=dead_letters).attach(ds)
        prepare_batch(ds)
        mark_as_batch(ds, source)
        self._use = BatchUse(ds, source)
        return ds

    def _resolve_schema(self, unread: Sequence[Span]) -> TypedValues | None:
        """Return how to decode the next batch, or None if the stream has no schema."""
        if self._resolver is None:
            return None
        find_all = partial(
            find_spans,
            self._log,
            list(self._topic_ids),
            start="earliest",
            end="latest",
            group=None,
            isolation=self._isolation,
        )
        # Infer types from all unread records, so that the types do not depend on where this batch ends.
        return self._resolver.of(self._log, unread, self._isolation, find_all)

    def _report_batch(self, gate: StreamGate, spans: Sequence[Span], dead_letters: int) -> None:
        """Tell the deployment how large the next batch is. Its records are read only if the gate needs
        that.
        """
        tables = (
            table for span in spans for table in read_span(self._log, span, ["offset"], self._isolation)
        )
        offsets = sum(span.end - span.start for span in spans)
        gate.note_batch(offsets, dead_letters, (table.num_rows for table in tables))

    def _commit_previous(self) -> None:
        """Commit the previous batch, unless the write of its output has already committed its offsets.

        Raises:
            StaleOffsets: Another consumer or driver is committing offsets for this group.
            ConfigError: The batch has neither run nor been committed.
        """
        batch = self._returned
        if batch is None:
            return
        if (problem := self._find_unfinished_work(batch)) is not None:
            if self._stopped.is_set():
                return  # The group's next stream gets the batch again.
            self._active_readers.discard(self)
            raise ConfigError(
                f"cannot commit the previous batch of group {self._group!r}, because {problem}",
                hint="Ray Data is lazy, so run each Dataset, for example with materialize() or a write. If "
                "the batch runs in another process, or you skip rows on purpose, call "
                f"log.commit_offsets({self._group!r}, raftlog.offsets_of(batch)) when it is done",
            )
        self._returned = self._use = None

        # If the batch was written to tables, the stream continues at the one that is furthest behind.
        self._positions = positions = batch.close()
        self._followed = committed = read_group_tables(self._log, self._group, list(positions))
        self._check_topics()
        # If the group writes to tables, each table write checks for missed tombstones instead of the stream.
        self._tombstones.has_tables = any(progress.tables for progress in committed.values())
        self._tombstones.after_read()

        if {name: progress.offset for name, progress in committed.items()} != positions:
            # If no table has received the batch, nothing of ours has moved the group's offsets, so they must
            # still be at the start of the batch.
            if not batch.offsets_by_table:
                check_group_position(self._log, self._group, batch.offsets)
            # Change only the offsets, and keep the metadata that lists the group's tables. Where there is no
            # such metadata, ``with_notes`` stores the offset from which the group must see all tombstones.
            moved = {
                name: replace(committed.get(name, GroupProgress(offset)), offset=offset).to_commit()
                for name, offset in positions.items()
            }
            commit_offsets(self._log, self._group, self._tombstones.with_notes(moved, batch.offsets))
        if self._gate is not None:
            self._gate.note_committed()

    def _find_unfinished_work(self, batch: OpenBatch) -> str | None:
        """Return why the stream must not commit a batch, or None if it has run, is empty or is committed."""
        offsets = batch.offsets
        if batch.offsets_by_table or offsets == offsets.starts:
            return None
        assert self._use is not None, "every returned batch is observed"
        if (problem := self._use.problem()) is None:
            return None

        self._check_topics()
        committed = committed_offsets(self._log, self._group, list(offsets))
        if all(committed.get(name, offsets.starts[name]) == end for name, end in offsets.items()):
            return None
        check_group_position(self._log, self._group, offsets)
        return problem

    def _check_topics(self) -> None:
        """Raise UnknownTopic if a topic was recreated or restored while the stream was open.

        The stream's offsets belong to the old topic, so continuing would skip or repeat records.
        """
        cluster = self._runtime.cluster
        call = self._runtime.io.call
        for name, topic_id in self._topic_ids.items():
            if call(cluster.topic(name, timeout=LOOKUP_TIMEOUT_S)).topic_id != topic_id:
                raise UnknownTopic(
                    f"topic {name!r} was deleted and created again, or restored, while the stream was open",
                    topic=name,
                    hint="start the program again, so that it continues at its group's offsets",
                )

    # -- the next batch --------------------------------------------------------------------------------------

    def _wait_for_batch(self) -> list[Span] | None:
        """Wait until the next batch is due, and return all unread spans. Return None at the end of the
        stream.
        """
        first_seen_at: float | None = None
        while not self._stopped.is_set():
            spans = self._unread_spans()
            rows = sum(span.end - span.start for span in spans)
            now = monotonic()
            if rows:
                first_seen_at = first_seen_at or now
                sized = self._runtime.io.call(self._with_size_estimates(spans))
                if self._is_batch_due(sized, rows, waited_s=now - first_seen_at):
                    return sized
                self._stopped.wait(min(POLL_S, self._seconds_max / 4))
            elif self._is_table_check_due(now):
                # Return an empty batch now and then, because only a write reveals that an output table was
                # rolled back.
                return spans
            elif self._ends is not None:
                return None
            else:
                self._wait_for_record(spans)

            # Under `raftlog deploy`, report the stream as idle, so that waiting does not count as a stall. It
            # is idle if there are no rows. Waiting for a batch to fill counts as idle too, but only after a
            # first batch has succeeded, because the deploy is waiting for that one.
            if self._gate is not None and (not rows or self._gate.has_succeeded):
                self._gate.note_idle()
        return None

    def _is_batch_due(self, spans: Sequence[Span], rows: int, *, waited_s: float) -> bool:
        """Return whether these unread records should become a batch now, instead of waiting for more."""
        is_full = rows >= self._rows_max or sum(span.size for span in spans) >= self._bytes_max
        # `raftlog deploy` waits until the stream has processed its first batch, so do not wait long
        # for that batch to fill.
        is_awaited = self._gate is not None and not self._gate.has_succeeded
        wait_s = min(self._seconds_max, FIRST_BATCH_S) if is_awaited else self._seconds_max
        is_bounded = self._ends is not None  # With ``until="end"``, no more records can join the batch.
        return is_full or is_bounded or waited_s >= wait_s

    def _is_table_check_due(self, now: float) -> bool:
        """Return whether to yield an empty batch now, so that the group's tables are checked for rollbacks.

        A stream with ``until="end"`` yields at most one such batch.
        """
        is_due = now - self._returned_at >= (TABLE_CHECK_INTERVAL_S if self._ends is None else inf)
        return is_due and any(progress.tables or progress.had_tables for progress in self._followed.values())

    async def _with_size_estimates(self, spans: Sequence[Span]) -> list[Span]:
        cluster = self._runtime.cluster
        return await estimate_sizes(cluster, await attach_archived_volumes(cluster, spans), self._isolation)

    def _wait_for_record(self, spans: Sequence[Span]) -> None:
        """Wait until a record arrives after one of these spans, or until ``IDLE_S`` has passed."""
        waiting = self._waiting = asyncio.run_coroutine_threadsafe(
            self._arrival(spans), self._runtime.io.loop
        )
        try:
            # Check after setting ``_waiting``: an earlier stop() is seen here, and a later one cancels the
            # wait.
            if not self._stopped.is_set():
                waiting.result()
        except CancelledError:
            pass
        finally:
            waiting.cancel()
            self._waiting = None

    async def _arrival(self, spans: Sequence[Span]) -> None:
        cluster = self._runtime.cluster
        places = [
            (await cluster.partition(span.topic, span.partition, timeout=LOOKUP_TIMEOUT_S), span.end)
            for span in spans
        ]
        await wait_for_records(cluster, places, ISOLATIONS[self._isolation], IDLE_S)

    def _truncate_at_nearest_table(self, spans: list[Span]) -> list[Span]:
        """Shorten the spans so that they end at the offsets of the nearest table that is ahead of the group.

        Each table then has either all of the batch or none of it. Materialized batches need this, because
        their start cannot be moved.
        """
        ends = nearest_table_ahead(self._followed, {span.name: span.begin for span in spans})
        if ends is None:
            return spans
        shortened = []
        for span in spans:
            end = max(min(span.end, ends[span.name]), span.start)
            shortened.append(span.between(span.start, end))
        return shortened if any(span.start < span.end for span in shortened) else spans

    def _unread_spans(self) -> list[Span]:
        """Return the spans of all records that have not been returned yet, up to each partition's first
        offset gap.

        Records after a gap go into a later batch.
        """
        try:
            parts = find_spans(
                self._log,
                self._topics,
                start="earliest",
                end="latest",
                group=self._group,
                isolation=self._isolation,
                positions=self._positions,
            )
        except OffsetOutOfRange:
            # If the cause is that a topic was recreated or restored, report that instead.
            self._check_topics()
            raise
        self._check_topics()

        # A partition has one part on each side of a gap. In reverse order, its first part is stored last.
        first_parts = {part.name: part for part in reversed(parts)}
        spans = list(reversed(first_parts.values()))
        if self._ends is None:
            return spans
        # With ``until="end"``, stop at the offsets at which the partitions ended when the stream was opened.
        return [
            replace(span, end=max(min(span.end, self._ends.get(span.name, 0)), span.start)) for span in spans
        ]


def limit_spans(spans: Sequence[Span], rows_max: int, bytes_max: int) -> list[Span]:
    """Shorten all spans by the same ratio to fit the limits approximately. Each span that is not empty keeps
    at least one record."""
    rows = sum(span.end - span.start for span in spans)
    size = sum(span.size for span in spans)
    ratio = min(1.0, rows_max / max(rows, 1), bytes_max / max(size, 1))
    if ratio == 1.0:
        return list(spans)

    shortened = []
    for span in spans:
        offsets = max(int((span.end - span.start) * ratio), 1)
        shortened.append(span.between(span.start, min(span.end, span.start + offsets)))
    return shortened


def stream(
    topics: str | Sequence[str],
    *,
    group: str,
    start: Where,
    columns: Sequence[str] | None,
    schema: Schema | None,
    on_error: OnError,
    isolation: Isolation,
    max_rows: int,
    max_bytes: int,
    max_seconds: float,
    until: Literal["end"] | None,
    log: Log | None,
    record_columns: Sequence[str] | None,
    key_schema: KeySchema | None,
    **options: Any,
) -> DatasetStream:
    """Create a stream of micro-batches. See :func:`raftlog.stream`."""
    if max_rows < 1 or max_bytes < 1 or max_seconds <= 0:
        raise ConfigError(f"{max_rows=}, {max_bytes=} and {max_seconds=} must all be above 0")
    if until not in (None, "end"):
        raise ConfigError(f"until must be None or 'end', got {until!r}")
    check_ray()

    wanted = check_columns(columns, schema is not None)
    names = [topics] if isinstance(topics, str) else list(topics)
    return DatasetStream(
        log or connect.connect(),
        names,
        group=group,
        start=start,
        columns=wanted,
        isolation=check_isolation(isolation),
        limits=(max_rows, max_bytes, max_seconds),
        until=until,
        options=options,
        typing=make_schema_resolver(
            schema,
            names,
            columns=columns,
            on_error=on_error,
            record_columns=record_columns,
            key_schema=key_schema,
            is_stream=True,
        ),
    )
