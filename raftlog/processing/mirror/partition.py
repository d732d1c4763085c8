"""Tracks the progress of one mirrored partition, and decides at which Kafka offset copying continues.

This module does no I/O.
"""

import logging
import re
from collections import deque
from typing import Final, NamedTuple

from msgspec.structs import replace

from raftlog.client.cluster.metadata_cache import PartitionView
from raftlog.errors import ConnectionLost, RaftlogError, StateMismatch
from raftlog.model.mirror_notes import MIRROR_HEADER, KafkaPosition, Note, mirror_group
from raftlog.processing.mirror.arguments import Mirror
from raftlog.processing.mirror.destination import StoredProgress
from raftlog.processing.mirror.kafka_client import Cursor, Fetched, InvalidOffset, KafkaTopic
from raftlog.record.gap import offsets_between

log = logging.getLogger("raftlog.client")

CHECK_MS: Final = 1000
"""The interval at which a worker checks where Kafka's partitions end."""
_RETRY_CHECKS: Final = 3
"""How many periodic lookups of Kafka's offsets to wait for before a failed partition is read again."""
_ENDS_MAX: Final = 256
_ACCEPTED_TRUNCATION: Final = re.compile(r"truncated-([0-9]{1,19})")


class Check(NamedTuple):
    """The result of one periodic lookup of a Kafka partition's offsets."""

    topic: KafkaTopic
    began_ms: int
    ended_ms: int
    end: int
    """The high watermark."""
    log_start: int | None
    """The partition's earliest offset in Kafka, or None. It is looked up only when reading has to start or
    resume.
    """
    start: int | None
    """The offset that the ``start`` argument of ``log.mirror`` selects, or None if it was not looked up."""


def require_accepted_topic(mirror: Mirror, old_id: str, new_id: str) -> str:
    """Check that the user has accepted a change of the Kafka topic's id, and return a description of the
    change.

    Raises:
        StateMismatch: the ``accept`` argument of ``log.mirror`` does not name the new id.
    """
    problem = (
        f"Kafka's topic {mirror.source!r} has the id {new_id}, but {mirror.topic!r} was copied from a "
        f"topic with the id {old_id}, so the topic was recreated, or this is another topic or cluster"
    )
    value = f"topic-{new_id}"
    if mirror.accept != value:
        raise StateMismatch(
            problem,
            hint=f"check the address and the name, or pass accept={value!r} to log.mirror. The mirror then "
            "appends all records of the new topic, unless start= is a time, in which case it skips to the "
            "first record with that timestamp or a later one. If the topic has moved, wait until its whole "
            "history has arrived, and pass a time after the timestamps of the old records and before those "
            "of all new ones",
            accept=value,
        )
    return problem


class MirroredPartition:
    """A worker's in-memory state of one mirrored partition.

    The state includes uncommitted progress, so the worker discards it if a commit fails.
    """

    def __init__(self, mirror: Mirror, view: PartitionView, stored: StoredProgress) -> None:
        self.view: Final = view
        self.destination_end = stored.end
        # A *note* is the mirror's progress, as stored with its committed offset. It may belong to an earlier
        # destination topic of the same name, as after a restore.
        is_own = stored.note is not None and stored.note.destination_id == view.topic_id.hex()
        # ``committed`` is the note that the group has, and ``note`` is the current one, which may be ahead of
        # it.
        self.committed = stored.note if is_own else None
        self.note = self.committed
        self.cursor: Cursor | None = None
        """Where the current read from Kafka began, or None if the partition is not being read. In that case,
        reading resumes after the next periodic lookup of Kafka's offsets.
        """
        self.failure: RaftlogError | None = None
        self.is_slow = False
        """Whether the latest lookup of Kafka's offsets has had no result for this partition."""
        self.has_caught_up = False
        """Whether this worker has reached the end of Kafka's partition at least once."""
        self._mirror = mirror
        # This is kept only until reading first starts, which builds the initial note from it.
        self._stored_until_first_read: StoredProgress | None = stored
        self._is_position_confirmed = False
        """Whether a fetch has succeeded since reading last started or resumed.

        Until then, the partition must not count as caught up, because Kafka may have truncated its log below
        the mirror's position.
        """
        self._invalid_offset_error: InvalidOffset | None = None
        self._checks_until_retry = 0
        self._kafka_end_offset = 0
        self._unreached_end_offsets: deque[tuple[int, int]] = deque()
        """Kafka's end offsets that the mirror has not reached yet, each with the time of its lookup."""

    def stop_reading(self, failure: RaftlogError | None = None) -> None:
        """Stop reading from Kafka, and discard any records that were fetched but not yet copied."""
        self.cursor = None
        self._is_position_confirmed = False
        self.failure = failure or self.failure

    def apply_check(self, check: Check) -> int:
        """Update the partition with the offsets that were just looked up in Kafka. Return the number of
        offsets that Kafka has deleted before they were copied.

        Raises:
            StateMismatch: Kafka's topic was recreated or truncated, and the user has not accepted that.
        """
        skipped = 0
        # ``check.log_start`` is looked up only while the partition is not being read. After a failure,
        # reading resumes only once a few checks have passed.
        self._checks_until_retry -= 1
        if check.log_start is not None and self._checks_until_retry <= 0:
            skipped = self._resume(check, check.log_start)

        note = self.note
        assert note is not None, "the first check of a partition looks up its first offset"
        # Kafka's topic was recreated. The next check resumes reading only if the user has accepted that.
        if note.position.topic_id != check.topic.topic_id:
            self.stop_reading()
            return 0

        self.note = self._with_check_time(note, check.ended_ms)

        # Thin out the stored end offsets, so that they do not pile up during a long backlog.
        if len(self._unreached_end_offsets) >= _ENDS_MAX:
            self._unreached_end_offsets = deque(list(self._unreached_end_offsets)[::2])
        self._kafka_end_offset = check.end
        self._unreached_end_offsets.append((check.end, check.began_ms))
        # The position stays, but the note's lag and its time of completeness follow from the new end offset.
        self._move_to(note.position)
        return skipped

    def _with_check_time(self, note: Note, checked_ms: int) -> Note:
        """Return the progress note, updated for the time that has passed since the previous check."""
        elapsed_ms = max(checked_ms - note.checked_ms, 0)
        # Checks are CHECK_MS apart, so a much longer gap is time without contact with Kafka.
        without_contact_ms = elapsed_ms - CHECK_MS if elapsed_ms > 2 * CHECK_MS else 0
        is_behind = bool(self._unreached_end_offsets)
        return replace(
            note,
            checked_ms=checked_ms,
            unobserved_ms=note.unobserved_ms + without_contact_ms,
            stalled_ms=note.stalled_ms + elapsed_ms if is_behind else 0,
        )

    def apply_read(self, fetched: Fetched) -> None:
        """Advance the Kafka position past the records that were just copied, and past any transaction markers
        that follow them.
        """
        assert self.note is not None, "a partition has a note before it has a cursor"
        position = self.note.position
        if fetched.records:
            offset, epoch, *_ = fetched.records[-1]
            # Both the next offset to copy and the end of the last copied record follow that record. Only the
            # former moves past transaction markers, below.
            position = KafkaPosition(position.topic_id, offset + 1, offset + 1, epoch)
        if fetched.failure is None:
            # A successful fetch confirms that Kafka has not truncated its log below the mirror's position.
            self._is_position_confirmed = True
            self.failure = None
        elif isinstance(fetched.failure, InvalidOffset):
            # Kafka has rejected the fetch offset. :meth:`_resume` finds out why at the next check.
            self._invalid_offset_error = fetched.failure
            self.stop_reading()
        else:
            self._checks_until_retry = _RETRY_CHECKS
            self.stop_reading(fetched.failure)
        # ``fetched.end`` is the last stable offset if the fetch has reached it, and otherwise 0.
        self._move_to(replace(position, offset=max(position.offset, fetched.end)))

    def _move_to(self, position: KafkaPosition) -> None:
        """Set the Kafka position in the progress note, and update the fields that follow from it.

        Once the position reaches an end offset that was looked up earlier, everything that Kafka had at the
        time of that lookup is copied, so that time becomes ``complete_ms``. ``stalled_ms`` is how long the
        mirror has been behind without progress. It is reset when the position moves or the mirror catches up.
        """
        note = self.note
        assert note is not None, "only a partition with a note has a position"
        complete_ms = note.complete_ms
        while (
            self._is_position_confirmed
            and self._unreached_end_offsets
            and self._unreached_end_offsets[0][0] <= position.offset
        ):
            _, complete_ms = self._unreached_end_offsets.popleft()
            self.has_caught_up = True
        self.note = replace(
            note,
            position=position,
            complete_ms=complete_ms,
            lag=offsets_between(position.offset, self._kafka_end_offset),
            stalled_ms=note.stalled_ms if position == note.position and self._unreached_end_offsets else 0,
        )

    # -- where reading continues -----------------------------------------------------------------------------

    def _resume(self, check: Check, log_start: int) -> int:
        """Choose where reading from Kafka continues, and return how many offsets are skipped because Kafka
        has deleted them.

        ``log_start`` is the partition's earliest offset in Kafka. A position has two offsets: ``offset`` is
        the next one to copy, and ``record_end`` follows the last copied record. Only transaction markers and
        aborted records lie between them.
        """
        # This is the first start since the partition was assigned, so build its progress note from what is
        # stored.
        if self._stored_until_first_read is not None:
            self.note = self._first_note(self._stored_until_first_read, check, log_start)
            self._stored_until_first_read = None
        note = self.note
        topic_id = check.topic.topic_id
        assert note is not None, "the first note has just been built"
        position = note.position
        invalid = self._invalid_offset_error
        self._invalid_offset_error = None

        if position.topic_id != topic_id:
            # Kafka's topic was recreated.
            at = self._start_in_recreated_topic(position.topic_id, check, log_start)
            position = KafkaPosition(topic_id, at, at)
            note = replace(note, start_offset=at)
        elif invalid is not None and position.record_end >= log_start:
            # Kafka has rejected the fetch offset, although retention has not passed it.
            position = self._after_invalid_offset(note, invalid, check, log_start)

        skipped = offsets_between(position.offset, log_start)
        # Kafka's retention has deleted the offsets at which reading would resume, so continue at its earliest
        # one.
        if position.record_end < log_start:
            position = KafkaPosition(topic_id, max(position.offset, log_start), log_start)
        self.note = replace(note, position=position)

        if self.view.index < check.topic.partitions:
            # Read from ``record_end``, because Kafka can check for truncation only at an offset whose leader
            # epoch is known.
            self.cursor = Cursor(self.view.index, position.record_end, position.epoch)
        else:  # the destination has more partitions than Kafka's topic, and this one stays empty
            self.failure = None
        # Only a partition that Kafka lacks, and from which nothing was ever copied, is confirmed at once. For
        # any other, a fetch must first show that Kafka has not truncated its log.
        self._is_position_confirmed = self.cursor is None and not position.offset
        return skipped

    def _start_in_recreated_topic(self, former_id: str, check: Check, log_start: int) -> int:
        """Return where copying begins in a recreated Kafka topic. Raise unless the user has accepted that
        topic.
        """
        problem = require_accepted_topic(self._mirror, former_id, check.topic.topic_id)
        at = check.start if isinstance(self._mirror.start, int) and check.start is not None else log_start
        self._note_accepted(problem, at)
        return at

    def _first_note(self, stored: StoredProgress, check: Check, log_start: int) -> Note:
        """Return the initial progress of a partition that has just been assigned to this worker.

        If the group was rewound, the destination has records beyond the committed position. Copying then
        continues after the last of those records.
        """
        # ``stored.note`` is the committed progress, which may have been inherited from another destination
        # topic, as after a restore. ``self.note`` is that same note if it belongs to this topic, and
        # otherwise None.
        topic_id = check.topic.topic_id
        partitions = stored.start_partitions or check.topic.partitions
        start_id, start_offset = self._where_copying_began(stored, check, log_start, partitions)

        # Continue at the furthest known position, preferring positions in Kafka's current topic.
        known = [candidate for candidate in (self.note and self.note.position, stored.last_copy) if candidate]
        position = max(
            known,
            key=lambda candidate: (candidate.topic_id == topic_id, candidate.offset),
            default=KafkaPosition(start_id, start_offset, start_offset),
        )

        if self.note is not None:
            return replace(self.note, position=position)
        if stored.note is None and stored.last_copy is not None:
            log.warning(
                "group %s has no position in %s, so copying continues at Kafka's offset %d, after the last "
                "record with the header %s",
                mirror_group(self.view.topic),
                self.view,
                position.offset,
                MIRROR_HEADER,
            )
        # The note also records where copying began, which cannot be beyond the position. It could seem so if
        # ``start`` has just been evaluated again for a partition that already has copies.
        start_offset = min(start_offset, position.offset)
        return Note(self.view.topic_id.hex(), position, start_offset, partitions, checked_ms=check.ended_ms)

    def _where_copying_began(
        self, stored: StoredProgress, check: Check, log_start: int, partitions: int
    ) -> tuple[str, int]:
        """Return the id of the Kafka topic, and the offset, at which copying began or begins now.

        ``partitions`` is how many partitions Kafka's topic had when the mirror first started.
        """
        if stored.note is not None:
            return stored.note.position.topic_id, stored.note.start_offset
        if self.view.index >= partitions:  # Kafka has added this partition since copying began.
            return check.topic.topic_id, 0
        return check.topic.topic_id, log_start if check.start is None else check.start

    def _after_invalid_offset(
        self, note: Note, invalid: InvalidOffset, check: Check, log_start: int
    ) -> KafkaPosition:
        """Return where to continue after Kafka has rejected the fetch offset for a reason other than
        retention.
        """
        position = note.position
        place = f"{self._mirror.source}[{self.view.index}]"
        # Find the offset to which Kafka has truncated the partition. If Kafka has not named it, use the
        # current end.
        offset = check.end if invalid.diverges_at is None else max(invalid.diverges_at, log_start)
        if offset >= position.record_end:
            # Kafka has rejected the fetch offset, but none of the records that we have copied are gone from
            # its log, so it is safe to retry. This happens if a truncation removed only transaction markers,
            # or if the Kafka broker was not up to date. If new records have refilled a truncated log in the
            # meantime, the retry notices that by the leader epoch.
            self.failure = ConnectionLost(f"Kafka has rejected offset {position.record_end} of {place}")
            return position

        problem = (
            f"Kafka has truncated {place} to offset {offset}, but the records up to offset "
            f"{position.record_end - 1} were already copied"
        )
        # The mirror continues after a truncation only if the user passes accept="truncated-<timestamp>". That
        # permits truncations up to the given time, in all partitions. If this partition was still in sync
        # with Kafka after that time, the truncation is a new one, and needs a new timestamp.
        accepted = _ACCEPTED_TRUNCATION.fullmatch(self._mirror.accept or "")
        if accepted is None or note.complete_ms > int(accepted[1]):
            value = f"truncated-{max(check.ended_ms, note.complete_ms)}"
            raise StateMismatch(
                problem,
                hint=f"to keep these copies and append what Kafka has from that offset on, pass "
                f"accept={value!r} to log.mirror",
                accept=value,
            )
        self._note_accepted(problem, offset)
        return KafkaPosition(position.topic_id, offset, offset)

    def _note_accepted(self, problem: str, offset: int) -> None:
        self._unreached_end_offsets.clear()
        log.warning(
            "group %s: continuing at Kafka's offset %d of partition %d, as accept= permits: %s",
            mirror_group(self.view.topic),
            offset,
            self.view.index,
            problem,
        )
