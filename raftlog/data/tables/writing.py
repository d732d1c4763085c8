"""Writes a Dataset to a table and brings a pipeline forward, whatever the format.

The table says where the next rows begin. A Dataset that was made for the pipeline's group begins where that
stands, which may be elsewhere: a program may have died between the table's commit and the group's, or the
table was rolled back. Such a Dataset is moved to where the table is, for this write only: the next table may
be elsewhere again.

A table without offsets begins where the Dataset does. So the group does not pass a batch of a stream that
another table may still want: that is left to the stream, when it is asked for the next one. Nobody says when
a ``read_topic`` is done, so there a new table begins with those that have got the same Dataset before it.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

from raftlog.client.extension import LOOKUP_TIMEOUT_S, client_of, connect
from raftlog.data.followed import Extent, Followed, digest_of, followed_by, open_batches, tables_of_read
from raftlog.data.read_note import ReadNote, note_of
from raftlog.data.sink import check_commit
from raftlog.data.source import TopicDatasource, sources_of
from raftlog.data.spans import Offsets, find_spans, offsets_of_spans
from raftlog.data.tables.positions import Place, Positions, Step
from raftlog.data.unfit import write_earlier_dead_letters
from raftlog.errors import OffsetOutOfRange, RaftlogError, StaleOffsets
from raftlog.record.types import TopicPartition
from raftlog.telemetry.visible import shell_command

if TYPE_CHECKING:
    import ray.data

    from raftlog import Log
    from raftlog.data.sink import Commit

logger = logging.getLogger("raftlog.data")

W = TypeVar("W")


@dataclass(frozen=True, slots=True)
class Unmade:
    """Instead of files: there is no table yet, and no value of which to make one."""

    has_rows: bool
    """There were rows of nothing but nulls."""


class Target(Protocol[W]):
    """A table. ``str()`` is its name, in messages and for its groups."""

    def positions(self, step: Step) -> Positions:
        """How far the table is with a pipeline."""

    def write(self, ds: ray.data.Dataset) -> W:
        """Run a Dataset and write its rows to files that no reader sees."""

    def append(self, written: W, step: Step | None) -> None:
        """Show the files to readers, if the table is where the step begins, and bring it forward.

        Raises:
            StaleOffsets: it is elsewhere.
        """


def write_table(ds: ray.data.Dataset, target: Target[Any], commit: Commit | None, log: Log | None) -> None:
    """Write a Dataset to a table, and bring the pipeline forward that ``commit`` names.

    Raises:
        StaleOffsets: the table is not where the Dataset begins. Nothing was written.
        OffsetOutOfRange: the topic no longer has the records with which the table goes on.
        As :meth:`Target.append`, and what the Dataset raises.
    """
    sources = sources_of(ds)
    with _as_they_were(sources):
        if commit is None:
            target.append(target.write(ds), None)
        else:
            _Write(log or connect.connect(), target, *check_commit(commit, ds), sources, note_of(ds)).run(ds)


@contextlib.contextmanager
def _as_they_were(sources: Sequence[TopicDatasource]) -> Iterator[None]:
    """Undo what a write changes in them: where they begin, and the types that they decode."""
    states = [dict(vars(each)) for each in sources]
    try:
        yield
    finally:
        for source, state in zip(sources, states, strict=True):
            vars(source).update(state)


class _Write:
    """One write for a pipeline.

    Args:
        offsets: of the Dataset as it was made.
        sources: what it reads.
        note: of its read.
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
        offsets.starts = {name: start for name, start in offsets.starts.items() if name in offsets}
        self._log, self._target, self._group, self._given = log, target, group, offsets
        self._table = digest_of(str(target))
        self._movable = [
            each for each in sources if each.group == group and each.offsets.items() <= offsets.items()
        ]
        for name in offsets:
            if name.topic not in offsets.topic_ids:
                offsets.topic_ids[name.topic] = _topic_id(log, name.topic)
        self._batches = open_batches(group, offsets)
        self._is_of_group = bool(self._movable or self._batches or note.group == group)
        """The Dataset was not told where to begin."""
        self._siblings = tables_of_read(group, note.id) if self._is_of_group and not self._batches else {}
        self._followed = followed_by(log, group, list(offsets))
        stored = target.positions(self._step_of(offsets)).offsets
        self._stored = {name: stored[place] for name in offsets if (place := self._place(name)) in stored}
        self._begins = self._origins() | self._stored or self._beside_siblings()
        """Where the rows have to begin, as far as that is known."""
        self._passed = self._pass_what_is_gone()

    def run(self, ds: ray.data.Dataset) -> None:
        """See :func:`write_table`."""
        given, begins = self._given, self._begins
        if self._batches and self._has_nothing_for_table():
            self._tell_streams(begins)
            return
        offsets = self._move()
        step = self._step_of(offsets)
        try:
            step.check(Positions({self._place(name): at for name, at in begins.items()}), str(self._target))
        except StaleOffsets as stale:  # the group is elsewhere, and so would be the next run
            behind = {name: min(at, given.starts.get(name, at)) for name, at in begins.items()}
            self._tell_streams(begins)
            self._follow(behind if self._batches else begins, begins)
            if self._movable or self._batches or not (self._is_of_group and self._others()):
                raise
            raise StaleOffsets(
                stale.message,
                hint="the tables of this group are at different offsets, and materialized rows cannot begin "
                "elsewhere: run it once without materialize(), and each table goes on where it is",
            ) from None
        self._warn_of_late_start()
        step = replace(step, starts={**step.starts, **self._passed})
        if step.starts != step.ends:
            written = self._target.write(ds)
            if self._batches and given.starts.keys() - self._followed.keys():
                self._follow(given.starts, offsets.starts)  # the next run might begin at another "latest"
            self._target.append(written, step)
            if written == Unmade(has_rows=False):  # it lacks nothing, so it may as well begin behind them
                self._begins = dict(offsets)
        self._tell_streams(offsets)
        self._siblings[self._table] = given.starts | self._origins()
        self._follow(given.starts if self._batches and not self._is_alone() else offsets, offsets)

    # -- where to begin --------------------------------------------------------------------------------------

    def _origins(self) -> dict[TopicPartition, int]:
        """Where the table of this name began, unless the Dataset was told to begin somewhere."""
        return {
            name: each.tables[self._table].origin
            for name, each in self._followed.items()
            if self._table in each.tables
            and (self._is_of_group or self._given.starts.get(name) == each.offset)
        }

    def _beside_siblings(self) -> dict[TopicPartition, int]:
        """Where a new table begins if others have just got this Dataset: where they began, since a program
        may have died between them and this one. If the group has followed further tables, this may be their
        successor, as with a table for each day, and it does not get what they have."""
        begins = {}
        for name, start in self._given.starts.items() if self._siblings else ():
            tables = self._followed.get(name, Followed(start)).tables
            others = [each.position for table, each in tables.items() if table not in self._siblings]
            origins = [each.get(name, start) for each in self._siblings.values()]
            begins[name] = min(start, max(origins + others))
        return {} if begins == self._given.starts else begins

    def _pass_what_is_gone(self) -> dict[Place, int]:
        """Begin with the first records that are left where the table's next ones are gone, if somebody has
        set the group there. Returns where the table is in these partitions.

        Raises:
            OffsetOutOfRange: nobody has.
        """
        starts = self._given.starts
        behind = {name: at for name, at in self._begins.items() if at < starts.get(name, at)}
        if not behind:
            return {}
        topics = sorted({name.topic for name in behind})
        left = find_spans(self._log, topics, "earliest", "earliest", None, "read_uncommitted")
        firsts = offsets_of_spans(left).starts
        passed = {}
        for name, at in behind.items():
            first, followed = firsts[name], self._followed.get(name)
            if at >= first:
                continue
            gone = f"{self._target} lacks records {at} to {first - 1} of {name.topic}[{name.partition}]"
            if followed is None or self._table in followed.tables or starts[name] != first:
                reset = shell_command("raftlog groups reset", self._group, name.topic, to="earliest")
                raise OffsetOutOfRange(
                    f"{gone}, which the topic no longer has",
                    start=first,
                    hint=f"after {reset} the same group goes on without them, and no record comes twice",
                )
            logger.warning("%s, which are gone. It goes on where group %r was set", gone, self._group)
            self._begins[name], passed[self._place(name)] = first, at
        return passed

    def _has_nothing_for_table(self) -> bool:
        """Whether the table is elsewhere, and the batch is empty or one that it has."""
        given, begins = self._given, self._begins
        if all(given.starts.get(name) == at for name, at in begins.items()):
            return False
        return all(
            given.starts.get(name) == end or begins.get(name, -1) >= end for name, end in given.items()
        )

    def _move(self) -> Offsets:
        """Move the Dataset to where the table is, if it was made to begin where the group is. Returns the
        offsets that it reads now. If the table is ahead of a topic, this says so."""
        offsets = self._given
        for source in self._movable:
            read = source.offsets.starts
            if starts := {name: at for name, at in self._begins.items() if read.get(name, at) != at}:
                logger.info("%r goes on where %s is, not the group: %s", self._group, self._target, starts)
                source.begin_at(self._log, starts)
                write_earlier_dead_letters(self._log, source, read)
                offsets = offsets | source.offsets
            for name, lost in source.lost.items():
                logger.warning(
                    "%s has records %d to %d of %s[%d], which the topic has lost with its brokers' disks. It "
                    "goes on behind them, and misses nothing. Delete them there, too, if nobody may see them",
                    self._target,
                    lost.start,
                    lost.stop - 1,
                    *name,
                )
        return offsets

    def _warn_of_late_start(self) -> None:
        """Say so if a new table begins behind records that others have got."""
        starts = self._given.starts
        if not self._begins and any(
            extent.origin < each.offset == starts.get(name)
            for name, each in self._followed.items()
            for extent in each.tables.values()
        ):
            logger.warning(
                "%s begins where group %r is, without the records that have gone to other tables before. If "
                "it is to have them, make it anew and give it a group of its own",
                self._target,
                self._group,
            )

    # -- who follows -----------------------------------------------------------------------------------------

    def _others(self) -> set[str]:
        """The other tables that the group has followed."""
        return {table for each in self._followed.values() for table in each.tables} - {self._table}

    def _is_alone(self) -> bool:
        """Whether this table, and no other, has got the batch before this one."""
        known = [self._followed.get(name) for name in self._given]
        return self._begins == self._given.starts and all(
            each is not None and each.tables.keys() == {self._table} for each in known
        )

    def _tell_streams(self, positions: Mapping[TopicPartition, int]) -> None:
        for batch in self._batches:
            batch.reached[self._table] = {**self._given.starts, **positions}

    def _follow(self, offsets: Mapping[TopicPartition, int], positions: Mapping[TopicPartition, int]) -> None:
        """Commit offsets for the group, and where the table is."""
        rows = {}
        for name, offset in offsets.items():
            followed = self._followed.get(name, Followed(offset))
            if name not in self._stored:
                origin = self._begins.get(name, self._given.starts.get(name, 0))
            else:
                origin = followed.tables.get(self._table, Extent(0, 0)).origin
            rows[name] = followed.with_table(offset, self._table, Extent(origin, positions[name])).to_commit()
        _let_follow(self._log, self._group, rows)

    def _step_of(self, offsets: Offsets) -> Step:
        """What a write of these offsets does."""
        return Step(
            self._group,
            {topic_id.hex(): name for name, topic_id in offsets.topic_ids.items()},
            {self._place(name): start for name, start in offsets.starts.items() if name in offsets},
            {self._place(name): end for name, end in offsets.items()},
        )

    def _place(self, name: TopicPartition) -> Place:
        return Place(self._given.topic_ids[name.topic].hex(), name.partition)


def _topic_id(log: Log, topic: str) -> bytes:
    runtime = client_of(log)
    return runtime.io.call(runtime.cluster.topic(topic, timeout=LOOKUP_TIMEOUT_S)).topic_id


def _let_follow(log: Log, group: str, offsets: Mapping[Any, tuple[int, str]]) -> None:
    """Commit the group's offsets, by which others see its lag."""
    try:
        log.commit_offsets(group, offsets)
    except RaftlogError as error:
        logger.warning("group %r stays behind its table for now: %s", group, error)
