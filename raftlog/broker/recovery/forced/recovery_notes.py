"""Writes a file to the surviving disks that says which data a forced recovery (``raftlog recover``) has lost.

A disk that was believed to be lost may come back later. The health check then uses the file to tell which
records on that disk are missing from the cluster. Brokers never read the file.
"""

from typing import Final

import msgspec

from raftlog.broker.recovery.forced.loss_assessment import DataLoss, LossAssessment
from raftlog.storage.disk import Disk

NOTES_PATH: Final = "recoveries.json"


class RecoveryNote(msgspec.Struct, frozen=True):
    """Describes one forced recovery."""

    lost: tuple[int, ...]
    """The brokers that the recovery has removed."""
    topics: list[tuple[bytes, int]]
    """A (topic id, number of partitions) pair for each topic in the surviving brokers' metadata."""
    ends: list[tuple[bytes, int, int]]
    """A (topic id, partition, end offset after the recovery) tuple for each partition that may have lost
    records.
    """

    def kept_offsets(self) -> dict[tuple[bytes, int], int | None]:
        """Return each partition's end offset after the forced recovery, with None for partitions that lost
        nothing.
        """
        complete = {(topic, index): None for topic, count in self.topics for index in range(count)}
        return complete | {(topic, index): end for topic, index, end in self.ends}


def parse_notes(data: bytes) -> list[RecoveryNote]:
    """Parse the file that records forced recoveries. A damaged file gives an empty list, so that it cannot
    block a recovery.
    """
    try:
        return msgspec.json.decode(data, type=list[RecoveryNote])
    except msgspec.DecodeError, UnicodeDecodeError:
        return []


async def add_note(disk: Disk, loss: LossAssessment) -> None:
    """Write to the disk what a forced recovery is going to lose. Call this before any log is changed."""
    if await disk.exists(NOTES_PATH):
        notes = parse_notes(await disk.read_file(NOTES_PATH))
    else:
        notes = []

    # If ``raftlog recover`` is run again after an interruption, keep the loss that the first run recorded.
    # The second run would understate the loss, because the first run has already rewritten some logs.
    if not loss.lost or any(note.lost == loss.lost for note in notes):
        return

    topics = [(topic.topic_id, len(topic.partitions)) for topic in loss.image.topics.values()]
    ends = [
        (group.topic_id, group.partition, group.copies[0].end_offset if group.copies else 0)
        for group in loss.groups
        if group.data_loss is not DataLoss.KEPT
    ]
    await disk.replace_file(NOTES_PATH, msgspec.json.encode([*notes, RecoveryNote(loss.lost, topics, ends)]))
