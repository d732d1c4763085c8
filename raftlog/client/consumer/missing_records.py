"""Builds the errors of a reader whose next records no longer exist, each with advice that fits the reader."""

from typing import Final

from raftlog.client.consumer.missed_tombstones import MissedTombstones
from raftlog.errors import OffsetOutOfRange
from raftlog.model.losses import recovery_advice
from raftlog.record.types import TopicPartition
from raftlog.util.commands import shell_command

PROCESSOR_SETTING: Final = "consumer={'auto_offset_reset': 'earliest'} to log.process"
_CONSUMER_SETTING: Final = "auto_offset_reset='earliest'"


class MissingRecords:
    """Explains to one reader why it cannot continue.

    Args:
        cluster: The cluster's name, for suggested commands.
        group: The reader's group, if it has one.
    """

    def __init__(self, cluster: str, group: str | None) -> None:
        self._cluster = cluster
        self._group = group
        self.is_processor = False
        """True for a worker of ``log.process``, whose program has no consumer to seek."""

    def out_of_range(self, place: TopicPartition, position: int, error: OffsetOutOfRange) -> OffsetOutOfRange:
        """Build the error for a position outside the log, from the broker's error."""
        name = f"{place.topic}[{place.partition}]"
        start = error.details.get("start", 0)
        details = {**error.details, "topic": place.topic, "partition": place.partition}
        if position < start:
            details["hint"] = (
                f"to continue without them, {self._how_to_continue(place, start)}; "
                f"{recovery_advice(place.topic, self._cluster)}"
            )
            deleted = f"the offsets {position} to {start - 1} of {name}"
            return OffsetOutOfRange(f"{deleted} were deleted before {self._reader} read them", **details)

        details["hint"] = f"to read the partition from its beginning, {self._how_to_continue(place, start)}"
        return OffsetOutOfRange(error.message, **details)

    def missed_tombstones(self, missed: MissedTombstones) -> OffsetOutOfRange:
        """Build the error for tombstones that compaction has removed before the reader got to them."""
        hint = f"to continue without them, pass {self._setting}"
        if not self.is_processor:
            hint += (
                ". If you keep a copy of the topic, discard it, and call "
                f"consumer.seek_to_beginning({tuple(missed.place)!r})"
            )
            if self._group is not None:
                hint += f", or run {self._reset_command(missed.place, 'earliest')}"
        return OffsetOutOfRange(
            f"{missed}, so keys that {self._reader} has read earlier may have been deleted",
            topic=missed.place.topic,
            partition=missed.place.partition,
            hint=f"{hint}. To prevent this, raise the topic's delete_retention_ms",
        )

    def advice_after_truncation(self, place: TopicPartition, offset: int) -> str:
        """Return the hint of LogTruncated, if the log matches what was read up to ``offset``."""
        return f"to continue with the records that have replaced them, {self._how_to_continue(place, offset)}"

    @property
    def _reader(self) -> str:
        return "this consumer" if self._group is None else f"group {self._group!r}"

    @property
    def _setting(self) -> str:
        return PROCESSOR_SETTING if self.is_processor else _CONSUMER_SETTING

    def _how_to_continue(self, place: TopicPartition, offset: int) -> str:
        advice = f"pass {self._setting}"
        if not self.is_processor:
            advice += f", or call consumer.seek({tuple(place)!r}, {offset})"
            if self._group is not None:
                advice += f", or run {self._reset_command(place, str(offset))}"
        return advice

    def _reset_command(self, place: TopicPartition, to: str) -> str:
        assert self._group is not None, "only a group has offsets to reset"
        return shell_command(
            "raftlog groups reset",
            self._group,
            place.topic,
            partition=place.partition,
            to=to,
            cluster=self._cluster,
        )
