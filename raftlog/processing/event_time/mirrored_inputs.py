"""Prevents windows and joins from treating a partition as idle while its mirror is merely behind or down.

A mirror regularly commits its *complete time*, up to which it has copied all of Kafka's records. A worker
fetches that time before it looks up the partition's end offset, and treats the end offset as if it had been
observed at that time.
"""

import asyncio
import logging
from collections import defaultdict
from collections.abc import Iterable
from typing import Final, TypeAlias

from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.metadata_cache import TopicView
from raftlog.client.consumer.mirrors import fetch_notes
from raftlog.errors import PermissionDenied
from raftlog.model.mirror_notes import Note, mirror_group, position_after
from raftlog.processing.event_time.idleness import Lookup, Observation
from raftlog.processing.event_time.inputs import Input
from raftlog.record.types import Record, TopicPartition

log = logging.getLogger("raftlog.client")

Notes: TypeAlias = dict[TopicPartition, Note | None]

_TABLE_POLL_S: Final = 1.0
_WARNING_S: Final = 10.0
_DENIED_PAUSE_S: Final = 300.0
"""After a request for a mirror's progress was denied, the worker waits this long before it tries again.
Frequent attempts would flood the audit log.
"""


class Mirrors:
    """Finds out which of a worker's source topics are mirrored from Kafka, and fetches the mirrors' progress.

    A topic without a mirror costs one request, when the worker starts. The worker checks again only if it
    reads a record that a mirror has written.
    """

    def __init__(
        self, cluster: ClusterClient, group: str, observation: Observation, *, has_grace: bool
    ) -> None:
        self._watches: dict[TopicPartition, _MirrorWatch] = defaultdict(
            lambda: _MirrorWatch(observation, has_grace=has_grace)
        )
        self._cluster = cluster
        self._group = group
        self._unmirrored_topics: set[str] = set()
        self._topics_with_mirrored_records: set[str] = set()
        self._denied_until: dict[str, float] = {}
        self._awaited: set[str] = set()
        """The topics for which the worker has already logged that it is waiting for their mirror."""

    def note_record(self, record: Record) -> None:
        """Treat the record's topic as mirrored from now on if the record has a mirror's header."""
        if record.topic in self._unmirrored_topics and position_after(record.headers):
            self._unmirrored_topics.remove(record.topic)
            self._topics_with_mirrored_records.add(record.topic)

    async def notes(self, topics: Iterable[TopicView]) -> Notes:
        """Return the mirror's progress note for each mirrored partition of these topics. The value is None
        for a partition whose mirror has not committed yet.
        """
        return {
            TopicPartition(topic.name, view.index): notes.get(view.index)
            for topic in topics
            if (notes := await self._fetch(topic)) is not None
            for view in topic.partitions
        }

    async def _fetch(self, topic: TopicView) -> dict[int, Note] | None:
        """Return the mirror's progress note for each partition, or None if the topic has no known mirror.

        A topic without a mirror is remembered as unmirrored, and is not looked up again until
        :meth:`note_record` sees a mirrored record in it. A denied request is treated in the same way. The
        next mirrored record would then cause another request and warning at once, so ``_denied_until`` adds a
        pause.
        """
        name = topic.name
        now = asyncio.get_running_loop().time()
        if name in self._unmirrored_topics or now < self._denied_until.get(name, 0.0):
            return None

        try:
            notes = await fetch_notes(self._cluster, topic)
        except PermissionDenied as error:
            # An ACL that denies access to all groups rejects this request even if the topic has no mirror.
            # Therefore, warn only if a mirrored record has actually been seen in the topic.
            notes = None
            if name in self._topics_with_mirrored_records:
                self._denied_until[name] = now + _DENIED_PAUSE_S
                log.warning(
                    "group %s: records of %r may be late whenever its mirror is behind, because this user "
                    "may not describe the mirror's group: %s",
                    self._group,
                    name,
                    error,
                )

        if notes is None:
            self._unmirrored_topics.add(name)
        return notes

    def apply(self, source: Input, notes: Notes, lookup: Lookup) -> Lookup | None:
        """Return the time up to which an input is known to be complete, after a lookup of its end offset.

        For an ordinary topic, this is the time of the lookup. For a mirrored topic, it is the time at which
        the mirror last had all of Kafka's records, or None if the mirror has never caught up. If the mirror
        was interrupted, also restart the input's idle timer and hold its watermark back, as after an outage.
        """
        if source.place not in notes:
            return lookup
        return self._watches[source.place].apply(source, notes[source.place], lookup)

    async def wait_until_copied(self, table: TopicView, index: int) -> None:
        """If a topic is mirrored from Kafka, wait until the mirror has caught up in partition ``index``."""
        clock = asyncio.get_running_loop().time
        warn_at = clock() + _WARNING_S
        while (notes := await self._fetch(table)) is not None:
            if index in notes and notes[index].complete_ms:
                return
            if clock() >= warn_at and table.name not in self._awaited:
                self._awaited.add(table.name)
                log.warning(
                    "group %s: the worker is waiting until group %s has copied the whole topic from Kafka",
                    self._group,
                    mirror_group(table.name),
                )
            await asyncio.sleep(_TABLE_POLL_S)


class _MirrorWatch:
    """Watches the progress of one mirrored partition. A period in which the mirror did not reach Kafka counts
    as an outage.
    """

    def __init__(self, observation: Observation, *, has_grace: bool) -> None:
        self._observation = observation
        self._has_grace = has_grace
        self._note: Note | None = None
        self._next_note_due_ms = 0
        """When the mirror's next progress note is expected, by the monotonic clock."""
        self._overdue_ms = 0

    def apply(self, source: Input, note: Note | None, lookup: Lookup) -> Lookup | None:
        """Return ``lookup`` with its time set back to when the mirror last had all of Kafka's records, or
        None if the mirror has never caught up. Also report an outage if the mirror was down for too long.

        ``lookup`` is the time at which the worker requested the input's end offset, and ``note`` is the
        progress that the mirror has last committed.
        """
        if note is None:
            return None

        previous = self._note
        self._note = note
        # Each note promises the next one within ``interval_ms``.
        if previous is None:
            self._next_note_due_ms = _dated_back(lookup, note.checked_ms).steady_ms + note.interval_ms

        has_new_note = previous is not None and note.checked_ms != previous.checked_ms
        if previous is not None and has_new_note:
            # The outage is the longer of two times: how late this note was, and how much the mirror's total
            # time without contact to Kafka (``unobserved_ms``) has grown since the previous note.
            outage_ms = max(self._overdue_ms, note.unobserved_ms - previous.unobserved_ms)
            self._next_note_due_ms = lookup.steady_ms + note.interval_ms
            self._overdue_ms = 0
        else:
            # Without a new note, the outage is the time for which one is overdue, which is negative until it
            # is due.
            outage_ms = self._overdue_ms = lookup.steady_ms - self._next_note_due_ms

        if outage_ms > self._observation.tolerated_delay_ms:
            self._note_outage(source, lookup, outage_ms, is_mirror_back=has_new_note)

        # ``complete_ms`` is when the mirror last had all of Kafka's records, or 0 if it never has.
        return _dated_back(lookup, note.complete_ms) if note.complete_ms else None

    def _note_outage(self, source: Input, lookup: Lookup, break_ms: int, *, is_mirror_back: bool) -> None:
        """Freeze the input's watermark for a while, so that the mirror's delayed records are not late."""
        # The records can arrive before the mirror reports that it is back, so freeze without that report too,
        # unless this worker has a backlog. A mirror that stays down must not keep the backlog's windows open
        # for ever. A run with ``until`` has no grace period, and so never freezes.
        has_grace = self._has_grace and (is_mirror_back or source.has_caught_up)
        grace_ms = self._observation.grace_ms(break_ms) if has_grace else 0
        source.clock.note_break(lookup.steady_ms, lookup.steady_ms + grace_ms, lookup)


def _dated_back(lookup: Lookup, wall_ms: int) -> Lookup:
    age_ms = max(lookup.wall_ms - wall_ms, 0)
    return Lookup(lookup.steady_ms - age_ms, lookup.wall_ms - age_ms)
