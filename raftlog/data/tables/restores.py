"""Checks and translates the offsets stored in an Iceberg, Delta or Parquet table after a raftlog restore.

A restore does not roll such tables back. A restore of the *cluster* keeps the topics' ids, and writes new
records in a separate block of offsets (``record/gap.py``). A restore of a *topic* gives the topic a new id,
and numbers its records from 0.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING

from raftlog.api.extension import LOOKUP_TIMEOUT_S, client_of, deleted_topics_of, translate_offsets
from raftlog.data.group_tables import GroupProgress, digest_of
from raftlog.data.planning import find_spans, format_reset_calls
from raftlog.data.tables.positions import Place, Positions, Step
from raftlog.errors import RaftlogError, StaleOffsets
from raftlog.record.gap import GAP_OFFSETS
from raftlog.record.types import TopicPartition
from raftlog.util.commands import shell_command

if TYPE_CHECKING:
    from raftlog.api.extension import Log

logger = logging.getLogger("raftlog.data")


class RestoreCheck:
    """Decides from which offsets to continue writing a table, if a restore has invalidated the offsets stored
    in the table.

    Args:
        table: The table's name.
        progress: The committed offsets of the table's group.
    """

    def __init__(
        self, log: Log, table: str, group: str, progress: Mapping[TopicPartition, GroupProgress]
    ) -> None:
        self._log = log
        self._table = table
        self._group = group
        self._progress = progress
        digest = digest_of(table)
        self._table_ranges_in_group = {
            name: committed.tables[digest]
            for name, committed in progress.items()
            if digest in committed.tables
        }
        """The table's offset range in each partition, as recorded in the metadata of the group's commits.
        Resetting the group's offsets erases this metadata.
        """

    def replace_abandoned(self, stored: Mapping[TopicPartition, int]) -> dict[TopicPartition, int]:
        """Return replacements for the table's offsets that a restore of the cluster has invalidated.

        The replacements are the offsets to which the user has reset the group. raftlog cannot choose them
        itself, because an invalidated offset does not show which records the table already has.

        Raises:
            StaleOffsets: An offset is invalid, and the user has not reset the group yet.
        """
        log_starts_of_abandoned = self._find_abandoned(stored)
        # Find the partitions that the user has not reset yet. A reset erases the list of tables from the
        # group's offset, so these are the ones in which the group still lists this table, or has no offset at
        # all. Map each to the offset that the hint suggests: the table's position as the group has recorded
        # it, if any, but at least the earliest offset that the partition still has.
        undecided = {
            name: max(self._table_ranges_in_group[name].position, log_start)
            if name in self._table_ranges_in_group
            else log_start
            for name, log_start in log_starts_of_abandoned.items()
            if name in self._table_ranges_in_group or name not in self._progress
        }
        if undecided:
            name = min(undecided)
            raise StaleOffsets(
                f"cannot tell which records of {name.topic}[{name.partition}] {self._table} has: its offset "
                f"{stored[name]} was written after a restore of the cluster that a later restore has undone",
                hint="roll the table back to before the undone restore. Alternatively, choose a position "
                f"with {shell_command('raftlog groups reset --create', cluster=self._log.name)}. To continue "
                "where the group was at the restore point, which may repeat rows, call "
                f"{format_reset_calls(self._group, undecided)}",
            )

        if log_starts_of_abandoned:
            logger.warning(
                "a restore of the cluster has abandoned the offsets of %s, so it continues at the offsets to "
                "which group %r was reset. The table keeps its abandoned rows",
                self._table,
                self._group,
            )
        return {name: self._progress[name].offset for name in log_starts_of_abandoned}

    def _find_abandoned(self, stored: Mapping[TopicPartition, int]) -> dict[TopicPartition, int]:
        """Find the partitions in which a restore of the cluster has invalidated the table's offset.

        Return the earliest available offset of each such partition.
        """
        blocks = self._doubtful_blocks(stored)
        if not blocks:
            return {}

        topics = sorted({name.topic for name in blocks})
        firsts: dict[TopicPartition, int] = {}
        in_use: set[TopicPartition] = set()
        # Each span is a run of offsets without a jump. A block was abandoned if the partition has a span in
        # an earlier block, but none in that block.
        for span in find_spans(
            self._log, topics, start="earliest", end="latest", group=None, isolation="read_uncommitted"
        ):
            if span.start // GAP_OFFSETS < blocks.get(span.name, 0):
                firsts.setdefault(span.name, span.start)
            elif span.start // GAP_OFFSETS == blocks.get(span.name):
                in_use.add(span.name)
        return {name: first for name, first in firsts.items() if name not in in_use}

    def _doubtful_blocks(self, stored: Mapping[TopicPartition, int]) -> dict[TopicPartition, int]:
        """Return the block of the table's offset, in each partition where that block may no longer exist.

        Offsets are divided into *blocks* of GAP_OFFSETS, and each restore of the cluster makes a partition
        jump to a new block. Two blocks are known to be valid: block 0, and the block of the position recorded
        in the consumer group, because the group is restored together with the records.
        """
        return {
            name: offset // GAP_OFFSETS
            for name, offset in stored.items()
            if offset >= GAP_OFFSETS
            and (
                name not in self._table_ranges_in_group
                or self._table_ranges_in_group[name].position // GAP_OFFSETS != offset // GAP_OFFSETS
            )
        }

    def translate_former(
        self, names: Collection[TopicPartition], read: Callable[[Step], Positions]
    ) -> dict[TopicPartition, int]:
        """Translate the table's offsets for topics that were restored since the table was last written.

        Restoring a topic renumbers its records, so the offsets stored in the table no longer apply.

        Args:
            names: The partitions of the present topics for which the table has no offset.
            read: Returns the table's offsets.

        Raises:
            StaleOffsets: An offset cannot be translated.
        """
        translated = self._translate_with_group(names, read)
        if others := [name for name in names if name not in translated]:
            client = client_of(self._log)
            topics = sorted({name.topic for name in others})
            for topic in client.io.call(client.cluster.list_topics(topics, timeout=LOOKUP_TIMEOUT_S)):
                if topic.restored_from:
                    own = [name for name in others if name.topic == topic.name]
                    translated |= self._translate_without_group(
                        topic.name, topic.restored_from.hex(), own, read
                    )
        return translated

    def _translate_without_group(
        self, topic: str, original: str, names: Collection[TopicPartition], read: Callable[[Step], Positions]
    ) -> dict[TopicPartition, int]:
        """Translate the table's offsets for a restored topic, although the group does not list the table.

        Either the table is new and has no offsets, or a reset of the group has erased the list.
        ``original`` is the id of the topic that was restored.
        """
        # A Delta table returns offsets only for the ids that it is asked about. After several restores, those
        # may be ids that only the group still knows.
        ids = dict.fromkeys([original, *deleted_topics_of(self._log, self._group)], topic)
        places = {Place(topic_id, name.partition): 0 for topic_id in ids for name in names}
        positions = read(Step(self._group, topics=ids, starts={}, ends=places))

        by_id = defaultdict[str, dict[TopicPartition, tuple[str, int]]](dict)
        for (topic_id, index), offset in positions.offsets.items():
            if (name := TopicPartition(positions.topics[topic_id], index)) in names:
                by_id[topic_id][name] = topic_id, offset

        translated: dict[TopicPartition, int] = {}
        # Delta also keeps the offsets of older ids. The most recent ones translate to the highest offsets.
        candidates = [by_id[original]] if original in by_id else list(by_id.values())
        for former in candidates:
            for name, offset in self._translate_in_archive(former).items():
                translated[name] = max(offset, translated.get(name, 0))
        return translated

    def _translate_with_group(
        self, names: Collection[TopicPartition], read: Callable[[Step], Positions]
    ) -> dict[TopicPartition, int]:
        """Translate the table's offsets to the new numbering of restored topics, in those partitions for
        which the group's offset metadata lists the table.

        A restored topic has a new id, so ``read`` is asked for the offsets that the table stores under the
        former ids. The restore has already translated the group's record of the table: ``position`` is in the
        new numbering, and ``before_restore`` is the same place as an (old topic id, old offset) pair. That
        pair becomes None once the table advances in the restored topic.
        """
        former_ids = {
            name: self._progress[name].former_ids for name in names if name in self._table_ranges_in_group
        }
        former_topics = {topic_id: name.topic for name, ids in former_ids.items() for topic_id in ids}
        if not former_topics:
            return {}
        positions = read(self._lookup_step(former_ids, former_topics))

        # The table may have offsets for a topic of the same name whose id is none of the former ones.
        unrelated_id_of = {
            topic: topic_id for topic_id, topic in positions.topics.items() if topic_id not in former_topics
        }

        translated: dict[TopicPartition, int] = {}
        untranslated: dict[TopicPartition, tuple[str, int]] = {}
        for name, ids in former_ids.items():
            table_range = self._table_ranges_in_group[name]
            if name.topic in unrelated_id_of and table_range.before_restore:
                # Between the topic's deletion and its restore, a producer created another topic with the same
                # name. The offsets in the table belong to that unrelated topic, so ignore them. Continue at
                # the position that the restore recorded in the consumer group.
                translated[name] = table_range.position
                continue

            # Find the (topic id, offset) that the table stores, trying the former ids from newest to oldest.
            # The unrelated id comes last. It occurs here only without ``before_restore``, so ``position``
            # belongs to a later write and cannot replace that offset as it does above. Ignoring the offset
            # would make the table look empty. The archive instead translates it, or raises StaleOffsets if
            # the present topic does not descend from that id.
            candidates = (*ids, unrelated_id_of.get(name.topic, "")) if ids else ()
            stored_id_and_offset = _first_stored_offset(positions, candidates, name.partition)
            if stored_id_and_offset is None:
                continue
            if stored_id_and_offset == table_range.before_restore:
                translated[name] = table_range.position
            else:
                # Restoring the topic renumbered its records. The consumer group has the new number for only
                # one old place, ``before_restore``. The table is not at that place, perhaps because it was
                # rolled back, so look up the new number in the archive.
                untranslated[name] = stored_id_and_offset

        if untranslated:
            translated |= self._translate_in_archive(untranslated)
        return translated

    def _lookup_step(
        self, former_ids: Mapping[TopicPartition, Sequence[str]], topics: dict[str, str]
    ) -> Step:
        """Return a step that only names the partitions to look up. It is never committed."""
        places = {Place(topic_id, name.partition): 0 for name, ids in former_ids.items() for topic_id in ids}
        return Step(self._group, topics=topics, starts={}, ends=places)

    def _translate_in_archive(
        self, former: Mapping[TopicPartition, tuple[str, int]]
    ) -> dict[TopicPartition, int]:
        try:
            return translate_offsets(self._log, former)
        except RaftlogError as error:
            if error.retriable:
                raise
            # A reset of this group is no way out, because it cannot be told from one before the restore.
            raise StaleOffsets(
                f"cannot tell where {self._table} continues in the restored topic {min(former).topic!r}, "
                f"because its offsets are from before the restore: {error.message}",
                hint="choose another snapshot of the table, drop the table to load it again, or write with a "
                "new group and accept='late-start'. Choose that group's position with "
                f"{shell_command('raftlog groups reset --create', cluster=self._log.name)}",
            ) from error


def _first_stored_offset(
    positions: Positions, topic_ids: Iterable[str], partition: int
) -> tuple[str, int] | None:
    """Return the first of these topic ids for which a table has an offset in a partition, and that offset."""
    for topic_id in topic_ids:
        offset = positions.offsets.get(Place(topic_id, partition))
        if offset is not None:
            return topic_id, offset
    return None
